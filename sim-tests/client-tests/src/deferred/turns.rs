//! What deferred changes cost when they alternate between regions.

use std::time::Duration;

use polyfs_schema::attr::FileKind;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Bucket, Ino, Place};
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{Call, OpenFlags, Reply};
use polyfs_schema::volume::{Setting, VolumeSettings};

use super::{OWNER, make, new, sync};
use crate::calls::{self, File, attr};
use crate::cluster::{Cluster, Config, ROOT};

const FILES: usize = 2000;
/// The time between a reply and the thread's next call.
const STEP: Duration = Duration::from_micros(200);

/// Four metadata regions, whose commits take 6 ms.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new(Config {
        request_latency: Duration::from_millis(6),
        ..Config::two_mounts(Level::BASE)
    });
    for quarter in 1..4 {
        cluster.split(&[Place::new(Bucket(quarter << 21), 0)]);
    }
    cluster.publish_map();
    cluster.pass_millis(3000);
    cluster
}

fn defer(cluster: &mut Cluster) {
    let settings = VolumeSettings::default().with(Setting::DeferredMetadata, true);
    cluster.clients[0].set_volume_settings(settings);
}

/// Eight directories that lie in so many regions by turns, on a volume that then begins to defer.
fn directories(regions: usize) -> (Cluster, Vec<Ino>) {
    let (mut cluster, mut dirs) = (cluster(), Vec::new());
    for number in 0.. {
        let dir = make(
            &mut cluster,
            ROOT,
            &format!("d{number}"),
            FileKind::Directory,
        );
        let is_next = (dir.bucket().0 >> 21) as usize == dirs.len() % regions;
        dirs.extend(is_next.then_some(dir));
        if dirs.len() == 8 {
            break;
        }
    }
    defer(&mut cluster);
    cluster.trace.clear();
    (cluster, dirs)
}

/// Creates, writes and closes files, in its directories by turns.
struct Thread {
    dirs: Vec<Ino>,
    steps: std::ops::Range<usize>,
    file: Option<File>,
}

impl Thread {
    fn next_call(&mut self) -> Option<Call> {
        let step = self.steps.next()?;
        Some(match (step % 4, self.file) {
            (1, Some(file)) => calls::write(file, None, vec![7; 100].into()),
            (2, Some(file)) => calls::flush(file, OWNER),
            (3, Some(file)) => calls::release(file),
            _ => Call::Create {
                dir: self.dirs[step / 4 % self.dirs.len()],
                name: format!("f{step}").into(),
                new: new(FileKind::Regular),
                flags: OpenFlags::READ_WRITE,
            },
        })
    }
}

/// Fills the directories from so many threads. Returns the time until the last call has returned, and the longest call.
fn fill(cluster: &mut Cluster, dirs: &[Ino], threads: usize, files: usize) -> [Duration; 2] {
    let mut threads = Vec::from_iter((0..threads).map(|number| {
        let thread = Thread {
            dirs: Vec::from_iter(dirs.iter().copied().skip(number).step_by(threads)),
            steps: 0..4 * files / threads,
            file: None,
        };
        (thread, None)
    }));
    let (start, mut longest) = (cluster.now.mono, Duration::ZERO);
    while !threads.is_empty() {
        threads.retain_mut(|(thread, running)| {
            if let Some((id, since)) = *running {
                match cluster.take_outcome(id).map(Result::unwrap) {
                    None => return true,
                    Some(Reply::Created(attr, handle)) => thread.file = Some((attr.ino, handle)),
                    Some(_) => {}
                }
                longest = longest.max(cluster.now.mono.since(since));
            }
            *running = (thread.next_call()).map(|call| (cluster.start(call), cluster.now.mono));
            running.is_some()
        });
        cluster.pass(STEP);
    }
    let took = cluster.now.mono.since(start);
    sync(cluster, ROOT).unwrap();
    [took, longest]
}

#[test]
fn threads_in_several_regions_share_batches() {
    let [one, two, four] = [1, 2, 4].map(|regions| {
        let (mut cluster, dirs) = directories(regions);
        let [_, longest] = fill(&mut cluster, &dirs, 8, FILES);
        let entries = cluster.trace.entries.len();
        assert!(longest < Duration::from_millis(250), "{longest:?}");
        for ino in dirs {
            let stored = attr(cluster.call_on(1, Call::GetAttr { ino }));
            assert_eq!(stored.size, FILES as u64 / 8);
        }
        entries
    });
    assert!(two.max(four) <= 2 * one, "{one}, {two} and {four} entries");
}

#[test]
fn a_burst_of_one_thread_across_regions_is_not_held_to_the_commits() {
    let (mut cluster, dirs) = directories(2);
    // This takes the leases.
    for &dir in &dirs {
        make(&mut cluster, dir, "first", FileKind::Fifo);
    }
    let [took, _] = fill(&mut cluster, &dirs, 1, 100);
    // Its calls take 80 ms, and their commits 600 ms.
    assert!(took < Duration::from_millis(150), "{took:?}");
}

#[test]
fn a_deferring_mount_keeps_new_top_level_directories_in_one_region() {
    let mut cluster = cluster();
    defer(&mut cluster);
    for number in 0..32 {
        let dir = make(
            &mut cluster,
            ROOT,
            &format!("d{number}"),
            FileKind::Directory,
        );
        let [home, root] = [dir, ROOT].map(|it| cluster.group_at(Space::Meta, it.place()));
        assert_eq!(home, root);
    }
}
