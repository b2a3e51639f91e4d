//! Commands that are killed at each write, and commands that run at each point of another.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::*;
use crate::Error;

/// Fails every call from the one that makes or follows write number `point`. Returns whether that has happened.
fn kill_at(target: &Memory, point: usize) -> Arc<AtomicBool> {
    let (count, is_killed) = (AtomicUsize::new(0), Arc::new(AtomicBool::new(false)));
    let shared = Arc::clone(&is_killed);
    target.set_hook(move |call, _| {
        let is_write = !matches!(call, "list" | "stat" | "read");
        if is_write && count.fetch_add(1, Ordering::SeqCst) == point {
            shared.store(true, Ordering::SeqCst);
        }
        match shared.load(Ordering::SeqCst) {
            true => Err(io::Error::other("killed")),
            false => Ok(()),
        }
    });
    is_killed
}

/// Runs `command` on copies of a target, killed at each write in turn. The target's power fails too, and `check` follows.
fn at_each_write(
    original: &Memory,
    command: &dyn Fn(&Arc<Memory>) -> Source,
    check: &dyn Fn(&Arc<Memory>, Source),
) {
    // The sample still has each of the three kinds of power loss.
    let stride = if polyfs_seeds::runs_all() { 1 } else { 4 };
    for is_atomic in [false, true] {
        for point in (0..).step_by(stride) {
            let target = copy_of(original, is_atomic);
            let is_killed = kill_at(&target, point);
            let source = command(&target);
            target.set_hook(|_, _| Ok(()));
            target.lose_power([0, 1, usize::MAX][point % 3]);
            check(&target, source);
            if !is_killed.load(Ordering::SeqCst) {
                assert!(point > 8, "only {point} writes");
                break;
            }
        }
    }
}

/// Runs `other` before call number `point` on the target. Returns whether that has happened.
fn interleave(
    target: &Arc<Memory>,
    point: usize,
    other: impl FnOnce(&Arc<Memory>) + Send + 'static,
) -> Arc<AtomicBool> {
    let (count, has_run) = (AtomicUsize::new(0), Arc::new(AtomicBool::new(false)));
    let (other, shared, weak) = (
        Mutex::new(Some(other)),
        Arc::clone(&has_run),
        Arc::downgrade(target),
    );
    target.set_hook(move |call, _| {
        if !matches!(call, "done" | "read") && count.fetch_add(1, Ordering::SeqCst) == point {
            other.lock().take().unwrap()(&weak.upgrade().unwrap());
            shared.store(true, Ordering::SeqCst);
        }
        Ok(())
    });
    has_run
}

/// A repository with three backups of different data, and the tree of each.
fn history() -> (Arc<Memory>, Source, BTreeMap<String, Tree>) {
    let (target, mut source, mut trees) = (new_target(false), Source::new(), BTreeMap::new());
    for seed in 1..=3 {
        source.fill(seed);
        trees.insert(source.back_up(&target).0, source.volume.tree());
    }
    (target, source, trees)
}

/// A repository whose only packs are those of a backup that failed at its last step, and are due for deletion at 200 s.
fn retired_orphans() -> (Arc<Memory>, Source) {
    let (target, mut source) = (new_target(true), Source::with_files(1));
    target.set_hook(
        |call, path| match call == "write" && path.as_bytes().starts_with(b"pins/") {
            true => Err(io::Error::other("killed")),
            false => Ok(()),
        },
    );
    source.try_back_up(&target).unwrap_err();
    target.set_hook(|_, _| Ok(()));
    let repository = open(&target).unwrap();
    let packs = repository.pack_sizes().unwrap().into_keys().collect();
    repository
        .write_list(crate::repository::dir::RETIRED, time(0), packs)
        .unwrap();
    (target, source)
}

#[test]
fn a_backup_killed_at_any_write_leaves_the_others_and_can_be_repeated() {
    for has_earlier in [false, true] {
        let (original, mut source) = (new_target(false), Source::with_files(1));
        let earlier = has_earlier.then(|| (source.back_up(&original).0, source.volume.tree()));
        source.fill(2);
        let command = |target: &Arc<Memory>| {
            let mut source = source.clone();
            if let Ok((summary, _)) = source.try_back_up(target) {
                target.set_hook(|_, _| Ok(()));
                target.lose_power(usize::MAX);
                assert_restores(target, &summary.id, &source.volume.tree());
            }
            source
        };
        at_each_write(&original, &command, &|target, mut source| {
            source.back_up(target);
            let all = ids(target);
            assert!(earlier.iter().all(|it| it.0 == all[0]));
            for id in all {
                match earlier.as_ref().filter(|it| it.0 == id) {
                    Some((_, tree)) => assert_restores(target, &id, tree),
                    None => assert_restores(target, &id, &source.volume.tree()),
                }
            }
        });
    }
}

#[test]
fn an_interrupted_backup_is_continued_with_the_changes_since() {
    let (target, mut source) = retired_orphans();
    source
        .volume
        .write("first-name", 5000, b"changed meanwhile");
    // The journals protect their packs. The last pack has none.
    prune(&target, 1, 200).unwrap();
    let counts = ["packs/", "unfinished/"].map(|dir| paths(&target, dir).len());
    assert_eq!(counts, [3, 3]);
    let (id, done) = source.back_up(&target);
    assert!(
        done.read_bytes < 5000 && done.sent_bytes < 20_000,
        "{done:?}"
    );
    assert_restores(&target, &id, &source.volume.tree());
    assert!(paths(&target, "unfinished/").is_empty() && paths(&target, "pins/").is_empty());
}

#[test]
fn an_abandoned_backup_is_deleted_in_the_end() {
    let (target, _) = retired_orphans();
    for seconds in [5000, 5100] {
        prune(&target, 1, seconds).unwrap();
    }
    assert_eq!(paths(&target, ""), ["key", "key.bak", "owner/00000001"]);
}

#[test]
fn a_prune_killed_at_any_write_leaves_every_listed_backup() {
    let (original, source, trees) = history();
    prune(&original, 2, 0).unwrap();
    let newest = ids(&original).pop().unwrap();
    // This run deletes the packs of the first backup, and retires those of the second.
    let command = |target: &Arc<Memory>| {
        drop(prune(target, 1, 100));
        source.clone()
    };
    at_each_write(&original, &command, &|target, _| {
        for id in ids(target) {
            assert_restores(target, &id, &trees[&id]);
        }
        for seconds in [5000, 5100] {
            prune(target, 1, seconds).unwrap();
        }
        assert_restores(target, &newest, &trees[&newest]);
        let needed = open(target)
            .unwrap()
            .select(None, None)
            .unwrap()
            .packs
            .len();
        assert_eq!(
            paths(target, "").len(),
            needed + 5,
            "{:?}",
            paths(target, "")
        );
    });
}

#[test]
fn a_restore_finishes_although_its_backup_is_pruned() {
    let (original, _, trees) = history();
    let oldest = ids(&original).remove(0);
    for point in 0.. {
        let target = copy_of(&original, true);
        let repository = open(&target).unwrap();
        let restore = Restore::prepare(&repository, Some(&oldest), None, EntryPath::default());
        let has_run = interleave(&target, point, |target| {
            assert_eq!(prune(target, 1, 0).unwrap().removed.len(), 2);
            prune(target, 1, 99).unwrap();
        });
        let mut sink = Collector::default();
        restore
            .unwrap()
            .run(&repository, &mut sink, Duration::ZERO, &|_| {})
            .unwrap();
        assert!(sink.tree() == trees[&oldest]);
        if !has_run.load(Ordering::SeqCst) {
            assert!(point > 2);
            break;
        }
    }
}

/// Such a backup may fail, if a prune has given up its packs. One that succeeds must be complete.
fn back_up_or_fail(source: &mut Source, target: &Arc<Memory>) -> bool {
    match source.try_back_up(target) {
        Err(Error::PackWithdrawn(_)) => false,
        result => result.map(|_| true).unwrap(),
    }
}

#[test]
fn a_prune_at_any_point_of_a_backup_breaks_none() {
    let ((original, source), mut outcomes) = (retired_orphans(), Vec::new());
    for point in 0.. {
        let (target, mut source) = (copy_of(&original, true), source.clone());
        // By this clock, the journals and even a new pin are abandoned.
        let has_run = interleave(&target, point, |target| {
            for seconds in [5000, 5100] {
                prune(target, 1, seconds).unwrap();
            }
        });
        outcomes.push(back_up_or_fail(&mut source, &target));
        let has_run = has_run.load(Ordering::SeqCst);
        target.set_hook(|_, _| Ok(()));
        for id in ids(&target) {
            assert_restores(&target, &id, &source.volume.tree());
        }
        if !has_run {
            break;
        }
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false));
}

#[test]
fn a_backup_fails_while_a_suspended_prune_may_still_delete_its_packs() {
    let (target, mut source) = retired_orphans();
    let repository = open(&target).unwrap();
    let baseline = Baseline::load(&repository, NAME, &source.snapshots).unwrap();
    let packs = repository.pack_sizes().unwrap().into_keys().collect();
    repository
        .write_list(crate::repository::dir::EXCLUDED, time(0), packs)
        .unwrap();
    let snapshot = SnapshotId {
        era: source.volume.snapshot(),
        ..source.snapshots[0]
    };
    let summary = Summary::new(NAME, snapshot, time(1), VolumeOptions::default());
    let result = crate::create(&repository, baseline, summary, &source.volume, &|_| {});
    assert!(
        matches!(result, Err(Error::PackWithdrawn(_))) && ids(&target).is_empty(),
        "an excluded pack was committed"
    );
}

#[test]
fn a_backup_committed_at_any_point_of_a_prune_keeps_its_packs() {
    let ((original, source), outcomes) = (retired_orphans(), Arc::new(Mutex::new(Vec::new())));
    for point in 0.. {
        let (target, mut source) = (copy_of(&original, true), source.clone());
        // The backup has chosen its packs before the prune starts.
        let repository = open(&target).unwrap();
        let baseline = Baseline::load(&repository, NAME, &source.snapshots).unwrap();
        let (tree, shared) = (source.volume.tree(), Arc::clone(&outcomes));
        let snapshot = SnapshotId {
            era: source.volume.snapshot(),
            ..source.snapshots[0]
        };
        let has_run = interleave(&target, point, move |_| {
            let summary = Summary::new(NAME, snapshot, time(1), VolumeOptions::default());
            let result = crate::create(&repository, baseline, summary, &source.volume, &|_| {});
            assert!(
                matches!(result, Ok(_) | Err(Error::PackWithdrawn(_))),
                "{result:?}"
            );
            shared.lock().push(result.is_ok());
        });
        prune(&target, 1, 5000).unwrap();
        target.set_hook(|_, _| Ok(()));
        for id in ids(&target) {
            assert_restores(&target, &id, &tree);
        }
        if !has_run.load(Ordering::SeqCst) {
            break;
        }
    }
    let outcomes = outcomes.lock();
    assert!(outcomes.contains(&true) && outcomes.contains(&false));
}

#[test]
fn two_first_backups_agree_on_one_key() {
    for point in 0..12 {
        let (target, mut source) = (new_target(false), Source::with_files(1));
        interleave(&target, point, |target| {
            drop(Source::with_files(1).back_up(target))
        });
        source.back_up(&target);
        assert_eq!(verify(&target).intact.len(), 2);
        assert!(verify(&target).is_clean());
    }
}

#[test]
fn a_change_of_the_passphrase_killed_at_any_write_leaves_one_that_works() {
    let (original, mut source) = (new_target(false), Source::with_files(1));
    let (id, new) = (
        source.back_up(&original).0,
        Passphrase::from("new".to_owned()),
    );
    for is_atomic in [false, true] {
        for point in 0.. {
            let target = copy_of(&original, is_atomic);
            let (running, is_killed) = (open(&target).unwrap(), kill_at(&target, point));
            let changed = running.change_passphrase(&new);
            target.set_hook(|_, _| Ok(()));
            target.lose_power([0, 1, usize::MAX][point % 3]);
            let open_anew = || Repository::open(target.clone(), &new);
            if changed.is_err() {
                let repository = open(&target).or_else(|_| open_anew()).unwrap();
                repository.change_passphrase(&new).unwrap();
            }
            // A running schedule continues, and does not bring the old passphrase back.
            target.delete(["key", "key.bak"][point % 2]);
            running.reconnect().unwrap();
            running.claim(CLUSTER, false).unwrap();
            assert!(matches!(open(&target), Err(Error::WrongPassphrase)));
            assert_eq!(open_anew().unwrap().newest(NAME).unwrap().unwrap().id, id);
            if !is_killed.load(Ordering::SeqCst) {
                break;
            }
        }
    }
}

#[test]
fn a_change_of_the_passphrase_never_replaces_the_only_key() {
    let target = new_target(true);
    Source::with_files(1).back_up(&target);
    target.delete("key");
    let repository = open(&target).unwrap();
    // The server removes the file, and then fails to replace it.
    target.set_hook(
        |call, path| match call == "write" && path.as_bytes() == b"key.bak" {
            true => Err(io::Error::other("killed")),
            false => Ok(()),
        },
    );
    let new = Passphrase::from("new".to_owned());
    repository.change_passphrase(&new).unwrap_err();
    target.set_hook(|_, _| Ok(()));
    target.delete("key.bak");
    assert_eq!(ids(&target).len(), 1);
}
