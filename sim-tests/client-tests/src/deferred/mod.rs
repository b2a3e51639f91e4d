//! Deferred metadata: what it costs, what another mount sees, and what survives.

mod crashes;
mod losses;
mod turns;
mod walks;

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::DEFERRED_QUEUE;
use polyfs_client::port::Input;
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{FileKind, NewInode, SetAttr, SetTime};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::RequestBody;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{
    Call, Handle, LockKind, LockOwner, OpenFlags, Outcome, RenameMode, Reply, XattrMode,
};
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::calls::{self, File, attr};
use crate::cluster::{Cluster, Config, ROOT};

const OWNER: LockOwner = LockOwner(1);

fn new(kind: FileKind) -> NewInode {
    let target = if kind == FileKind::Symlink {
        "target"
    } else {
        ""
    };
    NewInode {
        kind,
        mode: 0o700,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: target.into(),
    }
}

fn make(cluster: &mut Cluster, dir: Ino, name: &str, kind: FileKind) -> Ino {
    attr(cluster.call(Call::Make {
        dir,
        name: name.into(),
        new: new(kind),
    }))
    .ino
}

/// Two mounts of a volume with deferred metadata.
fn deferring(level: Level) -> Cluster {
    Cluster::new(Config {
        settings: VolumeSettings::default().with(Setting::DeferredMetadata, true),
        ..Config::two_mounts(level)
    })
}

fn start() -> (Cluster, Ino) {
    let mut cluster = deferring(Level::BASE);
    let top = make(&mut cluster, ROOT, "top", FileKind::Directory);
    let dir = make(&mut cluster, top, "work", FileKind::Directory);
    sync(&mut cluster, dir).unwrap();
    cluster.trace.clear();
    (cluster, dir)
}

#[test]
fn small_files_need_no_data_entry_and_no_batch_of_their_own() {
    let mut cluster = deferring(Level::INLINE_EDITS);
    let dir = make(&mut cluster, ROOT, "dir", FileKind::Directory);
    sync(&mut cluster, dir).unwrap();
    cluster.trace.clear();
    let file = create(&mut cluster, dir, "synced", OpenFlags::READ_WRITE);
    append(&mut cluster, file, 16 << 10).unwrap();
    sync(&mut cluster, file.0).unwrap();
    assert_eq!(cluster.trace.entries.len(), 1, "create, write and fsync");
    cluster.trace.clear();
    // As rsync does. The batches double from 16 to 256 KiB.
    let mut last = file.0;
    for number in 0..100 {
        last = put(&mut cluster, dir, "temporary", 10_000);
        let to = (dir, &*format!("f{number}"));
        let rename = calls::rename((dir, "temporary"), to, RenameMode::Replace);
        cluster.call(rename).unwrap();
    }
    sync(&mut cluster, dir).unwrap();
    let entries = cluster.trace.entries.len();
    assert_eq!((entries, cluster.trace.meta_entries()), (7, 7));
    assert_content(&mut cluster, 1, last, 10_000);
}

fn lookup(cluster: &mut Cluster, mount: usize, dir: Ino, name: &str) -> Outcome {
    cluster.call_on(
        mount,
        Call::Lookup {
            dir,
            name: name.into(),
        },
    )
}

fn create(cluster: &mut Cluster, dir: Ino, name: &str, flags: OpenFlags) -> File {
    assert_eq!(lookup(cluster, 0, dir, name), Err(FsError::NotFound));
    match cluster.call(Call::Create {
        dir,
        name: name.into(),
        new: new(FileKind::Regular),
        flags,
    }) {
        Ok(Reply::Created(attr, handle)) => (attr.ino, handle),
        other => panic!("{other:?}"),
    }
}

fn append(cluster: &mut Cluster, file: File, size: usize) -> Outcome {
    cluster.call(calls::write(file, None, vec![7; size].into()))
}

fn close(cluster: &mut Cluster, (ino, handle): File) {
    cluster.call(calls::flush((ino, handle), OWNER)).unwrap();
    cluster.call(calls::release((ino, handle))).unwrap();
}

fn put(cluster: &mut Cluster, dir: Ino, name: &str, size: usize) -> Ino {
    let file = create(cluster, dir, name, OpenFlags::READ_WRITE);
    append(cluster, file, size).unwrap();
    close(cluster, file);
    file.0
}

fn assert_content(cluster: &mut Cluster, mount: usize, ino: Ino, size: usize) {
    let flags = OpenFlags {
        read: true,
        ..OpenFlags::default()
    };
    let Ok(Reply::Opened(handle)) = cluster.call_on(mount, Call::Open { ino, flags }) else {
        panic!("cannot open {ino:?}");
    };
    let read = cluster.call_on(mount, calls::read((ino, handle), 0, 1 << 20));
    assert!(
        read == Ok(Reply::Data(vec![7; size].into())),
        "{ino:?} should have {size} bytes"
    );
    cluster
        .call_on(mount, calls::release((ino, handle)))
        .unwrap();
}

fn rename(cluster: &mut Cluster, dir: Ino, from: &str, to: &str, mode: RenameMode) {
    let (name, to_name) = (from.into(), to.into());
    cluster
        .call(Call::Rename {
            dir,
            name,
            to_dir: dir,
            to_name,
            mode,
            victim: None,
        })
        .unwrap();
}

fn sync(cluster: &mut Cluster, ino: Ino) -> Outcome {
    cluster.call(calls::fsync(ino, None))
}

fn queued(cluster: &Cluster) -> u64 {
    cluster.clients[0].deferred_stats().queued
}

/// Checks that the region ends up with the attributes that mount 0 shows now.
fn assert_same_attrs(cluster: &mut Cluster, inos: &[Ino]) {
    let [shown, stored] = [0, 1].map(|mount| -> Vec<_> {
        inos.iter()
            .map(|&ino| attr(cluster.call_on(mount, Call::GetAttr { ino })))
            .collect()
    });
    for (shown, stored) in shown.iter().zip(&stored) {
        assert_eq!(shown, stored);
    }
    assert_eq!(cluster.clients[0].deferred_stats().losses, 0);
}

#[test]
fn untar_costs_at_most_one_entry_per_file_and_never_waits() {
    let (mut cluster, mut dir) = start();
    let (mut files, mut dirs) = (Vec::new(), vec![dir]);
    let sizes = [300, 20_000];
    for number in 0..200 {
        if number % 5 == 0 {
            dir = make(&mut cluster, dir, "sub", FileKind::Directory);
            dirs.push(dir);
        }
        let file @ (ino, handle) = create(
            &mut cluster,
            dir,
            &format!("f{number}"),
            OpenFlags::READ_WRITE,
        );
        let name = "security.capability".into();
        assert_eq!(
            cluster.call(Call::GetXattr { ino, name }),
            Err(FsError::NoData)
        );
        for _ in 0..2 {
            append(&mut cluster, file, sizes[number % 2] / 2).unwrap();
        }
        let mtime = Some(SetTime::To(Timestamp {
            seconds: [5, 5, 1 << 33][number % 3],
            nanos: 0,
        }));
        for set in [
            SetAttr {
                mtime,
                ..SetAttr::default()
            },
            SetAttr {
                uid: Some(3),
                gid: Some(4),
                ..SetAttr::default()
            },
            SetAttr {
                mode: Some(0o755),
                ..SetAttr::default()
            },
        ] {
            cluster
                .call(Call::SetAttr {
                    ino,
                    set,
                    size: None,
                    handle: Some(handle),
                })
                .unwrap();
        }
        close(&mut cluster, file);
        files.push(ino);
        cluster.pass_millis(1);
    }
    assert_eq!(cluster.trace.waits, 0);
    let shown: Vec<_> = dirs
        .iter()
        .chain(&files)
        .map(|&ino| attr(cluster.call(Call::GetAttr { ino })))
        .collect();
    cluster.pass_millis(3000);
    assert!(
        cluster.trace.entries.len() <= files.len(),
        "{} entries",
        cluster.trace.entries.len()
    );
    for shown in shown {
        assert_eq!(
            attr(cluster.call_on(1, Call::GetAttr { ino: shown.ino })),
            shown
        );
    }
    for (number, ino) in files.into_iter().enumerate() {
        assert_content(&mut cluster, 1, ino, sizes[number % 2]);
    }
}

#[test]
fn the_calls_of_cp_git_and_rm_do_not_wait() {
    let (mut cluster, dir) = start();
    let set = SetAttr {
        mode: Some(0o2775),
        gid: Some(9),
        ..SetAttr::default()
    };
    cluster.call(calls::set_attr(dir, set)).unwrap();
    put(&mut cluster, dir, "config", 10);
    let ino = put(&mut cluster, dir, "config.lock", 9000);
    let entries = [[1, 6], [4, 4], [0x20, 0]].map(|[tag, bits]| [tag, 0, bits, 0, 0, 0, 0, 0]);
    let value = Bytes::from([&[2_u8, 0, 0, 0][..], entries.as_flattened()].concat());
    let name = AclKind::Access.xattr().into();
    cluster
        .call(Call::SetXattr {
            ino,
            name,
            value,
            mode: XattrMode::Set,
        })
        .unwrap();
    rename(
        &mut cluster,
        dir,
        "config.lock",
        "config",
        RenameMode::Replace,
    );
    assert_content(&mut cluster, 0, ino, 9000);
    let sub = make(&mut cluster, dir, "sub", FileKind::Directory);
    cluster
        .call(Call::RemoveXattr {
            ino: sub,
            name: AclKind::Default.xattr().into(),
        })
        .unwrap();
    let linked = attr(cluster.call(Call::Link {
        ino,
        to_dir: sub,
        to_name: "hard".into(),
    }));
    assert_eq!((linked.nlink, linked.mode, linked.gid), (2, 0o640, 9));
    let symlink = make(&mut cluster, sub, "soft", FileKind::Symlink);
    rename(&mut cluster, dir, "sub", "moved", RenameMode::NoReplace);
    make(&mut cluster, dir, "empty", FileKind::Directory);
    for (name, outcome) in [
        ("moved", Err(FsError::NotEmpty)),
        ("empty", Ok(Reply::Done)),
    ] {
        assert_eq!(
            cluster.call(Call::RemoveDir {
                dir,
                name: name.into(),
                victim: None
            }),
            outcome
        );
    }
    cluster.call(calls::unlink(dir, "config")).unwrap();
    assert_eq!(cluster.trace.waits, 0);
    assert_same_attrs(&mut cluster, &[dir, sub, ino, symlink]);
}

#[test]
fn committed_changes_stay_cached_after_their_lease_and_follow_other_mounts() {
    let (mut cluster, dir) = start();
    let files = [("small", 10), ("large", 9000)];
    let inos = files.map(|(name, size)| put(&mut cluster, dir, name, size));
    rename(&mut cluster, dir, "small", "moved", RenameMode::Replace);
    cluster.pass_millis(5000);
    cluster.trace.clear();
    for (name, size) in [("moved", 10), ("large", 9000)] {
        assert_eq!(attr(lookup(&mut cluster, 0, dir, name)).size, size);
    }
    assert_eq!(
        lookup(&mut cluster, 0, dir, "small"),
        Err(FsError::NotFound)
    );
    assert_eq!(cluster.trace.queries(), 0);
    let name = "large".into();
    cluster.call_on(1, Call::Unlink { dir, name }).unwrap();
    assert_eq!(
        lookup(&mut cluster, 0, dir, "large"),
        Err(FsError::NotFound)
    );
    assert_same_attrs(&mut cluster, &[dir, inos[0]]);
}

#[test]
fn every_durability_point_commits_the_whole_queue() {
    let (mut cluster, dir) = start();
    let (ino, handle) = create(
        &mut cluster,
        dir,
        "db",
        OpenFlags {
            sync: true,
            ..OpenFlags::READ_WRITE
        },
    );
    let lock = calls::range(0, 9, LockKind::Exclusive);
    for call in [
        calls::fdatasync(ino, Some(handle)),
        calls::fsync(ROOT, None),
        Call::SYNC_MOUNT,
        calls::write((ino, handle), Some(0), "x".into()),
        calls::set_lock(ino, OWNER, lock, false),
        calls::unlock(ino, OWNER, 0, 0),
        calls::flush((ino, handle), OWNER),
        calls::truncate(ino, 0),
    ] {
        // SQLite commits by removing its journal.
        put(&mut cluster, dir, "journal", 9000);
        cluster.call(calls::unlink(dir, "journal")).unwrap();
        assert!(queued(&cluster) > 0, "{call:?}");
        cluster.call(call.clone()).unwrap();
        assert_eq!(queued(&cluster), 0, "{call:?}");
    }
}

#[test]
fn unmount_and_handover_commit_the_queue_and_return_the_leases() {
    for unmounts in [false, true] {
        let (mut cluster, dir) = start();
        let ino = put(&mut cluster, dir, "file", 9000);
        if unmounts {
            cluster.input(Input::Unmount);
        } else {
            cluster.clients[0]
                .suspend(cluster.now, Duration::from_secs(1))
                .unwrap();
        }
        cluster.pass_millis(100);
        assert!(
            cluster.trace.has_unmounted
                || matches!(cluster.clients[0].poll_suspended(), Some(Ok(_)))
        );
        cluster.faults.drops = Some(|_| true);
        assert_content(&mut cluster, 1, ino, 9000);
    }
}

#[test]
fn a_lost_tail_keeps_the_old_file_and_is_reported() {
    for error in [FsError::Io, FsError::NoSpace] {
        let (mut cluster, dir) = start();
        let old = put(&mut cluster, dir, "file", 10);
        put(&mut cluster, dir, "temporary", 9000);
        rename(&mut cluster, dir, "temporary", "file", RenameMode::Replace);
        let later = create(&mut cluster, dir, "later", OpenFlags::READ_WRITE);
        if error == FsError::Io {
            cluster.faults.drops = Some(|body| matches!(body, RequestBody::DataOp(_)));
            cluster.pass_millis(100);
            cluster.expire_session();
        } else {
            cluster.faults.write_error = Some(error);
        }
        assert_eq!(sync(&mut cluster, ROOT), Err(error));
        assert_eq!(sync(&mut cluster, ROOT), Ok(Reply::Done));
        assert_eq!(sync(&mut cluster, later.0), Err(FsError::Io));
        assert_eq!(append(&mut cluster, later, 1), Err(FsError::Io));
        for mount in 0..2 {
            assert_eq!(attr(lookup(&mut cluster, mount, dir, "file")).ino, old);
            assert_eq!(
                lookup(&mut cluster, mount, dir, "later"),
                Err(FsError::NotFound)
            );
        }
        assert_eq!(cluster.clients[0].deferred_stats().losses, 1);
    }
}

#[test]
fn an_exclusive_writer_keeps_its_locks_only_with_its_deferred_changes() {
    for is_lost in [false, true] {
        let (mut cluster, dir) = start();
        let settings = cluster.clients[0].volume_settings();
        cluster.clients[0].set_volume_settings(settings.with(Setting::Exclusive, true));
        cluster.pass_millis(3000);
        let database = create(&mut cluster, dir, "database", OpenFlags::READ_WRITE);
        let lock = calls::set_lock(
            database.0,
            OWNER,
            calls::range(0, 9, LockKind::Exclusive),
            false,
        );
        cluster.call(lock.clone()).unwrap();
        put(&mut cluster, dir, "journal", 9000);
        if is_lost {
            cluster.faults.drops = Some(|body| matches!(body, RequestBody::DataOp(_)));
        }
        cluster.pass_millis(500);
        cluster.expire_session();
        assert_eq!(append(&mut cluster, database, 1).is_err(), is_lost);
        assert_eq!(cluster.call_on(1, lock).is_ok(), is_lost);
    }
}

#[test]
fn an_open_file_stays_coherent_when_its_directory_is_recalled() {
    let (mut cluster, dir) = start();
    let file = create(&mut cluster, dir, "log", OpenFlags::READ_WRITE);
    for size in [5000, 10_000] {
        append(&mut cluster, file, 5000).unwrap();
        assert_content(&mut cluster, 1, file.0, size);
    }
}

#[test]
fn an_unusual_call_follows_the_queue() {
    let (mut cluster, dir) = start();
    let inos = ["a", "b"].map(|name| put(&mut cluster, dir, name, 9000));
    rename(&mut cluster, dir, "a", "b", RenameMode::Exchange);
    assert_eq!(queued(&cluster), 0);
    assert_eq!(attr(lookup(&mut cluster, 0, dir, "a")).ino, inos[1]);
    let large = create(&mut cluster, dir, "large", OpenFlags::READ_WRITE);
    for _ in 0..3 {
        append(&mut cluster, large, 500_000).unwrap();
    }
    assert_content(&mut cluster, 1, large.0, 1 << 20);
    assert_same_attrs(&mut cluster, &[dir, inos[0], inos[1], large.0]);
}

#[test]
fn two_mounts_in_one_directory_fall_back_to_ordinary_operations() {
    let (mut cluster, dir) = start();
    for number in 0..100 {
        let name = format!("f{number}").into();
        cluster
            .call_on(
                number % 2,
                Call::Make {
                    dir,
                    name,
                    new: new(FileKind::Fifo),
                },
            )
            .unwrap();
    }
    assert!(
        cluster.trace.entries.len() <= 110,
        "{} entries",
        cluster.trace.entries.len()
    );
    assert_eq!(attr(cluster.call(Call::GetAttr { ino: dir })).size, 100);
}

#[test]
fn a_slow_link_bounds_the_queue_and_causes_no_timeout() {
    let (mut cluster, dir) = start();
    cluster.network.request_interval = Duration::from_millis(200);
    cluster.clients[0].set_timeout(Some(Duration::from_secs(1)));
    for number in 0..1200 {
        make(&mut cluster, dir, &format!("f{number}"), FileKind::Fifo);
        assert!(queued(&cluster) <= 1024);
    }
    sync(&mut cluster, dir).unwrap();
    // The next lease comes without the names, since there are too many.
    cluster.network.request_interval = Duration::ZERO;
    cluster.pass_millis(3000);
    rename(&mut cluster, dir, "f1", "f2", RenameMode::Replace);
    assert_eq!(queued(&cluster), 1);
    assert_same_attrs(&mut cluster, &[dir]);
}

#[test]
fn a_directory_that_was_open_during_a_worker_crash_reports_its_loss() {
    let (mut cluster, dir) = start();
    cluster.clients[0].start_handles_at(1000);
    cluster.clients[0].mark_lost(dir);
    let fsync = calls::fsync(dir, Some(Handle(999)));
    assert_eq!(cluster.call(fsync.clone()), Err(FsError::Io));
    assert_eq!(cluster.call(fsync), Ok(Reply::Done));
}

#[test]
fn any_fsync_reports_the_queue_of_a_crashed_worker_once() {
    let (mut cluster, dir) = start();
    cluster.clients[0].mark_lost(DEFERRED_QUEUE);
    let marker = put(&mut cluster, dir, "done", 10);
    assert_eq!(sync(&mut cluster, marker), Err(FsError::Io));
    assert_eq!(sync(&mut cluster, marker), Ok(Reply::Done));
}

#[test]
fn an_fsync_that_times_out_discards_nothing() {
    let (mut cluster, dir) = start();
    cluster.clients[0].set_timeout(Some(Duration::from_secs(1)));
    cluster.clients[0].track_unsaved();
    cluster.faults.drops = Some(|_| true);
    let ino = put(&mut cluster, dir, "file", 10);
    let unsaved = |cluster: &mut Cluster| -> Vec<_> {
        std::iter::from_fn(|| cluster.clients[0].poll_unsaved()).collect()
    };
    assert_eq!(sync(&mut cluster, dir), Err(FsError::Io));
    assert_eq!(
        unsaved(&mut cluster),
        [(DEFERRED_QUEUE, true), (dir, true), (ino, true)]
    );
    cluster.faults.drops = None;
    sync(&mut cluster, dir).unwrap();
    assert_eq!(
        unsaved(&mut cluster),
        [(DEFERRED_QUEUE, false), (dir, false), (ino, false)]
    );
    assert_content(&mut cluster, 1, ino, 10);
}

#[test]
fn nothing_is_deferred_without_the_setting_or_when_space_is_low() {
    for is_low in [false, true] {
        let (mut cluster, dir) = start();
        cluster.master.low_on_space = is_low;
        if is_low {
            cluster.pass_millis(3000);
        } else {
            cluster.clients[0].set_volume_settings(VolumeSettings::default());
        }
        let before = cluster.clients[0].deferred_stats();
        put(&mut cluster, dir, "file", 10);
        assert_eq!(cluster.clients[0].deferred_stats(), before);
    }
}

#[test]
fn a_file_keeps_its_size_while_it_passes_to_the_content_cache() {
    let (mut cluster, dir) = start();
    let (ino, handle) = create(&mut cluster, dir, "file", OpenFlags::READ_WRITE);
    append(&mut cluster, (ino, handle), 10).unwrap();
    assert_eq!(attr(cluster.call(Call::GetAttr { ino })).size, 10);
    append(&mut cluster, (ino, handle), 90).unwrap();
    cluster.network.request_interval = Duration::from_millis(5);
    let overwrite = calls::write((ino, handle), Some(0), "x".into());
    let call = cluster.start(overwrite);
    assert!(!cluster.has_finished(call));
    for _ in 0..200 {
        let version = cluster.clients[0].file_version(cluster.now, ino).unwrap();
        assert_eq!(version.attr.size, 100);
        cluster.pass_millis(1);
    }
    assert_eq!(cluster.finish(call), Ok(Reply::Written(1)));
}
