//! Tells the mounts that wait for a recall whether the lease holder is making progress.
//!
//! A holder behind a slow link may flush for longer than a waiter's timeout. It reports its progress as flush round
//! [`PROGRESS_ROUND`](polyfs_schema::limits::PROGRESS_ROUND). The leader refuses a waiter's retries as `Busy`, with a marker in the
//! payload that changes with each report.

use bytes::Bytes;
use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, Refusal};
use polyfs_schema::time::Instant;

use super::Leader;
use super::pending::Query;
use super::port::{Asker, Output};

impl Leader {
    /// Refuses one copy of a query while another keeps its place in the queue for `ino`.
    pub(super) fn refuse_duplicate(&mut self, ino: Ino, asker: Asker) {
        let payload = match self.leases.table.progress_reports(ino) {
            0 => Bytes::new(),
            reports => Bytes::copy_from_slice(&reports.to_be_bytes()),
        };
        let answer = Answer::Refused(Refusal::Busy);
        self.outputs.push_back(Output::Answer {
            asker,
            answer,
            payload,
        });
    }

    /// Whether the query repeats one that is waiting for a slow flush of `ino`.
    pub(super) fn repeats_slow_flush(&self, now: Instant, ino: Ino, query: &Query) -> bool {
        let is_original = |(of, other): &(Ino, Query)| {
            *of == ino
                && other
                    .flush_since
                    .is_some_and(|at| now.since(at) >= CLIENT_RETRY)
                && other.request.header.session == query.request.header.session
                && other.request.body == query.request.body
        };
        self.leases.table.progress_reports(ino) > 0 && self.leases.waiting.values().any(is_original)
    }
}
