//! The changes that wait for a round. Files that are being written wait until they settle, or for a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use polyfs_mirror::{Hint, TreePath};
use polyfs_schema::time::Instant;

/// A busy file without a change for this long is read live again. Writers report changes every second.
const SETTLE_TIME: Duration = Duration::from_millis(1300);
/// The shortest time between snapshots, each of which briefly pauses all writers.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(5);

/// What is known about a changed path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Change {
    /// Its descendants may have changed too.
    pub(crate) recursive: bool,
    /// This file's content may have changed, whatever its version says.
    pub(crate) rewritten: bool,
}

impl Change {
    /// The engine forgets a failure only when it examines the whole subtree again.
    pub(crate) const RETRY: Self = Self {
        recursive: true,
        rewritten: false,
    };
}

/// The input of one round.
#[derive(Debug, Default)]
pub(crate) struct Work {
    /// Compare both trees completely.
    pub(crate) is_full: bool,
    pub(crate) changes: BTreeMap<TreePath, Change>,
    /// The files to read from a snapshot.
    pub(crate) frozen: BTreeSet<TreePath>,
}

impl Work {
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_full && self.changes.is_empty()
    }

    pub(crate) fn hints(&self) -> Vec<Hint> {
        let changes = self.changes.iter();
        changes
            .map(|(path, change)| Hint {
                path: path.clone(),
                recursive: change.recursive,
            })
            .collect()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    waiting: Work,
    /// The time of each busy file's last change.
    busy: BTreeMap<TreePath, Instant>,
    next_snapshot: Instant,
}

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) const fn rescan(&mut self) {
        self.waiting.is_full = true;
    }

    pub(crate) fn add(&mut self, now: Instant, path: TreePath, change: Change) {
        if path.is_control() {
            return;
        }
        if let Some(last_change) = self.busy.get_mut(&path) {
            *last_change = now;
        }
        let known = self.waiting.changes.entry(path).or_default();
        known.recursive |= change.recursive;
        known.rewritten |= change.rewritten;
    }

    /// Queues a file again that changed while it was read.
    pub(crate) fn add_busy(&mut self, now: Instant, path: TreePath) {
        self.busy.insert(path.clone(), now);
        self.add(now, path, Change::RETRY);
    }

    /// Removes the work that is due.
    pub(crate) fn take(&mut self, now: Instant) -> Work {
        let mut work = std::mem::take(&mut self.waiting);
        if self.busy.is_empty() {
            self.next_snapshot = self.next_snapshot.max(now + SNAPSHOT_INTERVAL);
        }
        // A file that settles, but not for as long as its copy takes, needs the snapshot too.
        if now >= self.next_snapshot {
            self.busy.retain(|path, _| work.changes.contains_key(path));
            work.frozen = self.busy.keys().cloned().collect();
            return work;
        }
        let unsettled = self
            .busy
            .iter()
            .filter(|(_, at)| now.since(**at) < SETTLE_TIME);
        self.waiting.changes = unsettled
            .filter_map(|(path, _)| work.changes.remove_entry(path))
            .collect();
        work
    }

    /// Leaves other files at least as much time as a round with a snapshot took.
    pub(crate) fn snapshot_ended(&mut self, now: Instant, took: Duration) {
        self.next_snapshot = now + SNAPSHOT_INTERVAL.max(took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Instant {
        Instant(0) + Duration::from_secs(second)
    }

    fn with_busy_file() -> (Backlog, TreePath) {
        let (mut backlog, path) = (Backlog::default(), TreePath::new("db").unwrap());
        backlog.take(at(0));
        backlog.add_busy(at(0), path.clone());
        (backlog, path)
    }

    #[test]
    fn a_busy_file_gets_paced_snapshots_and_delays_no_other() {
        let ((mut backlog, db), other) = (with_busy_file(), TreePath::new("other").unwrap());
        for second in 1..=12 {
            backlog.add(at(second), db.clone(), Change::default());
            backlog.add(at(second), other.clone(), Change::default());
            let (work, is_due) = (backlog.take(at(second)), second % 5 == 0);
            assert!(work.changes.contains_key(&other));
            assert_eq!(
                [
                    work.changes.contains_key(&db),
                    work.frozen.contains(&db),
                    backlog.is_empty()
                ],
                [is_due; 3]
            );
            if is_due {
                backlog.snapshot_ended(at(second), Duration::ZERO);
            }
        }
    }

    #[test]
    fn a_file_that_settles_needs_no_snapshot() {
        let (mut backlog, db) = with_busy_file();
        assert!(backlog.take(at(1)).is_empty());
        let work = backlog.take(at(2));
        assert!(work.changes.contains_key(&db) && work.frozen.is_empty());
        assert!(backlog.take(at(9)).frozen.is_empty() && backlog.busy.is_empty());
    }

    #[test]
    fn a_file_that_changes_during_every_copy_gets_a_snapshot() {
        let (mut backlog, db) = with_busy_file();
        assert!(!backlog.take(at(2)).is_empty());
        backlog.add_busy(at(30), db.clone());
        assert!(backlog.take(at(30)).frozen.contains(&db));
    }
}
