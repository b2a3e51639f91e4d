//! Notifies clients when a lock that they were refused may be free, and moves the file's content lease with the lock.
//!
//! Notices are hints. They are neither replicated nor repeated, because a blocked client also polls.
//!
//! A mount reports a lock as granted only once it has the file's lease. So the leader recalls that lease as soon as it
//! knows who gets the lock next: when it grants the lock, or wakes the first waiter.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::command::CommandBody;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::KvError;
use polyfs_schema::limits::LOCK_NOTICE_FIRST;
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, LeaseKind, MetaOp, MetaReply, RecallKind};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{LockKind, LockRange};

use super::delegations;
use super::leases::context::LeaseContext;
use super::pending::Operation;
use crate::lock::{self, Outcome, Owner};

/// A waiter is forgotten unless it retries within this time.
const WAITER_LIFE: Duration = Duration::from_secs(2);
const FILES_MAX: usize = 1024;
const WAITERS_PER_FILE_MAX: usize = 256;
/// One entry wakes at most this many, since each retry is an entry. Those that succeed wake the next.
const NOTICES_MAX: usize = 4;

#[derive(Debug)]
struct Waiter {
    owner: Owner,
    wanted: LockRange,
    until: Instant,
    /// It has been told to retry, and has not done so yet.
    is_notified: bool,
    /// Another owner took the lock after a notice. That may happen again, so the lease stays where it is.
    was_overtaken: bool,
}

/// The owners whose last request for a lock met a conflict, oldest first.
#[derive(Debug, Default)]
pub(super) struct LockWaiters(SortedMap<Ino, Vec<Waiter>>);

impl LockWaiters {
    /// Removes a request for the delegation while another session waits: the leader would not see the unlock.
    pub(super) fn withhold_delegation(&self, now: Instant, operation: &mut Operation) {
        let session = operation.header.session;
        if let CommandBody::Meta(MetaOp::SetLock { ino, delegate, .. }) = &mut operation.body
            && let Some(waiters) = self.0.get(ino)
            && waiters
                .iter()
                .any(|it| it.owner.0 != session && now < it.until && !it.is_notified)
        {
            *delegate = None;
        }
    }

    /// Follows up an applied operation.
    pub(super) fn on_applied(
        &mut self,
        cx: &mut LeaseContext<'_>,
        operation: &Operation,
        answer: &Answer,
    ) -> Result<(), KvError> {
        if let CommandBody::Meta(MetaOp::Unlock { ino, .. }) = operation.body {
            return self.notify(cx, ino);
        }
        let CommandBody::Meta(MetaOp::SetLock {
            ino, owner, lock, ..
        }) = operation.body
        else {
            return Ok(());
        };
        let owner = (operation.header.session, owner);
        let earlier = self.0.get_mut(&ino).and_then(|waiters| {
            let index = waiters.iter().position(|it| it.owner == owner)?;
            Some(waiters.remove(index))
        });
        if *answer != Answer::Meta(Err(FsError::WouldBlock)) {
            if matches!(answer, Answer::Meta(Ok(_))) {
                cx.recall_ahead(ino, owner.0, lease_for(lock));
            }
            return self.notify(cx, ino);
        }
        let now = cx.env.now.mono;
        let earlier = earlier.filter(|it| now < it.until);
        let waiter = Waiter {
            owner,
            wanted: lock,
            until: now + WAITER_LIFE,
            is_notified: false,
            was_overtaken: earlier.is_some_and(|it| it.is_notified || it.was_overtaken),
        };
        self.add(now, ino, waiter);
        Ok(())
    }

    /// A session has ended, and its locks with it.
    pub(super) fn on_session_ended(&mut self, cx: &mut LeaseContext<'_>) -> Result<(), KvError> {
        let inos: Vec<Ino> = self.0.keys().copied().collect();
        inos.into_iter().try_for_each(|ino| self.notify(cx, ino))
    }

    fn add(&mut self, now: Instant, ino: Ino, waiter: Waiter) {
        if self.0.len() >= FILES_MAX {
            self.0
                .retain(|_, waiters| waiters.iter().any(|it| now < it.until));
        }
        if self.0.len() < FILES_MAX {
            let waiters = self.0.entry(ino).or_default();
            waiters.retain(|it| now < it.until);
            if waiters.len() < WAITERS_PER_FILE_MAX {
                waiters.push(waiter);
            }
        }
    }

    /// Notifies the first waiters that no lock in the region's state blocks any longer.
    fn notify(&mut self, cx: &mut LeaseContext<'_>, ino: Ino) -> Result<(), KvError> {
        let Some(mut waiters) = self.0.remove(&ino) else {
            return Ok(());
        };
        let (record, now) = (lock::get(cx.state, ino)?, cx.env.now.mono);
        waiters.retain(|it| now < it.until);
        let may_succeed = |it: &&mut Waiter| {
            !matches!(
                record.test(it.owner, it.wanted),
                Outcome::Replied(Ok(MetaReply::Lock(Some(_))))
            ) && !it.is_notified
        };
        let woken = waiters.iter_mut().filter(may_succeed).take(NOTICES_MAX);
        for (rank, waiter) in woken.enumerate() {
            waiter.is_notified = true;
            let session = waiter.owner.0;
            let is_favourite = rank == 0 && !waiter.was_overtaken;
            let grant = if is_favourite { LOCK_NOTICE_FIRST } else { 0 };
            let to = Delegation { session, grant };
            delegations::recall(cx.env, (ino, RecallKind::LockFreed), to);
            if is_favourite {
                cx.recall_ahead(ino, session, lease_for(waiter.wanted));
            }
        }
        if !waiters.is_empty() {
            self.0.insert(ino, waiters);
        }
        Ok(())
    }
}

/// The lease that the holder of a lock probably needs.
const fn lease_for(lock: LockRange) -> LeaseKind {
    match lock.kind {
        LockKind::Shared => LeaseKind::Shared,
        LockKind::Exclusive => LeaseKind::Exclusive,
    }
}
