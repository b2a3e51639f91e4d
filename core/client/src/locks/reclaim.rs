//! The progress of an exclusive volume's writer in taking its locks again under a new session (P16).
//!
//! Each file has one request in flight. A file regains all of its locks or none.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, MetaOp};
use polyfs_schema::vfs::{LockOwner, LockRange};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A conflict does not name its holder, which is the mount's own previous session until the region has recorded its end.
/// Attempts are counted rather than time, so that another outage does not use them up.
const REFUSALS_MAX: u32 = 50;

#[derive(Debug, Default)]
struct File {
    locks: Vec<(LockOwner, LockRange)>,
    /// The region holds this many of them, counted from the first.
    granted: usize,
    refusals: u32,
    is_in_flight: bool,
}

/// The locks to reclaim. The default has not started: it waits for the new session.
#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    is_started: bool,
    pending: SortedMap<Ino, File>,
    /// The files on which another mount holds a conflicting lock.
    lost: SortedSet<Ino>,
}

impl Reclaim {
    pub(crate) fn start(held: impl Iterator<Item = (Ino, LockOwner, LockRange)>) -> Self {
        let mut reclaim = Self {
            is_started: true,
            ..Self::default()
        };
        for (ino, owner, lock) in held {
            let file = reclaim.pending.entry(ino).or_default();
            file.locks.push((owner, lock));
        }
        reclaim
    }

    pub(crate) const fn is_started(&self) -> bool {
        self.is_started
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.is_started && self.pending.is_empty()
    }

    pub(crate) fn is_lost(&self, ino: Ino) -> bool {
        self.lost.contains(&ino) && !planted!("reclaim_conflict_ignored")
    }

    /// The file's next request, unless one is in flight.
    pub(crate) fn next_request(&mut self, ino: Ino) -> Option<MetaOp> {
        let file = self.pending.get_mut(&ino).filter(|it| !it.is_in_flight)?;
        file.is_in_flight = true;
        if self.lost.contains(&ino) {
            let (owner, LockRange { start, end, .. }) = file.locks[file.granted - 1];
            return Some(MetaOp::Unlock {
                ino,
                owner,
                start,
                end,
            });
        }
        let (owner, lock) = file.locks[file.granted];
        Some(MetaOp::SetLock {
            ino,
            owner,
            lock,
            delegate: None,
        })
    }

    /// Records a response. Returns the delay before the file's next request, if it needs one.
    pub(crate) fn on_response(&mut self, ino: Ino, answer: &Answer) -> Option<Duration> {
        let file = self.pending.get_mut(&ino)?;
        file.is_in_flight = false;
        if self.lost.contains(&ino) {
            file.granted -= 1;
        } else if matches!(answer, Answer::Meta(Ok(_) | Err(FsError::NotFound))) {
            // No other mount can lock a file that was freed.
            file.granted += 1;
        } else if file.refusals < REFUSALS_MAX {
            file.refusals += 1;
            return Some(RETRY_INTERVAL);
        } else {
            self.lost.insert(ino);
        }
        if (1..file.locks.len()).contains(&file.granted) {
            return Some(Duration::ZERO);
        }
        self.pending.remove(&ino);
        None
    }
}
