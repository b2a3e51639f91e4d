//! The locks that programs on this mount hold or are requesting, whether or not they are delegated (P8).

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::error::FsError;
use polyfs_schema::handover::OwnerRecord;
use polyfs_schema::locks::{HeldLock, Locks};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, LockRange, Outcome};

use super::delegations::Delegations;
use super::reclaim::Reclaim;
use crate::env::Env;
use crate::port::CallId;
use crate::session::Session;

/// The locks that one owner was granted on a file.
#[derive(Debug)]
enum OwnerLocks {
    /// Possibly none yet.
    Has(Locks<()>),
    /// The file's locks were lost. The owner cannot lock it again before closing it.
    Lost,
}

impl OwnerLocks {
    fn has_some(&self) -> bool {
        matches!(self, Self::Has(locks) if !locks.is_empty())
    }
}

impl Default for OwnerLocks {
    fn default() -> Self {
        Self::Has(Locks::default())
    }
}

/// The file locks of this mount's programs.
#[derive(Debug, Default)]
pub(crate) struct LockTable {
    /// The owners that have requested locks since they last closed the file.
    owners: SortedMap<(Ino, LockOwner), OwnerLocks>,
    /// Those among them that may hold more than is recorded, because the outcome of a call is unknown.
    uncertain: SortedSet<(Ino, LockOwner)>,
    /// Owners whose locks are being released, and their new lock calls: the kernel reuses an owner ID at once.
    releasing: SortedMap<(Ino, LockOwner), Vec<(CallId, Call)>>,
    /// Running lock calls. One may be granted after its owner has closed another descriptor and released all it held.
    acquiring: SortedMap<CallId, (Ino, LockOwner, LockRange)>,
    /// Running unlock calls. Their ranges are no longer recorded, but may still be held.
    unlocking: SortedMap<CallId, (Ino, LockOwner)>,
    pub(crate) delegations: Delegations,
    /// Present while the locks of an ended session are being reclaimed.
    pub(crate) reclaim: Option<Reclaim>,
}

impl LockTable {
    /// The owner's next close(2) releases its locks, even if none is recorded.
    pub(crate) fn mark_uncertain(&mut self, ino: Ino, owner: LockOwner) {
        self.owners.entry((ino, owner)).or_default();
        self.uncertain.insert((ino, owner));
    }

    /// Returns whether the owner may hold locks, or get one from a running call.
    pub(crate) fn remove_owner(&mut self, ino: Ino, owner: LockOwner) -> bool {
        let of = (ino, owner);
        let Some(locks) = self.owners.remove(&of) else {
            return false;
        };
        self.uncertain.remove(&of)
            || !matches!(locks, OwnerLocks::Has(locks) if locks.is_empty())
            || self.acquiring.values().any(|it| (it.0, it.1) == of)
            || self.unlocking.values().any(|it| *it == of)
    }

    pub(crate) fn begin_lock(&mut self, id: CallId, ino: Ino, owner: LockOwner, lock: LockRange) {
        self.owners.entry((ino, owner)).or_default();
        self.acquiring.insert(id, (ino, owner, lock));
    }

    pub(crate) fn abandon_lock(&mut self, id: CallId) {
        self.acquiring.remove(&id);
        self.unlocking.remove(&id);
    }

    /// The running lock calls on the selected files.
    pub(crate) fn lock_calls(&self, selects: impl Fn(Ino) -> bool) -> Vec<CallId> {
        let calls = self.acquiring.iter().filter(|(_, (ino, ..))| selects(*ino));
        calls.map(|(id, _)| *id).collect()
    }

    pub(crate) fn begin_release(&mut self, ino: Ino, owner: LockOwner) {
        self.releasing.entry((ino, owner)).or_default();
    }

    /// Returns the calls that waited for the release.
    pub(crate) fn end_release(&mut self, ino: Ino, owner: LockOwner) -> Vec<(CallId, Call)> {
        self.releasing.remove(&(ino, owner)).unwrap_or_default()
    }

    /// Queues a call if its owner's locks are being released, and returns whether it did.
    pub(crate) fn queue_behind_release(
        &mut self,
        of: (Ino, LockOwner),
        id: CallId,
        call: &Call,
    ) -> bool {
        let Some(queue) = self.releasing.get_mut(&of) else {
            return false;
        };
        queue.push((id, call.clone()));
        true
    }

    /// Returns whether the call was queued behind a release.
    pub(crate) fn remove_queued(&mut self, id: CallId) -> bool {
        self.releasing
            .values_mut()
            .any(|queue| queue.extract_if(.., |(call, _)| *call == id).count() > 0)
    }

    /// Whether locks are held under a session that may have expired. Regions may still respond, because they learn of a
    /// session's end at different times.
    pub(crate) fn may_be_lost(&self, session: &Session, env: &Env) -> bool {
        !session.is_valid(env.now.mono) && self.owners.values().any(OwnerLocks::has_some)
    }

    pub(crate) fn has_lost_locks(&self, ino: Ino, owner: LockOwner) -> bool {
        matches!(self.owners.get(&(ino, owner)), Some(OwnerLocks::Lost))
    }

    pub(crate) fn held(&self) -> impl Iterator<Item = (Ino, LockOwner, LockRange)> {
        let owners = self
            .owners
            .iter()
            .filter_map(|(&(ino, owner), locks)| match locks {
                OwnerLocks::Has(locks) => {
                    Some(locks.iter().map(move |held| (ino, owner, held.range)))
                }
                OwnerLocks::Lost => None,
            });
        owners.flatten()
    }

    /// The strongest lock that an owner holds on a file.
    pub(crate) fn strongest(&self, ino: Ino, owner: LockOwner) -> Option<LockKind> {
        let OwnerLocks::Has(locks) = self.owners.get(&(ino, owner))? else {
            return None;
        };
        locks.iter().map(|held| held.range.kind).max()
    }

    /// The owners that hold locks.
    pub(crate) fn lock_holders(&self) -> Vec<(Ino, LockOwner)> {
        let held = self.owners.iter().filter(|(_, told)| told.has_some());
        held.map(|(holder, _)| *holder).collect()
    }

    /// Whether a lock call's owner already holds part of the range, or is asking for it in another thread.
    pub(crate) fn converts_lock(&self, id: CallId) -> bool {
        let Some(&(ino, owner, lock)) = self.acquiring.get(&id) else {
            return false;
        };
        let overlaps = |other: LockRange| other.start <= lock.end && lock.start <= other.end;
        let holds = matches!(self.owners.get(&(ino, owner)), Some(OwnerLocks::Has(locks)) if locks.iter().any(|held| overlaps(held.range)));
        holds
            || self.acquiring.iter().any(|(call, &(file, by, range))| {
                *call != id && (file, by) == (ino, owner) && overlaps(range)
            })
    }

    /// Records a granted lock when its call ends, or fails the call if the file's locks were lost.
    pub(crate) fn finish_call(&mut self, id: CallId, outcome: Outcome) -> Outcome {
        if let Some((ino, owner)) = self.unlocking.remove(&id)
            && outcome.is_err()
        {
            self.mark_uncertain(ino, owner);
        }
        let Some((ino, owner, lock)) = self.acquiring.remove(&id) else {
            return outcome;
        };
        if self.has_lost_locks(ino, owner) {
            return Err(FsError::Io);
        }
        if outcome.is_ok()
            && let OwnerLocks::Has(locks) = self.owners.entry((ino, owner)).or_default()
        {
            if locks.set((), lock).is_err() {
                // It exceeds the limit of ranges.
                self.mark_uncertain(ino, owner);
            }
        } else if outcome != Err(FsError::WouldBlock) {
            // A request that timed out may have been granted, and a cancelled call may have failed to undo its grant.
            self.mark_uncertain(ino, owner);
        }
        outcome
    }

    /// Records an unlock when it starts: the owner no longer relies on the range, whatever the outcome.
    pub(crate) fn begin_unlock(&mut self, id: CallId, of: (Ino, LockOwner), start: u64, end: u64) {
        self.unlocking.insert(id, of);
        if let Some(OwnerLocks::Has(locks)) = self.owners.get_mut(&of) {
            locks.unlock((), start, end);
        }
    }

    /// Marks every owner of each selected, locked file as having lost its locks. Returns those files.
    pub(crate) fn mark_lost(&mut self, selects: &dyn Fn(Ino) -> bool) -> SortedSet<Ino> {
        let held = self
            .owners
            .iter()
            .filter(|((ino, _), locks)| locks.has_some() && selects(*ino));
        let lost: SortedSet<Ino> = held.map(|((ino, _), _)| *ino).collect();
        for ((ino, _), told) in &mut self.owners {
            if lost.contains(ino) {
                *told = OwnerLocks::Lost;
            }
        }
        lost
    }

    pub(crate) fn export(&self) -> Vec<OwnerRecord> {
        let records = self.owners.iter().map(|(&(ino, owner), locks)| {
            let ranges = match locks {
                OwnerLocks::Has(locks) => Some(locks.iter().map(|held| held.range).collect()),
                OwnerLocks::Lost => None,
            };
            OwnerRecord { ino, owner, ranges }
        });
        records.collect()
    }

    pub(crate) fn import(&mut self, records: Vec<OwnerRecord>) {
        for OwnerRecord { ino, owner, ranges } in records {
            let locks = ranges.map_or(OwnerLocks::Lost, |ranges| {
                let held = ranges
                    .into_iter()
                    .map(|range| HeldLock { owner: (), range });
                OwnerLocks::Has(held.collect::<Vec<_>>().into())
            });
            self.owners.insert((ino, owner), locks);
            // The record omits whether the predecessor was certain.
            self.uncertain.insert((ino, owner));
        }
    }
}
