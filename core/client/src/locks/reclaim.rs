//! A mount's progress in taking its locks again under a new session (P21).
//!
//! Each file has one request in flight, and regains all of its locks or none. Below level 10 the regions cannot tell whether
//! another mount had a lock meanwhile, so only the writer of an exclusive volume reclaims, with ordinary lock requests.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::locks::HeldLock;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, MetaOp};
use polyfs_schema::vfs::{LockOwner, LockRange};

use super::delegations::Delegations;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The most sessions that a request names. More end during one reclaim only if a region is unavailable throughout.
const PREVIOUS_MAX: usize = 64;
/// Below level 10, a conflict does not name its holder, which is the mount's own previous session until the region has recorded its end.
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

/// The locks to reclaim. The default is that of a cluster below level 10, before the new session is confirmed.
#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    /// The sessions that have ended since the mount last had all its locks. Empty below level 10.
    previous: Vec<SessionId>,
    is_started: bool,
    pending: SortedMap<Ino, File>,
    /// The files whose locks cannot be regained.
    lost: SortedSet<Ino>,
    /// Those among them that another mount has locked, as far as their region can tell.
    taken: SortedSet<Ino>,
}

impl Reclaim {
    /// The reclaim of the locks that were `held` when a session ended, which may have interrupted an `earlier` one. It
    /// includes those that programs release meanwhile, because their loss still concerns the data that they guarded.
    pub(crate) fn after(
        ended: SessionId,
        held: impl Iterator<Item = (Ino, LockOwner, LockRange)>,
        earlier: Option<Self>,
    ) -> Self {
        let earlier = earlier.unwrap_or_default();
        let mut reclaim = Self {
            previous: earlier.previous,
            lost: earlier.lost,
            taken: earlier.taken,
            ..Self::default()
        };
        if reclaim.previous.len() == PREVIOUS_MAX {
            reclaim.previous.remove(PREVIOUS_MAX / 2);
        }
        reclaim.previous.push(ended);
        reclaim.add(held);
        for (ino, file) in earlier.pending {
            reclaim.pending.entry(ino).or_default().locks = file.locks;
        }
        reclaim
    }

    /// Whether the regions check the locks, so that the mount need not be the sole writer.
    pub(crate) const fn is_checked(&self) -> bool {
        !self.previous.is_empty()
    }

    /// Returns the files to reclaim. Below level 10 those are the ones with locks `held` now.
    pub(crate) fn start(
        &mut self,
        held: impl Iterator<Item = (Ino, LockOwner, LockRange)>,
    ) -> Vec<Ino> {
        self.is_started = true;
        if !self.is_checked() {
            self.add(held);
        }
        self.pending.keys().copied().collect()
    }

    fn add(&mut self, held: impl Iterator<Item = (Ino, LockOwner, LockRange)>) {
        for (ino, owner, lock) in held {
            let file = self.pending.entry(ino).or_default();
            file.locks.push((owner, lock));
        }
    }

    pub(crate) const fn is_started(&self) -> bool {
        self.is_started
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.is_started && self.pending.is_empty()
    }

    pub(crate) fn is_any_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    pub(crate) fn is_lost(&self, ino: Ino) -> bool {
        self.lost.contains(&ino) && !planted!("reclaim_conflict_ignored")
    }

    /// Whether another mount has locked the file, rather than only changed or deleted it. Below level 11, a change counts too.
    pub(crate) fn is_taken(&self, ino: Ino) -> bool {
        self.is_lost(ino) && self.taken.contains(&ino)
    }

    /// The file's next request, unless one is in flight.
    pub(crate) fn next_request(
        &mut self,
        ino: Ino,
        delegations: &mut Delegations,
    ) -> Option<MetaOp> {
        let file = self
            .pending
            .get_mut(&ino)
            .filter(|it| self.is_started && !it.is_in_flight)?;
        file.is_in_flight = true;
        if !self.previous.is_empty() {
            let locks = file.locks.iter();
            return Some(MetaOp::ReclaimLocks {
                ino,
                previous: self.previous.clone(),
                locks: locks
                    .map(|&(owner, range)| HeldLock { owner, range })
                    .collect(),
                delegate: delegations.request(ino),
            });
        }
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
        // The requests of an interrupted reclaim end before this one starts.
        let file = self.pending.get_mut(&ino).filter(|it| it.is_in_flight)?;
        file.is_in_flight = false;
        if !self.previous.is_empty() {
            if *answer == Answer::Meta(Err(FsError::WouldBlock)) {
                return Some(RETRY_INTERVAL);
            }
            // Another mount may have taken the lock of a file that is gone, and deleted it.
            if !matches!(answer, Answer::Meta(Ok(_))) {
                self.lost.insert(ino);
            }
            if !matches!(
                answer,
                Answer::Meta(Ok(_) | Err(FsError::NotFound | FsError::Busy))
            ) {
                self.taken.insert(ino);
            }
        } else if self.lost.contains(&ino) {
            file.granted -= 1;
        } else if matches!(answer, Answer::Meta(Ok(_) | Err(FsError::NotFound))) {
            // No other mount can delete a file of an exclusive volume.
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
