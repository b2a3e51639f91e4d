//! Locks that programs here were told they have, and what becomes of their files when a session ends with them (P8).
//!
//! Owns that knowledge, whoever gave the locks: a region, or this mount itself (`delegations`). Who is in whose way is theirs
//! to say. What is left of a file for those who have it open then is `content`'s business.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::Client;
use super::port::{CallId, Output};
use crate::error::FsError;
use crate::locks::Locks;
use crate::place::Ino;
use crate::planted;
use crate::vfs::{LockOwner, LockRange, Outcome};

/// What an owner was told of its locks on a file.
#[derive(Debug)]
pub(super) enum Told {
    /// It has these, or none yet.
    Has(Locks<()>),
    /// Locks on the file were lost: it gets no others until it has closed it.
    Lost,
}

impl Default for Told {
    fn default() -> Self {
        Self::Has(Locks::default())
    }
}

impl Told {
    fn has_some(&self) -> bool {
        matches!(self, Self::Has(locks) if !locks.is_empty())
    }
}

impl Client {
    /// Whether programs here rely on locks that others may have by now: the master has confirmed nothing for as long as a
    /// session lives. Regions may still answer, and not all hear of a session's end at once.
    pub(super) fn doubts_locks(&self) -> bool {
        !self.session.is_good(self.now.mono)
            && self.locks.values().any(Told::has_some)
            && !planted!("doubtful_locks_relied_on")
    }

    pub(super) fn has_lost_locks(&self, ino: Ino, owner: LockOwner) -> bool {
        matches!(self.locks.get(&(ino, owner)), Some(Told::Lost))
    }

    /// The owners that hold locks.
    pub(super) fn lock_holders(&self) -> Vec<(Ino, LockOwner)> {
        let held = self.locks.iter().filter(|(_, told)| told.has_some());
        held.map(|(holder, _)| *holder).collect()
    }

    /// Whether a lock call's owner already holds part of the range, or is asking for it in another thread.
    pub(super) fn converts_lock(&self, id: CallId) -> bool {
        let Some(&(ino, owner, lock)) = self.locking.get(&id) else {
            return false;
        };
        let overlaps = |other: LockRange| other.start <= lock.end && lock.start <= other.end;
        let holds = matches!(self.locks.get(&(ino, owner)), Some(Told::Has(locks)) if locks.iter().any(|held| overlaps(held.range)));
        holds
            || self.locking.iter().any(|(call, &(file, by, range))| {
                *call != id && (file, by) == (ino, owner) && overlaps(range)
            })
    }

    /// At unmount: no call waits for a lock's holder any longer.
    pub(super) fn fail_lock_waits(&mut self) {
        let calls: Vec<CallId> = self.locking.keys().copied().collect();
        for id in calls {
            self.stop_lock_wait(id, FsError::Io);
        }
    }

    /// A call ends. If it wanted a lock its owner has that now, or learns that all are lost.
    pub(super) fn told_of_lock(&mut self, id: CallId, outcome: Outcome) -> Outcome {
        let Some((ino, owner, lock)) = self.locking.remove(&id) else {
            return outcome;
        };
        if self.has_lost_locks(ino, owner) {
            return Err(FsError::Io);
        }
        if outcome.is_ok()
            && let Told::Has(locks) = self.locks.entry((ino, owner)).or_default()
        {
            // One too many changes nothing: there are others.
            let _ = locks.set((), lock);
        }
        outcome
    }

    /// An owner gives locks up: whatever becomes of the call, it relies on them no more.
    pub(super) fn gives_up_lock(&mut self, of: (Ino, LockOwner), start: u64, end: u64) {
        if let Some(Told::Has(locks)) = self.locks.get_mut(&of) {
            locks.unlock((), start, end);
        }
        self.questions.try_parked();
    }

    /// The session is over, and others may have its locks by now. Of a file on which there was one, all who had it open are
    /// shut out: whose the lock was says nothing of who relied on it.
    pub(super) fn lose_locks(&mut self) {
        if planted!("lost_locks_untold") {
            return;
        }
        let held = self.locks.iter().filter(|(_, told)| told.has_some());
        let lost: BTreeSet<Ino> = held.map(|((ino, _), _)| *ino).collect();
        for ((ino, _), told) in &mut self.locks {
            if lost.contains(ino) {
                *told = Told::Lost;
            }
        }
        let wanted = self.locking.iter();
        let wanted = wanted.filter(|(_, (ino, ..))| lost.contains(ino));
        let wanted: Vec<CallId> = wanted.map(|(id, _)| *id).collect();
        for id in wanted {
            self.cancel_call(id);
        }
        if !lost.is_empty() {
            self.fail_barriers();
        }
        for &ino in &lost {
            self.out.push_back(Output::LocksLost { ino });
            self.shut_out(ino);
        }
        if !lost.is_empty() {
            self.withhold_acknowledgements();
        }
    }
}
