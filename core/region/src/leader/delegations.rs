//! The requests that wait until a client returns a lock delegation (P8) or a directory lease (P12).
//!
//! The holders are replicated, and are checked again after each applied entry. The waiters are not: after a failover their
//! clients retry, which also repeats the recall.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::command::CommandBody;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::LOCKS_AWAITED;
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseKind, LeaseSerial, MetaOp, Recall, RecallKind, Refusal};
use polyfs_schema::time::Instant;

use super::env::Env;
use super::pending::{Job, Operation, Parked};
use super::port::{Output, Token};
use crate::{dir_lease, lock, slot};

/// An inode's locks, or the lease on a directory.
type Delegated = (Ino, RecallKind);

#[derive(Debug)]
struct Recalled {
    holder: Delegation,
    /// Each request, with the time at which it began to wait.
    waiting: Vec<(Token, Instant)>,
}

#[derive(Debug, Default)]
pub(super) struct Delegations(SortedMap<Delegated, Recalled>);

impl Delegations {
    /// Recalls a delegation, and holds the request until it is returned.
    pub(super) fn wait(&mut self, env: &mut Env, key: Delegated, holder: Delegation, job: Job) {
        let token = env.start_job(job);
        let waiting = Vec::new();
        let recalled = self.0.entry(key).or_insert(Recalled { holder, waiting });
        recalled.holder = holder;
        recalled.waiting.push((token, env.now.mono));
        recall(env, key, holder);
    }

    pub(super) fn wait_for_locks(&mut self, env: &mut Env, ino: Ino, holder: Delegation, job: Job) {
        self.wait(env, (ino, RecallKind::Locks), holder, job);
    }

    /// The recalled delegations that their holder no longer has.
    pub(super) fn returned(&self, state: &dyn KvRead) -> Result<Vec<Delegated>, KvError> {
        let mut returned = Vec::new();
        for (&(ino, kind), recalled) in &self.0 {
            let holder = match kind == RecallKind::Directory {
                true => dir_lease::get(state, ino.bucket())?.map(|lease| lease.holder),
                false => lock::delegation(state, ino)?,
            };
            if holder != Some(recalled.holder) {
                returned.push((ino, kind));
            }
        }
        Ok(returned)
    }

    /// Takes the requests that wait for one of the [`returned`](Self::returned) delegations.
    pub(super) fn take(&mut self, env: &mut Env, key: Delegated) -> Vec<Parked> {
        let recalled = self.0.remove(&key).expect("the delegation is awaited");
        let tokens = recalled.waiting.into_iter().map(|(token, _)| token);
        let jobs = tokens.filter_map(|token| env.take_job(token));
        jobs.map(Parked::from_job).collect()
    }

    /// Makes requests retry that have waited too long, because the recall may have been lost. The delegations of a dead client
    /// end with its session.
    pub(super) fn expire(&mut self, env: &mut Env) {
        let now = env.now.mono;
        self.0.retain(|_, recalled| {
            let is_late = |(_, since): &mut (Token, Instant)| now.since(*since) >= LOCKS_AWAITED;
            for (token, _) in recalled.waiting.extract_if(.., is_late) {
                if let Some(job) = env.take_job(token) {
                    env.refuse(Parked::from_job(job).asker(), Refusal::Busy);
                }
            }
            !recalled.waiting.is_empty()
        });
    }

    pub(super) fn timeout(&self) -> Option<Instant> {
        let waiting = self.0.values().flat_map(|recalled| &recalled.waiting);
        waiting.map(|(_, since)| *since + LOCKS_AWAITED).min()
    }
}

/// The lock delegation that an operation would meet when applied. Checking first saves a log entry.
pub(super) fn conflicting(
    state: &dyn KvRead,
    operation: &Operation,
) -> Result<Option<(Ino, Delegation)>, KvError> {
    let CommandBody::Meta(MetaOp::SetLock { ino, .. }) = &operation.body else {
        return Ok(None);
    };
    let (ino, session) = (*ino, operation.header.session);
    let holder = lock::elsewhere(state, ino, session)?;
    // An operation that was applied under an earlier leader keeps its result (P6).
    let result = || slot::recorded(state, session, operation.header.slot);
    Ok(match holder {
        Some(holder) if result()?.is_none() => Some((ino, holder)),
        Some(_) | None => None,
    })
}

pub(super) fn recall(env: &mut Env, (ino, want): Delegated, holder: Delegation) {
    let recall = Recall {
        group: env.config.group,
        ino,
        serial: LeaseSerial {
            term: env.config.term,
            number: 0,
        },
        round: holder.grant,
        want,
        counted: LeaseKind::Shared,
    };
    let session = holder.session;
    if want != RecallKind::LockFreed {
        env.demand_all(&[session]);
    }
    env.emit(Output::Recall { session, recall });
}

#[cfg(test)]
mod tests;
