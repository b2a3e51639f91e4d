//! The requests that met an intent, and wait for the outcome of its transaction (P7).

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::request::Refusal;
use polyfs_schema::txn::TxnId;

use super::env::Env;
use super::pending::{Job, Parked};
use super::port::Token;

/// For each transaction, the tokens of its waiters in rising order.
#[derive(Debug, Default)]
pub(super) struct Blocked(SortedMap<TxnId, Vec<Token>>);

impl Blocked {
    /// Adds a waiter. Returns whether it is the first for this transaction.
    pub(super) fn push(&mut self, env: &mut Env, txn: TxnId, job: Job) -> bool {
        let waiters = self.0.entry(txn).or_default();
        waiters.push(env.start_job(job));
        waiters.len() == 1
    }

    pub(super) fn has_waiters(&self, txn: TxnId) -> bool {
        self.0.contains_key(&txn)
    }

    pub(super) fn take(&mut self, env: &mut Env, txn: TxnId) -> Vec<Parked> {
        let tokens = self.0.remove(&txn).unwrap_or_default();
        let jobs = tokens.into_iter().filter_map(|token| env.take_job(token));
        jobs.map(Parked::from_job).collect()
    }

    /// Takes the waiters that met the intent before the job `before` started.
    pub(super) fn take_before(&mut self, env: &mut Env, txn: TxnId, before: Token) -> Vec<Parked> {
        let waiters = self.0.entry(txn).or_default();
        let count = waiters.partition_point(|waiter| *waiter < before);
        let later = waiters.split_off(count);
        let taken = self.take(env, txn);
        if !later.is_empty() {
            self.0.insert(txn, later);
        }
        taken
    }

    /// The outcome cannot be determined now. The transaction may have committed, so not even a reader may use the old value,
    /// and all clients retry.
    pub(super) fn refuse(&mut self, env: &mut Env, txn: TxnId) {
        for request in self.take(env, txn) {
            env.refuse(request.asker(), Refusal::Busy);
        }
    }
}
