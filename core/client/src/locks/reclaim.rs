//! A mount's progress in taking its locks again under a new session (P21).
//!
//! Each file has one request in flight, and regains all of its locks or none.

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

#[derive(Debug, Default)]
struct File {
    locks: Vec<(LockOwner, LockRange)>,
    is_in_flight: bool,
}

/// The locks to reclaim.
#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    /// The sessions that have ended since the mount last had all its locks.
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
        for (ino, owner, lock) in held {
            let file = reclaim.pending.entry(ino).or_default();
            file.locks.push((owner, lock));
        }
        for (ino, file) in earlier.pending {
            reclaim.pending.entry(ino).or_default().locks = file.locks;
        }
        reclaim
    }

    /// Returns the files to reclaim.
    pub(crate) fn start(&mut self) -> Vec<Ino> {
        self.is_started = true;
        self.pending.keys().copied().collect()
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
        let locks = file.locks.iter();
        Some(MetaOp::ReclaimLocks {
            ino,
            previous: self.previous.clone(),
            locks: locks
                .map(|&(owner, range)| HeldLock { owner, range })
                .collect(),
            delegate: delegations.request(ino),
        })
    }

    /// Records a response. Returns the delay before the file's next request, if it needs one.
    pub(crate) fn on_response(&mut self, ino: Ino, answer: &Answer) -> Option<Duration> {
        // The requests of an interrupted reclaim end before this one starts.
        let file = self.pending.get_mut(&ino).filter(|it| it.is_in_flight)?;
        file.is_in_flight = false;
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
        self.pending.remove(&ino);
        None
    }
}
