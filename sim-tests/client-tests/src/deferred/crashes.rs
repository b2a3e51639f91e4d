//! A crash of the mount's worker loses no closed file and no completed change, and applies none twice.

use std::collections::BTreeMap;

use polyfs_client::DEFERRED_QUEUE;
use polyfs_schema::attr::{FileKind, SetAttr, SetTime};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaOp, RequestBody, Space};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{Call, OpenFlags, RenameMode};
use polyfs_schema::volume::{Setting, VolumeSettings};

use super::{append, assert_content, create, deferring, lookup, make, put, queued, sync};
use crate::calls::{self, attr};
use crate::cluster::{Cluster, ROOT};

const ARCHIVED: Timestamp = Timestamp {
    seconds: 7,
    nanos: 0,
};
const STEPS: usize = 16;

/// Mount 0 under a keeper, with two directories in different regions.
struct Kept {
    cluster: Cluster,
    dirs: [Ino; 2],
    /// The size that each name that was used must have; `None` if it must be absent.
    names: BTreeMap<(Ino, String), Option<usize>>,
    archived: Vec<Ino>,
}

impl Kept {
    fn new() -> Self {
        let mut cluster = deferring(Level::BASE);
        cluster.use_keeper();
        let dirs = ["a", "b"].map(|name| make(&mut cluster, ROOT, name, FileKind::Directory));
        cluster.split(&[dirs[0].place().max(dirs[1].place())]);
        cluster.publish_map();
        let [first, second] = dirs.map(|it| cluster.group_at(Space::Meta, it.place()));
        assert_ne!(first, second);
        sync(&mut cluster, ROOT).unwrap();
        cluster.pass_millis(3000);
        cluster.trace.clear();
        Self {
            cluster,
            dirs,
            names: BTreeMap::new(),
            archived: Vec::new(),
        }
    }

    fn put(&mut self, dir: Ino, name: &str, size: usize) -> Ino {
        self.names.insert((dir, name.into()), Some(size));
        put(&mut self.cluster, dir, name, size)
    }

    fn rename(&mut self, (dir, name): (Ino, &str), (to_dir, to_name): (Ino, &str)) {
        let size = self.names.insert((dir, name.into()), None).flatten();
        self.names.insert((to_dir, to_name.into()), size);
        let call = Call::Rename {
            dir,
            name: name.into(),
            to_dir,
            to_name: to_name.into(),
            mode: RenameMode::Replace,
            victim: None,
        };
        self.cluster.call(call).unwrap();
    }

    /// A change that is repeated, skipped or reordered fails, or leaves another size under some name.
    fn step(&mut self, step: usize) {
        let ([here, there], kept) = (self.dirs, format!("kept{step}"));
        match step % 8 {
            0 | 3 => drop(self.put(here, "new", [100, 9000][step % 2] + step)),
            1 => self.rename((here, "new"), (here, "current")),
            2 => {
                let ino = self.put(there, &kept, 20_000 + step);
                let set = SetAttr {
                    mtime: Some(SetTime::To(ARCHIVED)),
                    ..SetAttr::default()
                };
                self.cluster.call(calls::set_attr(ino, set)).unwrap();
                self.archived.push(ino);
            }
            4 => self.rename((here, "new"), (there, &kept)),
            5 => {
                self.names.insert((here, "current".into()), None);
                self.cluster.call(calls::unlink(here, "current")).unwrap();
            }
            6 => drop(self.put(here, "current", 50 + step)),
            _ => {
                let dir = make(&mut self.cluster, here, &kept, FileKind::Directory);
                self.put(dir, "inner", 5000 + step);
            }
        }
    }

    /// Lets the rescuer finish, and its session expire. Returns the files that the keeper has as unsaved.
    fn finish(&mut self) -> Vec<Ino> {
        let cluster = &mut self.cluster;
        cluster.until(|it| it.trace.has_unmounted.then_some(()));
        cluster.pause_beyond_session(0);
        let journal = cluster.journal.as_ref().unwrap();
        assert!(journal.queue.is_empty());
        journal.unsaved.iter().copied().collect()
    }

    fn verify(&mut self) {
        let cluster = &mut self.cluster;
        for ((dir, name), size) in &self.names {
            let found = lookup(cluster, 1, *dir, name);
            match size {
                Some(size) => assert_content(cluster, 1, attr(found).ino, *size),
                None => assert_eq!(found, Err(FsError::NotFound), "{name}"),
            }
        }
        for &ino in &self.archived {
            assert_eq!(
                attr(cluster.call_on(1, Call::GetAttr { ino })).mtime,
                ARCHIVED
            );
        }
    }
}

#[test]
fn the_queue_survives_a_crash_at_any_moment_and_a_crash_of_its_rescuer() {
    let (mut rescues, mut singles) = (0, 0);
    let moments = (0..24).map(|millis| (STEPS, millis));
    for (steps, millis) in (1..STEPS).map(|steps| (steps, 0)).chain(moments) {
        for second_crash in [None, Some(1 + millis % 5)] {
            println!("{steps} steps, {millis} ms, second crash: {second_crash:?}");
            let mut kept = Kept::new();
            (0..steps).for_each(|step| kept.step(step));
            // The sync hurries the queue, and never returns.
            kept.cluster.start(calls::fsync(ROOT, None));
            kept.cluster.pass_millis(millis);
            rescues += usize::from(queued(&kept.cluster) > 0);
            kept.cluster.trace.clear();
            kept.cluster.crash_worker();
            if let Some(millis) = second_crash {
                kept.cluster.pass_millis(millis);
                kept.cluster.trace.has_unmounted = false;
                kept.cluster.crash_worker();
            }
            assert_eq!(kept.finish(), [], "a change was reported as lost");
            let first = kept.cluster.trace.requests().next();
            singles += usize::from(matches!(
                first,
                Some(RequestBody::MetaOp(MetaOp::Rename { .. }))
            ));
            kept.verify();
        }
    }
    assert!(
        rescues > 40 && singles > 0,
        "{rescues} rescues, {singles} in a transaction"
    );
}

#[test]
fn only_the_writes_of_an_open_file_are_lost() {
    let mut kept = Kept::new();
    let dir = kept.dirs[0];
    let open = create(&mut kept.cluster, dir, "open", OpenFlags::READ_WRITE);
    append(&mut kept.cluster, open, 10).unwrap();
    kept.names.insert((dir, "open".into()), Some(0));
    kept.put(dir, "closed", 9000);
    kept.cluster.crash_worker();
    assert_eq!(kept.finish(), [open.0]);
    kept.verify();
}

#[test]
fn a_queue_whose_session_has_ended_is_reported_as_lost() {
    let mut kept = Kept::new();
    let ino = kept.put(kept.dirs[0], "closed", 9000);
    kept.cluster.pause_beyond_session(0);
    kept.cluster.faults.crashed.clear();
    kept.cluster.crash_worker();
    let unsaved = kept.finish();
    assert!(unsaved.contains(&ino) && unsaved.contains(&DEFERRED_QUEUE));
}

#[test]
fn a_rescuer_gives_up_no_lease_to_a_recall() {
    let mut kept = Kept::new();
    let dir = kept.dirs[0];
    kept.put(dir, "closed", 9000);
    kept.cluster.faults.drops = Some(|body| matches!(body, RequestBody::DataOp(_)));
    kept.cluster.crash_worker();
    let name = "closed".into();
    let other = kept.cluster.start_on(1, Call::Lookup { dir, name });
    kept.cluster.pass_millis(1500);
    assert!(!kept.cluster.has_finished(other));
    kept.cluster.faults.drops = None;
    assert_eq!(kept.finish(), []);
    assert_eq!(attr(kept.cluster.finish(other)).size, 9000);
}

#[test]
fn close_waits_for_the_writes_that_the_queue_does_not_take() {
    for (is_deferred, size) in [(false, 100), (true, 1_200_000)] {
        let mut kept = Kept::new();
        let settings = VolumeSettings::default().with(Setting::Exclusive, true);
        let settings = settings.with(Setting::DeferredMetadata, is_deferred);
        kept.cluster.clients[0].set_volume_settings(settings);
        let ino = put(&mut kept.cluster, kept.dirs[0], "closed", size);
        kept.cluster.crash_worker();
        assert_eq!(kept.finish(), []);
        let found = attr(kept.cluster.call_on(1, Call::GetAttr { ino }));
        assert_eq!(found.size, size as u64);
    }
}

#[test]
fn a_keeper_costs_no_entry_and_no_wait_and_holds_only_uncommitted_changes() {
    let [plain, kept] = [false, true].map(|has_keeper| {
        let (mut cluster, dir) = super::start();
        if has_keeper {
            cluster.use_keeper();
        }
        let mut held_max = 0;
        for number in 0..400 {
            put(
                &mut cluster,
                dir,
                &format!("f{number}"),
                [300, 20_000][number % 2],
            );
            cluster.pass_millis(1);
            held_max = held_max.max(cluster.journal.as_ref().map_or(0, |it| it.queue.len()));
        }
        cluster.pass_millis(3000);
        assert!(held_max < 400, "{held_max} records");
        assert!(cluster.journal.is_none_or(|it| it.queue.is_empty()));
        (cluster.trace.entries.len(), cluster.trace.waits)
    });
    println!("400 files: {} entries, {} waits", kept.0, kept.1);
    assert_eq!(kept, plain);
}
