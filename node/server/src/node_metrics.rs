//! A node's measurements, and the reports that it keeps for mounts. Nothing here starts a task or sends a message.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use polyfs_access::metrics::{Clock, Reports};
use polyfs_net::conn::{Answerer, Conn};
use polyfs_net::wire::{Call, Refused, Reply};
use polyfs_schema::metrics::Histogram;
use polyfs_schema::request::{Answer, RequestBody};
use polyfs_schema::time::Instant;

/// The kinds of requests to regions.
pub const REQUESTS: [&str; 6] = [
    "metadata_read",
    "metadata_write",
    "data_read",
    "data_write",
    "transaction",
    "lease",
];

/// A node's counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// The latencies of served requests, by index in [`REQUESTS`].
    pub requests: [Histogram; REQUESTS.len()],
    /// Requests that were refused or redirected.
    pub refused: u64,
    /// File data in responses.
    pub read_bytes: u64,
    /// File data in served requests.
    pub written_bytes: u64,
    /// Terms in which a replica of this node became leader.
    pub elections: u64,
}

/// The measurements of one node.
#[derive(Default)]
pub struct NodeMetrics {
    clock: OnceLock<Clock>,
    counters: Mutex<Counters>,
    reports: Mutex<Reports>,
}

impl NodeMetrics {
    /// Measures requests from now on.
    pub fn measure_requests(&self, clock: Clock) {
        self.clock.get_or_init(|| clock);
    }

    /// The current counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        *self.counters.lock()
    }

    /// The reports of mounts.
    pub fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock()
    }

    /// Serves [`Call::ReportMount`] and [`Call::MountReports`].
    pub(crate) fn respond(&self, now: Instant, from: &Arc<Conn>, call: Call) -> Reply {
        let mut reports = self.reports();
        let Call::ReportMount(report) = call else {
            return Reply::MountReports(reports.collect(now));
        };
        match reports.insert(now, Some(from), *report) {
            true => Reply::Reported,
            false => Reply::Refused(Refused::Overloaded),
        }
    }

    pub(crate) fn count_election(&self) {
        self.counters.lock().elections += 1;
    }

    /// Makes `answer` record its request.
    pub(crate) fn timed(
        self: &Arc<Self>,
        body: &RequestBody,
        payload: &Bytes,
        answer: Answerer,
    ) -> Answerer {
        let Some(&clock) = self.clock.get() else {
            return answer;
        };
        let kind = match body.plain() {
            RequestBody::MetaQuery(_) => 0,
            RequestBody::MetaOp(_) => 1,
            RequestBody::DataQuery(_) => 2,
            RequestBody::DataOp(_) => 3,
            RequestBody::Txn(_) => 4,
            RequestBody::LeaseDone(_) | RequestBody::InEra(..) | RequestBody::AtSnapshot(..) => 5,
        };
        let (metrics, started, written) = (Arc::clone(self), clock(), payload.len());
        Box::new(move |reply, payload| {
            let mut counters = metrics.counters.lock();
            if matches!(reply, Reply::Refused(_) | Reply::Answer(Answer::Refused(_))) {
                counters.refused += 1;
            } else {
                counters.requests[kind].observe(clock().since(started));
                // The payloads of metadata requests are no file data.
                if kind > 1 {
                    counters.read_bytes += payload.len() as u64;
                    counters.written_bytes += written as u64;
                }
            }
            drop(counters);
            answer(reply, payload);
        })
    }
}
