//! Requests to region leaders and their responses. Bulk data travels beside them, in the frame payload.

use alloc::boxed::Box;
use alloc::string::String;
use serde::{Deserialize, Serialize};

use super::data::{DataOp, DataQuery, DataReply};
use super::error::FsError;
use super::header::Header;
use super::ids::{Epoch, NodeId, ReplicaId};
use super::lease::{LeaseDone, Views};
use super::meta::{MetaOp, MetaQuery, MetaReply};
use super::place::Places;
use super::split::Split;
use super::txn::{TxnReply, TxnRequest};

/// A request to a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Meant for which region, from whom.
    pub header: Header,
    /// What is asked.
    pub body: RequestBody,
}

/// What is asked of a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestBody {
    /// Read something of a meta region.
    MetaQuery(MetaQuery),
    /// Change something in a meta region.
    MetaOp(MetaOp),
    /// Read something of a data region.
    DataQuery(DataQuery),
    /// Change something in a data region.
    DataOp(DataOp),
    /// Give a content lease back, or say that what a recall asked for has been done (P8).
    LeaseDone(LeaseDone),
    /// Part of a transaction across regions, between nodes (P7).
    Txn(TxnRequest),
}

impl RequestBody {
    /// Whether it gives back what others may wait for, its sender among them in the end: it waits for no other request.
    #[must_use]
    pub const fn gives_back(&self) -> bool {
        matches!(
            self,
            Self::LeaseDone(_) | Self::MetaOp(MetaOp::ReturnLocks { .. })
        )
    }
}

/// An answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// It was carried out, or failed as file operations fail. Remembered under the slot.
    Meta(Result<MetaReply, FsError>),
    /// It was carried out in a data region; bytes read are the answer's payload.
    Data(Result<DataReply, FsError>),
    /// A transaction message was taken.
    Txn(TxnReply),
    /// Nothing was done: do what the refusal says.
    Refused(Refusal),
    /// One of the others, with views that hold from now on: see [`Self::with_views`].
    Viewed(Box<Self>, Views),
}

/// Why a request was not carried out. None of these is an error: each says what the sender does next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// This replica does not lead; ask the one named, or any other.
    NotLeader {
        /// The leader, as far as known here.
        leader: Option<(NodeId, ReplicaId)>,
    },
    /// The region has another epoch and holds these places.
    Epoch {
        /// The epoch now.
        epoch: Epoch,
        /// What the region holds now.
        places: Places,
    },
    /// No such region here.
    NoRegion,
    /// The session is over or unknown: everything it had is gone.
    SessionEnded,
    /// The request was made too many renewals ago: renew, then send it again (P8).
    Renewal,
    /// A higher fence shut this holder out: its lease is gone.
    Fenced,
    /// The lease this needs is not held here (any more): acquire it again.
    NoLease,
    /// A lower sequence than the slot has seen: a duplicate from the past, to be dropped.
    OldSequence,
    /// What the client last saw has changed: look again, then use a new sequence.
    Changed,
    /// A transaction is in the way and undecided: try again after a pause, under the same sequence.
    Busy,
    /// Below the disk's reserve only what frees space is taken (P10).
    ReserveOnly,
    /// The replica can't answer for the moment (starting, stopping, too many requests): try again after a pause.
    Unavailable(String),
    /// [`Self::Epoch`], to a mount that is just this split behind: it tells where the other places went.
    Split(Box<Split>),
}
