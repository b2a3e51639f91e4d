//! File times while a leader's or a mount's clock is wrong, and after it has been corrected (P9).

use polyfs_schema::attr::{Attr, SetAttr, SetTime};
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::security::Rights;
use polyfs_schema::vfs::Call;
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::calls::{self, File};
use crate::cluster::{Cluster, Config, ROOT, VOLUME};

const YEAR: i64 = 365 * 86_400;
/// Offsets of the leaders' and the mounts' clocks.
const AHEAD: [(i64, i64); 3] = [(YEAR, 0), (0, YEAR), (YEAR, YEAR)];
const BEHIND: [(i64, i64); 3] = [(-YEAR, 0), (0, -YEAR), (-YEAR, -YEAR)];

fn cluster(is_deferred: bool) -> Cluster {
    let mut cluster = Cluster::new(Config {
        settings: VolumeSettings::default().with(Setting::DeferredMetadata, is_deferred),
        ..Config::two_mounts(Level::BASE)
    });
    cluster.now.wall.seconds = 50 * YEAR;
    create(&mut cluster, "first");
    cluster
}

fn set_clocks(cluster: &mut Cluster, offsets: (i64, i64)) {
    cluster.faults.clock_offsets = offsets;
    cluster.pass_millis(11_000);
}

fn create(cluster: &mut Cluster, name: &str) -> File {
    calls::created(cluster.call(calls::create(ROOT, name)))
}

fn append(cluster: &mut Cluster, file: File, bytes: usize) {
    cluster
        .call(calls::write(file, None, vec![7; bytes].into()))
        .unwrap();
}

fn stat(cluster: &mut Cluster, mount: usize, ino: Ino) -> Attr {
    calls::attr(cluster.call_on(mount, Call::GetAttr { ino }))
}

#[track_caller]
fn assert_present(cluster: &mut Cluster, ino: Ino, case: &str) {
    for mount in 0..2 {
        let Attr { mtime, ctime, .. } = stat(cluster, mount, ino);
        let offsets = [mtime, ctime].map(|it| it.seconds - cluster.now.wall.seconds);
        assert!(
            offsets.iter().all(|it| it.abs() < 5),
            "{case}: times are off by {offsets:?} s on mount {mount}"
        );
    }
}

#[test]
fn new_files_return_to_real_time() {
    for offsets in AHEAD.into_iter().chain(BEHIND) {
        for is_deferred in [false, true] {
            let cluster = &mut cluster(is_deferred);
            set_clocks(cluster, offsets);
            for number in 0..8 {
                create(cluster, &format!("wrong{number}"));
            }
            set_clocks(cluster, (0, 0));
            let files = Vec::from_iter((0..8).map(|it| create(cluster, &format!("right{it}")).0));
            for ino in files.into_iter().chain([ROOT]) {
                assert_present(cluster, ino, &format!("{offsets:?} {is_deferred}"));
            }
        }
    }
}

#[test]
fn a_changed_file_returns_to_real_time() {
    for offsets in AHEAD {
        for (change, bytes) in [
            ("write", 10),
            ("write", 9000),
            ("truncate", 9000),
            ("touch", 10),
            ("chmod", 9000),
        ] {
            let (cluster, case) = (&mut cluster(false), format!("{offsets:?} {change}"));
            set_clocks(cluster, offsets);
            let file @ (ino, _) = create(cluster, "file");
            append(cluster, file, bytes);
            set_clocks(cluster, (0, 0));
            assert!(stat(cluster, 0, ino).mtime.is_far_after(cluster.now.wall));
            let set = |mode, mtime| {
                calls::set_attr(
                    ino,
                    SetAttr {
                        mode,
                        mtime,
                        ..SetAttr::default()
                    },
                )
            };
            let call = match change {
                "truncate" => calls::truncate(ino, bytes as u64),
                "touch" => set(None, Some(SetTime::Now)),
                "chmod" => set(Some(0o600), None),
                _ => Call::GetAttr { ino },
            };
            let ctime = calls::attr(cluster.call(call)).ctime;
            assert_eq!(
                ctime.is_far_after(cluster.now.wall),
                change == "write",
                "{case}"
            );
            append(cluster, file, bytes);
            assert_present(cluster, ino, &case);
            let read = cluster.call(calls::read(file, 0, 20_000));
            assert_eq!(calls::data(read), vec![7; 2 * bytes]);
        }
    }
}

#[test]
fn a_file_that_is_never_clean_returns_to_real_time() {
    let cluster = &mut cluster(false);
    let file @ (ino, handle) = create(cluster, "log");
    for offset in [YEAR, 0] {
        cluster.faults.clock_offsets = (0, offset);
        for _ in 0..4 {
            cluster.call(calls::fsync(ino, Some(handle))).unwrap();
            append(cluster, file, 5000);
        }
    }
    assert_present(cluster, ino, "an open tail");
    assert_eq!(stat(cluster, 1, ino).size, 40_000);
}

#[test]
fn one_late_clock_or_a_small_step_sets_no_time_back() {
    let (volume, read_only) = (VOLUME, false);
    for (offsets, rights) in [
        ((-YEAR, 0), None),
        ((-YEAR, 0), Some(Rights { volume, read_only })),
        ((0, -YEAR), None),
        ((-50, -50), None),
    ] {
        let cluster = &mut cluster(false);
        cluster.rights = rights;
        let file = create(cluster, "file");
        let first = stat(cluster, 1, file.0).mtime;
        set_clocks(cluster, offsets);
        let mut last = first;
        for number in 0..3 {
            append(cluster, file, 9000);
            let (new, _) = create(cluster, &format!("new{number}"));
            let [written, created] = [file.0, new].map(|it| stat(cluster, 1, it).mtime);
            assert!(
                written > last && created > first,
                "{offsets:?}: time went back"
            );
            last = written;
        }
    }
}
