//! One request, from submission until its response or timeout, and the messages sent for it.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::attr::SetAttr;
use polyfs_schema::deferred::DeferredOp;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal};
use polyfs_schema::lease::LeaseKind;
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::request::{DataOp, LogPosition, MetaOp, MetaQuery, RequestBody, SlotUse, Space};
use polyfs_schema::time::Instant;

use super::local_replicas::LocalRead;
use super::window::BULK_BYTES_MIN;
use crate::env::Env;
use crate::ids::{RequestId, TaskId};
use crate::locks::table::LockTable;
use crate::metadata::views::ViewKey;
use crate::port::{CallId, MessageId};
use crate::programs::state::Probe;
use crate::routing::Route;

/// The initial retry backoff, which doubles up to `PAUSE_MAX`.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(10);
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(200);
/// The longest backoff during the first `FAILOVER_PERIOD` without a leader, when an election is about to end.
pub(super) const FAILOVER_PAUSE: Duration = Duration::from_millis(80);
pub(super) const FAILOVER_PERIOD: Duration = Duration::from_secs(1);
/// A listing is not requested from the same node again within this time. Responses are large, so on a slow link each
/// duplicate would cause further timeouts.
const LISTING_RETRY: Duration = Duration::from_secs(2);

/// The recipient of a request's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// A call's state machine.
    Task(TaskId, Option<CallId>),
    /// A task that needs a directory's part in these cells.
    Part(TaskId, Places, Option<CallId>),
    /// The lease of a file.
    Acquire(Ino),
    /// The rest of a file's chunk map.
    Map(Ino),
    /// A page of a cloned file's bases.
    Bases(Ino),
    /// The job that changes a file's content.
    Job(Ino, Option<CallId>),
    /// A data write of one batch in that job's pipeline.
    Batch(Ino, u64),
    /// The prefetch with this number.
    Prefetch(u64),
    /// A part of a read.
    Read {
        id: u64,
        part: usize,
        ino: Ino,
        call: CallId,
    },
    /// The deferred layer. For a lookup, the number of its directory lease.
    Deferred(u64),
    /// The reclaim of a file's locks.
    Reclaim(Ino),
    /// The check after an absence.
    Check(Probe),
    /// The confirmation or the resend of changes that had early replies, up to this entry.
    Uncommitted(LogPosition),
    /// A report whose response is ignored.
    Detached,
}

impl Owner {
    /// The call whose deadline applies. Leases and write-back serve many calls, and have none.
    pub(crate) const fn call(self) -> Option<CallId> {
        match self {
            Self::Task(_, call) | Self::Part(_, _, call) | Self::Job(_, call) => call,
            Self::Read { call, .. } => Some(call),
            Self::Batch(..)
            | Self::Acquire(_)
            | Self::Map(_)
            | Self::Bases(_)
            | Self::Prefetch(_)
            | Self::Deferred(_)
            | Self::Reclaim(_)
            | Self::Check(_)
            | Self::Uncommitted(_)
            | Self::Detached => None,
        }
    }
}

/// A call whose operation is the follow-up of a write-back's request.
#[derive(Debug)]
pub(crate) enum Follower {
    SetAttr(CallId, SetAttr),
    /// With the operation to send if the batch does not apply it.
    Create(TaskId, CallId, Box<MetaOp>),
}

impl Follower {
    pub(super) const fn call(&self) -> CallId {
        let (Self::SetAttr(call, _) | Self::Create(_, call, _)) = self;
        *call
    }
}

#[derive(Debug)]
pub(super) struct Flight {
    pub(super) request: RequestId,
    pub(super) node: NodeId,
    pub(super) group: GroupId,
    pub(super) epoch: Epoch,
    pub(super) places: Places,
    pub(super) sent: Instant,
    pub(super) renewal: Renewal,
}

impl Flight {
    pub(super) fn route(&self, message: MessageId, payload: Bytes) -> Route {
        Route {
            node: self.node,
            group: self.group,
            message,
            epoch: self.epoch,
            sent: self.sent,
            places: self.places,
            payload,
        }
    }
}

#[derive(Debug)]
pub(super) struct PendingRequest {
    /// When the request was created.
    pub(super) submitted: Instant,
    pub(super) owner: Owner,
    pub(super) follower: Option<Follower>,
    /// Earlier copies carried the follow-up of a call that has since failed.
    pub(super) had_follower: bool,
    pub(super) space: Space,
    pub(super) place: Place,
    pub(super) body: RequestBody,
    pub(super) payload: Bytes,
    /// It is a mutation, and needs a slot.
    pub(super) slotted: bool,
    pub(super) slot: Option<SlotUse>,
    /// The views that a mutation invalidates.
    pub(super) aside: Vec<ViewKey>,
    /// How many early replies the mount had when the request was first ready to be sent.
    pub(super) follows: Option<u64>,
    pub(super) retry: RetryState,
}

impl PendingRequest {
    pub(super) const fn awaits_slot(&self) -> bool {
        self.slotted && self.slot.is_none()
    }

    /// While locks are being reclaimed, all other requests wait: a program may rely on any lock to make any of them safe.
    pub(super) fn awaits_reclaim(&self, locks: &LockTable) -> bool {
        locks.reclaim.is_some() && !matches!(self.owner, Owner::Reclaim(_) | Owner::Uncommitted(_))
    }

    /// After an absence, changes wait for the check: any of them may be a replaced program's (P22). Reads go on, since an
    /// unavailable region prolongs the check.
    pub(super) const fn awaits_check(&self, env: &Env) -> bool {
        env.awaits_takeover_check
            && !matches!(
                self.owner,
                Owner::Reclaim(_) | Owner::Check(_) | Owner::Uncommitted(_)
            )
            && may_lead_to_change(&self.body)
    }

    /// Whether it is a listing or prefetch that this node may be sending still. Other replicas are asked meanwhile, in case they lead.
    pub(super) fn may_be_coming(
        &self,
        flights: &SortedMap<MessageId, Flight>,
        node: NodeId,
        now: Instant,
    ) -> bool {
        let mut sent = self.retry.messages.iter().filter_map(|id| flights.get(id));
        (matches!(self.body, RequestBody::MetaQuery(MetaQuery::ReadDir { .. }))
            || matches!(self.owner, Owner::Prefetch(_)))
            && sent.any(|flight| flight.node == node && now < flight.sent + LISTING_RETRY)
    }

    /// Whether a follower may be able to respond. A snapshot mount's reads get their snapshot only when they are sent.
    pub(super) fn is_replica_read(&self, is_snapshot_mount: bool) -> bool {
        self.body.is_replica_read() || is_snapshot_mount && self.body.chunk_read().is_some()
    }

    /// The bytes that it moves, if it is subject to flow control.
    pub(super) fn bulk_bytes(&self) -> Option<usize> {
        let mut bytes = self.payload.len();
        if let Some(read) = self.body.chunk_read() {
            bytes = read.len as usize;
        }
        if let RequestBody::DataOp(DataOp::Copy { source, .. }) = self.body {
            bytes = source.len as usize;
        }
        if let RequestBody::DataOp(DataOp::Unshare { len, .. }) = self.body {
            bytes = len as usize;
        }
        (bytes >= BULK_BYTES_MIN).then_some(bytes)
    }
}

/// A request's retry state.
#[derive(Debug, Default)]
pub(super) struct RetryState {
    pub(super) deadline: Option<Instant>,
    pub(super) attempt: u32,
    pub(super) failed: Option<NodeId>,
    /// How often the supposed leader has failed it.
    pub(super) detours: usize,
    /// The node that last timed out.
    pub(super) unresponsive: Option<NodeId>,
    pub(super) counted: Option<GroupId>,
    pub(super) messages: Vec<MessageId>,
    pub(super) wake: Instant,
    /// Its latest message went to a follower.
    pub(super) local: Option<LocalRead>,
    /// When it was first refused for lack of space.
    pub(super) no_space_since: Option<Instant>,
    /// When a leader last asked for a retry.
    pub(super) busy: Option<Instant>,
    /// Flow control has not admitted it yet.
    pub(super) awaits_window: bool,
    /// It waits for news of this region's leader.
    pub(super) held: Option<GroupId>,
    /// The last progress marker of the lease holder that it waits for.
    pub(super) holder_marker: Bytes,
    /// When that changed, or flow control admitted the request after a completed one.
    pub(super) progress: Instant,
}

/// Whether it is an operation, or asks for the lease that writes need.
const fn may_lead_to_change(body: &RequestBody) -> bool {
    match body.plain() {
        RequestBody::MetaQuery(
            MetaQuery::Open { lease, .. }
            | MetaQuery::Lookup {
                lease: Some(lease), ..
            },
        ) => matches!(lease, LeaseKind::Exclusive),
        RequestBody::MetaQuery(_) | RequestBody::DataQuery(_) | RequestBody::LeaseDone(_) => false,
        RequestBody::MetaOp(_)
        | RequestBody::DataOp(_)
        | RequestBody::Txn(_)
        | RequestBody::InEra(..)
        | RequestBody::AtSnapshot(..) => true,
    }
}

/// Whether the response may carry a lease or views, which registers the session with the region.
pub(super) fn wants_lease(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::MetaQuery(
            MetaQuery::Open { .. }
                | MetaQuery::Lookup { .. }
                | MetaQuery::GetAttr { .. }
                | MetaQuery::PrefetchFiles { .. }
                | MetaQuery::PrefetchDir { .. }
                | MetaQuery::PrefetchEntries { .. }
                | MetaQuery::ReadDir { .. }
                | MetaQuery::Part { .. }
        ) | RequestBody::MetaOp(
            MetaOp::SetLock {
                delegate: Some(_),
                ..
            } | MetaOp::ReclaimLocks {
                delegate: Some(_),
                ..
            } | MetaOp::Deferred(DeferredOp::AcquireAhead { .. })
        )
    ) || matches!(body, RequestBody::MetaOp(op) if op.footprint().is_cached())
}

/// Whether it is a mutation that no fence guards. A program may rely on a lock, on any file, to make it safe.
pub(super) fn is_unfenced(body: &RequestBody) -> bool {
    matches!(body, RequestBody::MetaOp(op) if op.footprint().changes_namespace())
        || matches!(body, RequestBody::MetaOp(MetaOp::Batch(batch)) if batch.follow_up.is_some())
}

/// Whether the response may wait for another mount's lease.
pub(super) const fn is_patient(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::MetaQuery(MetaQuery::Open { patient: true, .. })
    )
}
