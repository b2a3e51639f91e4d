//! Applies a [`WriteGate`] to the requests of a region's leader.
//!
//! A request waits here before every check, so the leader judges it as if it had arrived later.

use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_raft::log_driver::SharedLog;
use polyfs_region::leader::port::Asker;
use polyfs_replication::write_gate::{Write, WriteGate};
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::EXTENT_PAYLOAD_BYTES_MIN;
use polyfs_schema::request::{Answer, DataOp, Refusal, RequestBody};
use polyfs_schema::time::Instant;

use super::{PENDING_REQUESTS_MAX, PendingRequest, refuse_request};

/// `None` for a request that never waits.
pub(super) fn write_of(pending: &PendingRequest) -> Option<Write> {
    let (chunk, bytes) = match pending.request.body.plain() {
        RequestBody::DataOp(DataOp::Write { chunk, .. } | DataOp::Append { chunk, .. }) => {
            (chunk, pending.payload.len() as u64)
        }
        RequestBody::DataOp(DataOp::Copy { chunk, source, .. }) => (chunk, u64::from(source.len)),
        _ => return None,
    };
    (bytes >= EXTENT_PAYLOAD_BYTES_MIN as u64).then(|| Write::new(chunk.volume(), chunk.ino, bytes))
}

/// The bulk writes of one group.
pub(super) struct BulkWrites<R: Runtime> {
    runtime: R,
    group: GroupId,
    links: Links<R>,
    log: SharedLog<R>,
    gate: WriteGate<Box<PendingRequest>>,
}

impl<R: Runtime> BulkWrites<R> {
    pub(super) fn new(runtime: R, group: GroupId, links: Links<R>, log: SharedLog<R>) -> Self {
        Self {
            runtime,
            group,
            links,
            log,
            gate: WriteGate::default(),
        }
    }

    /// Returns the request unless it has to wait.
    pub(super) fn offer(&mut self, pending: PendingRequest) -> Option<PendingRequest> {
        let Some(write) = write_of(&pending) else {
            return Some(pending);
        };
        if self.gate.waiting() >= PENDING_REQUESTS_MAX {
            refuse_request(pending.answer, Refusal::Busy);
            return None;
        }
        self.observe();
        self.gate.offer(write, Box::new(pending)).map(|it| *it)
    }

    /// The next request whose turn has come.
    pub(super) fn pop(&mut self) -> Option<PendingRequest> {
        let now = self.gate.poll_timeout().map(|_| self.observe())?;
        self.gate.pop(now).map(|it| *it)
    }

    /// When to call [`Self::pop`].
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.gate.poll_timeout()
    }

    pub(super) fn started(&mut self, asker: Asker, write: Write) {
        self.gate.started(self.runtime.now().mono, asker.0, write);
    }

    pub(super) fn finished(&mut self, now: Instant, asker: Asker, reply: &Reply) {
        let is_committed = matches!(reply, Reply::Answer(Answer::Data(Ok(_))));
        self.gate.finished(now, asker.0, is_committed);
    }

    /// The leadership has ended.
    pub(super) fn refuse_all(&mut self, refusal: &Refusal) {
        for pending in std::mem::take(&mut self.gate).into_waiting() {
            refuse_request(pending.answer, refusal.clone());
        }
    }

    /// Updates the gate's measurements, and returns the time.
    fn observe(&mut self) -> Instant {
        let now = self.runtime.now().mono;
        let is_narrow = self.links.uplink().has_commits(now) || self.log.holds_scattered_payloads();
        let round_trip = self.links.round_trip_in(self.group);
        self.gate
            .observe(is_narrow, round_trip, self.log.write_time());
        now
    }
}
