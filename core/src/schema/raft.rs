//! Messages between the replicas of a Raft group.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use core::time::Duration;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ids::{GroupId, ReplicaId};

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

/// Both ends of a Raft message: a receiver that is not exactly `to` refuses (P1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ends {
    /// The group.
    pub group: GroupId,
    /// The sender.
    pub from: ReplicaId,
    /// The receiver.
    pub to: ReplicaId,
}

/// Why nobody here can answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum Refused {
    /// The group has no replica here, or another one than was meant (P1).
    #[error("no such replica here")]
    NoReplica,
    /// The sender is not who holds that replica.
    #[error("the sender does not hold that replica")]
    NotYours,
    /// The process has just started: it grants no vote for one leader lease (P2).
    #[error("just started: no votes yet")]
    JustStarted,
    /// The replica or node is stopping, or has failed.
    #[error("stopping")]
    Stopping,
    /// Too much waits already.
    #[error("overloaded")]
    Overloaded,
    /// The group is quiet, and its leader lives.
    #[error("the group has a leader")]
    Led,
}

/// What replicas ask each other.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum RaftCall<R: RaftTypes> {
    /// RequestVote.
    Vote(VoteAsk<R>),
    /// The same, changing nothing.
    PreVote(VoteAsk<R>),
    /// AppendEntries, alone: heartbeats.
    Append(AppendHead<R>),
    /// Lead, please.
    Transfer {
        /// The leader that hands over.
        from: R::Vote,
        /// To whom.
        to: u64,
        /// What the follower must have first.
        last: Option<R::LogId>,
    },
    /// How much of this snapshot is there already; `from_leader` is the sender's vote.
    SnapshotBegin {
        /// Who sends it.
        from_leader: R::Vote,
        /// Which snapshot.
        meta: R::SnapshotMeta,
    },
    /// Some pairs, in order, and the bytes of chunks. The payload holds the chunks' bytes.
    SnapshotPiece(SnapshotPiece<R>),
    /// All pieces were sent: make it current.
    SnapshotEnd {
        /// Who sends it.
        from_leader: R::Vote,
        /// Which snapshot.
        meta: R::SnapshotMeta,
        /// How many pieces it has: a late end must not make a later transfer's beginning current.
        pieces: u64,
    },
}

impl<R: RaftTypes> RaftCall<R> {
    /// The leadership that an answer to this confirms.
    pub fn confirms(&self) -> Option<R::Vote> {
        match self {
            Self::Append(head) => Some(head.vote),
            Self::SnapshotEnd { from_leader, .. } => Some(*from_leader),
            Self::Vote(_)
            | Self::PreVote(_)
            | Self::Transfer { .. }
            | Self::SnapshotBegin { .. }
            | Self::SnapshotPiece(_) => None,
        }
    }
}

/// A candidate's question.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct VoteAsk<R: RaftTypes> {
    /// Whom to vote for.
    pub vote: R::Vote,
    /// The candidate's last entry.
    pub last: Option<R::LogId>,
    /// The old leader has asked for it.
    pub transfer: bool,
}

/// AppendEntries without the entries' payloads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct AppendHead<R: RaftTypes> {
    /// The leader's vote.
    pub vote: R::Vote,
    /// What precedes the entries.
    pub prev: Option<R::LogId>,
    /// How far the leader has committed.
    pub commit: Option<R::LogId>,
    /// How far this follower has acknowledged to this leadership, as far as the leader knows: who lacks any of it has lost
    /// what it promised (P10).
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
    /// Its head.
    pub head: Bytes,
    /// How many of the frame's payload bytes are its own.
    pub payload_bytes: u32,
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
    /// Chunks: key, offset, and how many of the frame's payload bytes belong there.
    pub chunks: Vec<(Bytes, u64, u32)>,
}

impl<R: RaftTypes> SnapshotPiece<R> {
    /// What it carries, its payload included.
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

/// What replicas answer each other.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum RaftReply<R: RaftTypes> {
    /// Of a vote or pre-vote.
    Vote {
        /// The voter's vote now.
        vote: R::Vote,
        /// Whether it is granted.
        granted: bool,
        /// The voter's last entry.
        last: Option<R::LogId>,
        /// The voter may have lost what it acknowledged: its vote counts only together with everybody's (P10).
        in_doubt: bool,
        /// For so long the voter has had nothing to do with any leader (P8).
        silence: Duration,
    },
    /// Of a heartbeat.
    Append(Result<Option<R::LogId>, AppendStop<R>>),
    /// Of a transfer.
    Transfer(Result<(), TransferRefusal<R>>),
    /// How many pieces of a snapshot are there; `u64::MAX` when all that it holds has been applied.
    SnapshotAt(u64),
    /// It is current; the replica's vote.
    SnapshotDone(R::Vote),
}

/// Why an append stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum AppendStop<R: RaftTypes> {
    /// The follower's log does not have this entry.
    Conflict(R::LogId),
    /// The follower has voted for somebody later.
    HigherVote(R::Vote),
    /// The replica is not there, or has failed.
    Refused(Refused),
}

/// Why a leadership is not taken over.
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
