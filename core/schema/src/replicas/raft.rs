//! Messages between the replicas of a Raft group.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::catch_up::{CatchUpRequest, CatchUpResponse};
use crate::ids::{GroupId, NodeId, ReplicaId};
use crate::old_pages::PageMask;
use crate::place::Places;
use crate::request::Space;

/// A value that can be part of a message.
pub trait Field: Clone + fmt::Debug + Eq + Serialize + DeserializeOwned {}

impl<T: Clone + fmt::Debug + Eq + Serialize + DeserializeOwned> Field for T {}

/// The types that come from the Raft library or are built on it. The node supplies them, because core is `no_std`.
pub trait RaftTypes {
    /// The term and index of a log entry.
    type LogId: Field + Copy;
    /// A term, the candidate voted for, and whether a quorum granted the vote.
    type Vote: Field + Copy;
    /// The last log entry and the membership of a snapshot.
    type SnapshotMeta: Field;
    /// A replica's term history, for fork detection.
    type Announcement: Field;
    /// A replica's identity, applied position and membership.
    type ReplicaRecord: Field;
}

/// The sender and receiver of a Raft message. Any replica other than `to` refuses it (P1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ends {
    /// The Raft group.
    pub group: GroupId,
    /// The sender.
    pub from: ReplicaId,
    /// The receiver.
    pub to: ReplicaId,
}

/// The reason that a node cannot serve a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum Refused {
    /// The addressed replica is not on this node (P1).
    #[error("no such replica here")]
    NoReplica,
    /// The sending node does not host the replica that it names.
    #[error("the sender does not hold that replica")]
    NotYours,
    /// The process has just started: it grants no vote for one leader lease (P2).
    #[error("just started: no votes yet")]
    JustStarted,
    /// The replica or node is stopping, or has failed.
    #[error("stopping")]
    Stopping,
    /// A queue is full.
    #[error("overloaded")]
    Overloaded,
    /// The group is quiescent and its leader is alive.
    #[error("the group has a leader")]
    Led,
    /// The request has a critical extension that the receiver does not know. Level 4.
    #[error("the node does not support a required request extension: upgrade it")]
    UnknownExtension,
    /// The payloads of a forwarded append cannot be fetched. Level 7.
    #[error("the forwarded payload is unavailable")]
    PayloadUnavailable,
}

/// A request between replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum RaftCall<R: RaftTypes> {
    /// RequestVote.
    Vote(VoteAsk<R>),
    /// PreVote, which changes no state.
    PreVote(VoteAsk<R>),
    /// AppendEntries outside a stream, used for heartbeats.
    Append(AppendHead<R>),
    /// Transfers leadership.
    Transfer {
        /// The current leader's vote.
        from: R::Vote,
        /// The transfer target.
        to: u64,
        /// The log entry that the target must have first.
        last: Option<R::LogId>,
    },
    /// Starts or resumes a snapshot transfer.
    SnapshotBegin {
        /// The current leader's vote.
        from_leader: R::Vote,
        /// Identifies the snapshot.
        meta: R::SnapshotMeta,
    },
    /// The next records and chunks of a snapshot. Chunk data is in the payload.
    SnapshotPiece(SnapshotPiece<R>),
    /// Installs the snapshot after all pieces were sent.
    SnapshotEnd {
        /// The current leader's vote.
        from_leader: R::Vote,
        /// Identifies the snapshot.
        meta: R::SnapshotMeta,
        /// The number of pieces, so that a delayed message cannot install a later, incomplete transfer. For a
        /// difference, the ID of its pass.
        pieces: u64,
    },
    /// Begins a pass of catch-up by difference, which `SnapshotEnd` ends. Level 9.
    CatchUpBegin {
        /// The current leader's vote.
        from_leader: R::Vote,
        /// Identifies the leader's state.
        meta: R::SnapshotMeta,
        /// A random ID.
        pass: u64,
        /// The region's range in that state.
        region: (Space, Places),
    },
    /// A request within a pass. Level 9.
    CatchUp {
        /// The ID of the pass.
        pass: u64,
        /// The request. The pages of a patch are in the payload.
        request: CatchUpRequest,
    },
    /// Reads pages that are damaged at the sender. Level 9.
    ReadPages {
        /// The chunk's key.
        key: Bytes,
        /// At most 16 pages.
        pages: PageMask,
    },
    /// Asks whether the receiver has this entry of the sender's term, durable or not. It waits briefly for it. Level 11.
    Receipt(R::LogId),
}

impl<R: RaftTypes> RaftCall<R> {
    /// Whether it carries a part of a snapshot, and so yields to other traffic.
    pub const fn is_bulk(&self) -> bool {
        matches!(
            self,
            Self::SnapshotPiece(_)
                | Self::CatchUp {
                    request: CatchUpRequest::Stage(_),
                    ..
                }
        )
    }

    /// The leadership that a response to this request confirms.
    pub fn confirms(&self) -> Option<R::Vote> {
        match self {
            Self::Append(head) => Some(head.vote),
            Self::SnapshotEnd { from_leader, .. } => Some(*from_leader),
            Self::Vote(_)
            | Self::PreVote(_)
            | Self::Transfer { .. }
            | Self::SnapshotBegin { .. }
            | Self::SnapshotPiece(_)
            | Self::CatchUpBegin { .. }
            | Self::CatchUp { .. }
            | Self::ReadPages { .. }
            | Self::Receipt(_) => None,
        }
    }
}

/// A vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct VoteAsk<R: RaftTypes> {
    /// The candidate and its term.
    pub vote: R::Vote,
    /// The candidate's last entry.
    pub last: Option<R::LogId>,
    /// Whether the election is part of a leadership transfer.
    pub transfer: bool,
}

/// AppendEntries without the entries' payloads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct AppendHead<R: RaftTypes> {
    /// The leader's vote.
    pub vote: R::Vote,
    /// The entry before the first one sent.
    pub prev: Option<R::LogId>,
    /// The leader's last committed entry.
    pub commit: Option<R::LogId>,
    /// The last entry that this follower acknowledged to this leader. A follower that lacks it has lost data (P10).
    pub acknowledged: Option<R::LogId>,
    /// The entries.
    pub entries: Vec<EntryHead>,
}

/// An entry without its payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryHead {
    /// Its term.
    pub term: u64,
    /// Its index.
    pub index: u64,
    /// The encoded command.
    pub head: Bytes,
    /// The length of this entry's part of the frame payload.
    pub payload_bytes: u32,
}

/// The peer from which a follower fetches an append's payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PayloadSource {
    /// A follower that has acknowledged the entries.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// The CRC-32C of the leader's concatenated payloads.
    pub checksum: u32,
    /// The follower gives up on a source that delivers fewer bytes per second.
    pub required_rate: u64,
}

/// A piece of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct SnapshotPiece<R: RaftTypes> {
    /// The snapshot's last entry.
    pub last: Option<R::LogId>,
    /// The number of the piece, from 0.
    pub number: u64,
    /// Keys and values.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// The key, offset and payload length of each chunk range.
    pub chunks: Vec<(Bytes, u64, u32)>,
}

impl<R: RaftTypes> SnapshotPiece<R> {
    /// The size in bytes, including the payload.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let pairs = self
            .pairs
            .iter()
            .map(|(key, value)| key.len() + value.len());
        let chunks = self
            .chunks
            .iter()
            .map(|(key, _, bytes)| key.len() + *bytes as usize);
        pairs.chain(chunks).sum()
    }
}

/// The response to a Raft request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum RaftReply<R: RaftTypes> {
    /// The result of a vote or pre-vote.
    Vote {
        /// The voter's vote now.
        vote: R::Vote,
        /// Whether it is granted.
        granted: bool,
        /// The voter's last entry.
        last: Option<R::LogId>,
        /// The voter may have lost acknowledged entries, so its vote counts only in a unanimous election (P10).
        in_doubt: bool,
        /// The time since the voter's last contact with any leader (P8).
        silence: Duration,
    },
    /// The result of a heartbeat.
    Append(Result<Option<R::LogId>, AppendStop<R>>),
    /// The result of a leadership transfer.
    Transfer(Result<(), TransferRefusal<R>>),
    /// The number of snapshot pieces received; `u64::MAX` if the replica has already applied that far.
    SnapshotAt(u64),
    /// The snapshot is installed. Carries the replica's vote.
    SnapshotDone(R::Vote),
    /// The response within a pass of catch-up by difference. Level 9.
    CatchUp(CatchUpResponse),
    /// The response to `ReadPages`. Level 9.
    Pages {
        /// The applied index at which they were read.
        applied: u64,
        /// The pages, concatenated.
        content: Bytes,
    },
    /// The replica has the entry, and nothing keeps it from writing it. Level 11.
    Receipt,
}

/// Why an append stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum AppendStop<R: RaftTypes> {
    /// The follower's log does not have this entry.
    Conflict(R::LogId),
    /// The follower has a higher vote.
    HigherVote(R::Vote),
    /// The replica is missing or has failed.
    Refused(Refused),
}

/// The reason for refusing a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as openraft's TransferLeaderError")]
#[serde(bound = "")]
pub enum TransferRefusal<R: RaftTypes> {
    VoteChanged {
        expected: R::Vote,
        actual: R::Vote,
    },
    LogNotFlushed {
        expected: Option<R::LogId>,
        actual: Option<R::LogId>,
    },
}

/// A follower's request to a leader that it may have diverged from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum ForkRequest<R: RaftTypes> {
    /// Compare the follower's last entry, given with the checksum of its head unless it is purged.
    CompareEntry(R::LogId, Option<u32>),
    /// Prove that this leadership has a quorum now.
    ConfirmQuorum(R::Vote),
}

/// The response to a [`ForkRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForkResponse {
    /// Whether the leader has another entry under that id, or has forgotten that it wrote one.
    EntryDiffers(bool),
    /// The replicas that follow the leader, itself included; empty without a quorum.
    Quorum(BTreeSet<u64>),
}
