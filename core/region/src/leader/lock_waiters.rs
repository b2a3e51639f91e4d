//! Notifies clients when a lock that they were refused may be free.
//!
//! Notices are hints. They are neither replicated nor repeated, because a blocked client also polls.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::command::CommandBody;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, MetaOp, MetaReply, RecallKind};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::LockRange;

use super::delegations;
use super::env::Env;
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
                .any(|it| it.owner.0 != session && now < it.until)
        {
            *delegate = None;
        }
    }

    /// Follows up an applied operation.
    pub(super) fn on_applied(
        &mut self,
        env: &mut Env,
        state: &dyn KvRead,
        operation: &Operation,
        answer: &Answer,
    ) -> Result<(), KvError> {
        if let CommandBody::Meta(MetaOp::Unlock { ino, .. }) = operation.body {
            return self.notify(env, state, ino);
        }
        let CommandBody::Meta(MetaOp::SetLock {
            ino, owner, lock, ..
        }) = operation.body
        else {
            return Ok(());
        };
        let owner = (operation.header.session, owner);
        if let Some(waiters) = self.0.get_mut(&ino) {
            waiters.retain(|it| it.owner != owner);
        }
        if *answer != Answer::Meta(Err(FsError::WouldBlock)) {
            return self.notify(env, state, ino);
        }
        if env.level >= Level::LOCK_NOTICES {
            self.add(env.now.mono, ino, owner, lock);
        }
        Ok(())
    }

    /// A session has ended, and its locks with it.
    pub(super) fn on_session_ended(
        &mut self,
        env: &mut Env,
        state: &dyn KvRead,
    ) -> Result<(), KvError> {
        let inos: Vec<Ino> = self.0.keys().copied().collect();
        inos.into_iter()
            .try_for_each(|ino| self.notify(env, state, ino))
    }

    fn add(&mut self, now: Instant, ino: Ino, owner: Owner, wanted: LockRange) {
        if self.0.len() >= FILES_MAX {
            self.0
                .retain(|_, waiters| waiters.iter().any(|it| now < it.until));
        }
        if self.0.len() < FILES_MAX {
            let waiters = self.0.entry(ino).or_default();
            waiters.retain(|it| now < it.until);
            if waiters.len() < WAITERS_PER_FILE_MAX {
                let until = now + WAITER_LIFE;
                waiters.push(Waiter {
                    owner,
                    wanted,
                    until,
                });
            }
        }
    }

    /// Notifies and forgets the first waiters that no lock in the region's state blocks any longer.
    fn notify(&mut self, env: &mut Env, state: &dyn KvRead, ino: Ino) -> Result<(), KvError> {
        let Some(mut waiters) = self.0.remove(&ino) else {
            return Ok(());
        };
        let (record, now) = (lock::get(state, ino)?, env.now.mono);
        waiters.retain(|it| now < it.until);
        let may_succeed = |it: &mut Waiter| {
            !matches!(
                record.test(it.owner, it.wanted),
                Outcome::Replied(Ok(MetaReply::Lock(Some(_))))
            ) && !planted!("lock_waiter_not_notified")
        };
        for waiter in waiters.extract_if(.., may_succeed).take(NOTICES_MAX) {
            let to = Delegation {
                session: waiter.owner.0,
                grant: 0,
            };
            delegations::recall(env, (ino, RecallKind::LockFreed), to);
        }
        if !waiters.is_empty() {
            self.0.insert(ino, waiters);
        }
        Ok(())
    }
}
