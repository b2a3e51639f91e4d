//! The queries that wait for a lease, a flush or the end of the grace period, and the recalls sent for them.
//!
//! A holder behind a slow link may flush for longer than a waiter's timeout. It reports its progress as flush round
//! [`PROGRESS_ROUND`](polyfs_schema::limits::PROGRESS_ROUND). The leader refuses a waiter's retries as `Busy`, with a marker in the
//! payload that changes with each report.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, LeaseKind, Recall, Refusal};
use polyfs_schema::time::Instant;

use crate::leader::env::Env;
use crate::leader::pending::Query;
use crate::leader::port::Output;
use polyfs_leases::{LeaseRecall, LeaseTable, Ticket};

#[derive(Debug, Default)]
pub(crate) struct Waiters {
    queries: SortedMap<Ticket, (Ino, Query)>,
    /// Those that wait for the leases of earlier leaders.
    awaiting_grace: SortedSet<Ticket>,
    last_ticket: Ticket,
    /// Recalls of leases that are being granted. They must not overtake the responses that carry those grants.
    deferred_recalls: Vec<LeaseRecall>,
}

impl Waiters {
    fn insert(&mut self, ino: Ino, query: Query) -> Ticket {
        self.last_ticket += 1;
        self.queries.insert(self.last_ticket, (ino, query));
        self.last_ticket
    }

    /// Queues the query for a lease, and recalls the conflicting ones. A retry takes the position of its original.
    pub(super) fn await_lease(
        &mut self,
        env: &mut Env,
        table: &mut LeaseTable,
        ino: Ino,
        kind: LeaseKind,
        query: Query,
    ) {
        let session = query.session();
        let ticket = self.insert(ino, query);
        let (recalls, original) = table.wait(ino, session, kind, ticket);
        send_recalls(env, recalls);
        if let Some(original) = original {
            self.refuse_duplicate(env, table, ino, original);
        }
    }

    /// Makes the query wait until the inode's exclusive holder has committed its changes.
    pub(crate) fn await_flush(
        &mut self,
        env: &mut Env,
        table: &mut LeaseTable,
        ino: Ino,
        mut query: Query,
    ) {
        let is_retry =
            table.progress_reports(ino) > 0 && self.has_slow_original(env.now.mono, ino, &query);
        query.flush_since = Some(env.now.mono);
        let ticket = self.insert(ino, query);
        // A retry still repeats the recall, which may have been lost.
        let recall = table.wait_flush(ino, ticket);
        if is_retry {
            self.refuse_duplicate(env, table, ino, ticket);
        }
        send_recalls(env, recall.into_iter().collect());
    }

    /// Whether the query repeats one that has long been waiting for a flush of `ino`.
    fn has_slow_original(&self, now: Instant, ino: Ino, query: &Query) -> bool {
        self.queries.values().any(|(of, other)| {
            *of == ino
                && other
                    .flush_since
                    .is_some_and(|at| now.since(at) >= CLIENT_RETRY)
                && other.session() == query.session()
                && other.request.body == query.request.body
        })
    }

    /// Refuses one duplicate of a query while another keeps its position in the queue for `ino`.
    fn refuse_duplicate(&mut self, env: &mut Env, table: &LeaseTable, ino: Ino, ticket: Ticket) {
        let Some((_, query)) = self.queries.remove(&ticket) else {
            return;
        };
        let payload = match table.progress_reports(ino) {
            0 => Bytes::new(),
            reports => Bytes::copy_from_slice(&reports.to_be_bytes()),
        };
        env.respond_with_payload(query.asker, Answer::Refused(Refusal::Busy), payload);
    }

    /// Makes the query wait until no other session can use an earlier leader's lease.
    pub(crate) fn await_grace(&mut self, ino: Ino, query: Query) {
        let ticket = self.insert(ino, query);
        self.awaiting_grace.insert(ticket);
    }

    pub(super) fn any_awaiting_grace(&self) -> bool {
        !self.awaiting_grace.is_empty()
    }

    pub(super) fn resume_after_grace(&mut self, env: &mut Env) {
        for ticket in core::mem::take(&mut self.awaiting_grace) {
            self.resume(env, ticket);
        }
    }

    /// Runs a waiting query again, after a new read index.
    pub(super) fn resume(&mut self, env: &mut Env, ticket: Ticket) {
        if let Some((_, query)) = self.queries.remove(&ticket) {
            env.schedule_query(query);
        }
    }

    /// Refuses the queries with which an ended session waits for a lease on `ino`.
    pub(super) fn cancel(
        &mut self,
        env: &mut Env,
        table: &mut LeaseTable,
        ino: Ino,
        session: SessionId,
    ) {
        for ticket in table.cancel_waits(ino, session) {
            if let Some((_, query)) = self.queries.remove(&ticket) {
                env.refuse(query.asker, Refusal::SessionEnded);
            }
        }
    }

    pub(super) fn defer_recalls(&mut self, recalls: Vec<LeaseRecall>) {
        self.deferred_recalls.extend(recalls);
    }

    /// Called at the end of each input, when the responses with its grants have been queued.
    pub(crate) fn send_deferred_recalls(&mut self, env: &mut Env) {
        send_recalls(env, core::mem::take(&mut self.deferred_recalls));
    }
}

pub(super) fn send_recalls(env: &mut Env, recalls: Vec<LeaseRecall>) {
    let group = env.config.group;
    for LeaseRecall {
        session,
        ino,
        serial,
        round,
        want,
        counted,
    } in recalls
    {
        let recall = Recall {
            group,
            ino,
            serial,
            round,
            want,
            counted,
        };
        env.emit(Output::Recall { session, recall });
    }
}
