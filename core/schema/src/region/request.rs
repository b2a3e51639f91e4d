//! Requests to region leaders and their responses. Bulk data travels beside them, in the frame payload.

use alloc::boxed::Box;
use alloc::string::String;

use serde::{Deserialize, Deserializer, Serialize};

pub use crate::data::*;
use crate::deferred::DeferredOp;
use crate::error::FsError;
pub use crate::header::*;
use crate::ids::{Epoch, NodeId, ReplicaId};
pub use crate::lease::*;
pub use crate::meta::*;
pub use crate::op_batch::*;
use crate::place::Places;
use crate::snapshot::VolumeEra;
use crate::split::Split;
use crate::txn::{TxnReply, TxnRequest};

/// A request to a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Routing, session and deduplication fields.
    pub header: Header,
    /// The query or operation.
    pub body: RequestBody,
}

/// The query or operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestBody {
    /// Reads from a metadata region.
    MetaQuery(MetaQuery),
    /// Changes a metadata region.
    MetaOp(MetaOp),
    /// Reads from a data region.
    DataQuery(DataQuery),
    /// Changes a data region.
    DataOp(DataOp),
    /// Releases a lease or acknowledges a recall (P8).
    LeaseDone(LeaseDone),
    /// Part of a transaction across regions, between nodes (P7).
    Txn(TxnRequest),
    /// An operation that must take effect in this era or a later one. Level 6.
    InEra(
        VolumeEra,
        #[serde(deserialize_with = "plain_body")] Box<Self>,
    ),
    /// A query at a snapshot. Level 6.
    AtSnapshot(
        VolumeEra,
        #[serde(deserialize_with = "plain_body")] Box<Self>,
    ),
}

impl From<DataQuery> for RequestBody {
    fn from(query: DataQuery) -> Self {
        let DataQuery::ReadBorrowed { snapshot, .. } = query else {
            return Self::DataQuery(query);
        };
        Self::AtSnapshot(snapshot, Box::new(Self::DataQuery(query)))
    }
}

impl RequestBody {
    /// The query or operation without its era.
    #[must_use]
    pub const fn plain(&self) -> &Self {
        let (Self::InEra(_, body) | Self::AtSnapshot(_, body)) = self else {
            return self;
        };
        body
    }

    /// The era that the sender of a change is in, unless that is the first.
    #[must_use]
    pub const fn stamp(&self) -> Option<VolumeEra> {
        let (Self::InEra(era, _) | Self::Txn(TxnRequest::PrepareInEra { era, .. })) = self else {
            return None;
        };
        Some(*era)
    }

    /// The snapshot that the request reads.
    #[must_use]
    pub const fn snapshot(&self) -> Option<VolumeEra> {
        let Self::AtSnapshot(id, _) = self else {
            return None;
        };
        Some(*id)
    }

    /// Whether the request releases a resource. Such a request must not queue behind others, which could deadlock.
    #[must_use]
    pub const fn gives_back(&self) -> bool {
        matches!(
            self.plain(),
            Self::LeaseDone(_)
                | Self::MetaQuery(MetaQuery::Committed { .. })
                | Self::MetaOp(
                    MetaOp::ReturnLocks { .. }
                        | MetaOp::Deferred(DeferredOp::Apply { .. } | DeferredOp::Release { .. })
                )
        )
    }

    /// The range that the request reads, if it reads file data.
    #[must_use]
    pub const fn chunk_read(&self) -> Option<ChunkRead> {
        let Self::DataQuery(query) = self.plain() else {
            return None;
        };
        query.chunk_read()
    }

    /// Whether a follower may be able to respond.
    #[must_use]
    pub const fn is_replica_read(&self) -> bool {
        self.read_position().is_some() || self.snapshot().is_some() && self.chunk_read().is_some()
    }

    /// The log position from which any replica may respond, if the request has one.
    #[must_use]
    pub const fn read_position(&self) -> Option<LogPosition> {
        let Self::DataQuery(DataQuery::ReadAt { position, .. }) = self else {
            return None;
        };
        *position
    }
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The result from a metadata region. An operation's result is cached in its slot.
    Meta(Result<MetaReply, FsError>),
    /// The result from a data region. Data that was read is in the payload.
    Data(Result<DataReply, FsError>),
    /// The response to a transaction request.
    Txn(TxnReply),
    /// The request had no effect.
    Refused(Refusal),
    /// Another response, with views that the client may cache. See [`Self::with_views`].
    Viewed(
        #[serde(deserialize_with = "without_views")] Box<Self>,
        Views,
    ),
}

/// The reason that a request was not executed, which determines the sender's next step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// This replica is not the leader: retry at the named one, or any other.
    NotLeader {
        /// The leader, as far as known here.
        leader: Option<(NodeId, ReplicaId)>,
    },
    /// The region has another epoch and holds these places.
    Epoch {
        /// The current epoch.
        epoch: Epoch,
        /// The current range.
        places: Places,
    },
    /// No such region here.
    NoRegion,
    /// The session has ended or is unknown; its leases and locks are lost.
    SessionEnded,
    /// The request was made too many renewals ago: renew, then send it again (P8).
    Renewal,
    /// The holder has been fenced and has lost its lease.
    Fenced,
    /// The lease this needs is not held here (any more): acquire it again.
    NoLease,
    /// A delayed duplicate: the slot has seen a higher sequence number.
    OldSequence,
    /// The client's lookup is stale: repeat it, then retry with a new sequence number.
    Changed,
    /// A transient conflict, such as an undecided transaction: retry after a backoff, with the same sequence number.
    Busy,
    /// The disk is down to its reserve, and accepts only operations that free space (P10).
    ReserveOnly,
    /// The replica is starting, stopping or overloaded: retry after a backoff.
    Unavailable(String),
    /// Like [`Self::Epoch`], for a client that is exactly one split behind and can update its map from this.
    Split(Box<Split>),
}

/// The variants of [`Answer`] that can have views attached, with the same numbers.
#[derive(Deserialize)]
enum PlainAnswer {
    Meta(Result<MetaReply, FsError>),
    Data(Result<DataReply, FsError>),
    Txn(TxnReply),
    Refused(Refusal),
}

/// Rejects nested views, with which a malformed frame could overflow the decoder's stack.
fn without_views<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Answer>, D::Error> {
    Ok(Box::new(match PlainAnswer::deserialize(deserializer)? {
        PlainAnswer::Meta(result) => Answer::Meta(result),
        PlainAnswer::Data(result) => Answer::Data(result),
        PlainAnswer::Txn(reply) => Answer::Txn(reply),
        PlainAnswer::Refused(refusal) => Answer::Refused(refusal),
    }))
}

/// The variants of [`RequestBody`] that can carry an era, with the same numbers.
#[derive(Deserialize)]
enum PlainBody {
    MetaQuery(MetaQuery),
    MetaOp(MetaOp),
    DataQuery(DataQuery),
    DataOp(DataOp),
}

/// Rejects nested eras, for the same reason.
fn plain_body<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<RequestBody>, D::Error> {
    Ok(Box::new(match PlainBody::deserialize(deserializer)? {
        PlainBody::MetaQuery(query) => RequestBody::MetaQuery(query),
        PlainBody::MetaOp(op) => RequestBody::MetaOp(op),
        PlainBody::DataQuery(query) => RequestBody::DataQuery(query),
        PlainBody::DataOp(op) => RequestBody::DataOp(op),
    }))
}
