//! The operations on an inode's lock record, and when its locks may be delegated to a session (P8).

use alloc::vec::Vec;

use super::{LockRecord, Owner};
use crate::error::FsError;
use crate::ids::SessionId;
use crate::limits::{LOCKS_CONTENDED, LOCKS_DELEGATED_MAX};
use crate::locks::{Delegation, HeldLock};
use crate::meta::MetaReply;
use crate::planted;
use crate::time::Timestamp;
use crate::vfs::{LockOwner, LockRange};

/// The result of a lock operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The response to the client.
    Replied(Result<MetaReply, FsError>),
    /// No effect: another session must first return its delegation.
    Elsewhere(Delegation),
}

impl LockRecord {
    /// The delegation, if a session other than `session` holds it.
    pub fn elsewhere(&self, session: SessionId) -> Option<Delegation> {
        self.delegated.filter(|to| to.session != session)
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty() && self.delegated.is_none() && self.contended.is_none()
    }

    /// The outcome while the locks are delegated; `None` if the region manages them.
    fn delegated_outcome(&self, session: SessionId) -> Option<Outcome> {
        let to = self.delegated?;
        Some(if to.session == session {
            let grant = to.grant;
            Outcome::Replied(Ok(MetaReply::LocksAreYours { grant }))
        } else {
            Outcome::Elsewhere(to)
        })
    }

    /// Finds a lock that conflicts with `wanted`.
    pub fn test(&self, owner: Owner, wanted: LockRange) -> Outcome {
        self.delegated_outcome(owner.0).unwrap_or_else(|| {
            let mut found = self.held.in_the_way(owner, wanted);
            if let Some(range) = &mut found
                && !self.is_held_by(owner.0, range)
            {
                // The PID is another machine's, and could name an unrelated process. fcntl(2) reports none for a remote
                // lock.
                range.pid = 0;
            }
            Outcome::Replied(Ok(MetaReply::Lock(found)))
        })
    }

    fn is_held_by(&self, session: SessionId, range: &LockRange) -> bool {
        let mut held = self.held.iter();
        held.any(|held| held.owner.0 == session && held.range == *range)
    }

    /// Acquires a lock at `now`. `wish` numbers a request for the delegation, which is granted if possible.
    pub fn set(
        &mut self,
        owner: Owner,
        wanted: LockRange,
        wish: Option<u64>,
        now: Timestamp,
    ) -> Outcome {
        if let Some(outcome) = self.delegated_outcome(owner.0) {
            return outcome;
        }
        let taken = self.held.set(owner, wanted);
        let reply = taken.map(|()| match wish {
            Some(grant) if self.may_delegate(owner.0, now) => self.delegate(owner.0, grant),
            Some(_) | None => MetaReply::Done,
        });
        Outcome::Replied(reply)
    }

    fn may_delegate(&self, session: SessionId, now: Timestamp) -> bool {
        let alone = self.held.iter().all(|held| held.owner.0 == session)
            || planted!("delegated_beside_a_lock");
        let contended = self.contended.is_some_and(|until| now < until);
        alone && !contended && self.held.len() <= LOCKS_DELEGATED_MAX
    }

    fn delegate(&mut self, session: SessionId, grant: u64) -> MetaReply {
        self.delegated = Some(Delegation { session, grant });
        self.contended = None;
        let own = self.held.iter().filter(|held| held.owner.0 == session);
        let locks = own.map(|held| HeldLock {
            owner: held.owner.1,
            range: held.range,
        });
        MetaReply::LocksGiven {
            grant,
            locks: locks.collect(),
        }
    }

    /// Releases an owner's locks in a range at `now`. The owner has none while another session holds the delegation.
    pub fn unlock(&mut self, owner: Owner, (start, end): (u64, u64), now: Timestamp) -> MetaReply {
        if let Some(Outcome::Replied(Ok(reply))) = self.delegated_outcome(owner.0) {
            return reply;
        }
        if self.delegated.is_none() {
            self.held.unlock(owner, start, end);
            self.contended = self.contended.filter(|until| now < *until);
        }
        MetaReply::Done
    }

    /// Ends the delegation `to` at `now` and takes over its locks. Ignored unless it is the current one.
    pub fn give_back(
        &mut self,
        to: Delegation,
        locks: Option<&[HeldLock<LockOwner>]>,
        recalled: bool,
        now: Timestamp,
    ) {
        if self.delegated != Some(to) {
            return;
        }
        self.delegated = None;
        self.contended = recalled.then(|| now + LOCKS_CONTENDED);
        if let Some(locks) = locks {
            let own = |held: &HeldLock<LockOwner>| HeldLock {
                owner: (to.session, held.owner),
                range: held.range,
            };
            let kept = !planted!("returned_locks_forgotten");
            let held: Vec<HeldLock<Owner>> = locks.iter().filter(|_| kept).map(own).collect();
            self.held = held.into();
        }
    }

    /// Whether a session has a lock or the delegation.
    pub fn is_used_by(&self, session: SessionId) -> bool {
        self.delegated.is_some_and(|to| to.session == session)
            || self.held.iter().any(|held| held.owner.0 == session)
    }

    /// Releases the locks and the delegation of a session that has ended.
    pub fn drop_session(&mut self, session: SessionId) {
        self.held.retain(|held| held.owner.0 != session);
        self.delegated = self.elsewhere(session);
    }
}
