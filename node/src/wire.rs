//! What goes over a connection: every frame's header.
//!
//! Owns the format between nodes, and between mounts and nodes. Bulk bytes follow a header as the frame's payload.
//! Deliberately knows neither runtime nor openraft's request types, which name one: [`crate::raft`] translates.

use std::collections::BTreeMap;

use std::time::Duration;

use bytes::Bytes;
use polyfs_core::client::port::{LeaseFrame, MasterReply, MasterRequest};
use polyfs_core::codec::{self, DecodeError};
use polyfs_core::ids::{
    BootNumber, ClusterId, Epoch, GroupId, NodeId, ReplicaId, SessionId, StoreId,
};
use polyfs_core::level::{Level, Levels, UnknownLevel};
use polyfs_core::master::controller::{Directive, ReplicaTerms};
use polyfs_core::place::Ino;
use polyfs_core::request::{Answer, Recall, Renewed, Request};
use polyfs_core::waypoint;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::heartbeat::{Heard, Heartbeat};
use crate::node::ScrubStatus;
use crate::raft::fork_guard::{ForkRequest, ForkResponse};
use crate::raft::history::Announcement;
use crate::raft::quiet::Pulse;
use crate::raft::types::{LogId, SnapshotMeta, Vote};
use crate::rollback::{Alerts, LogPosition, PositionReport};
use crate::runtime::Frame;
use crate::scrub::service::{CompareRequest, CompareResponse};

/// The version of this format. Another one is refused at the first frame, so it stays as it is from release to release:
/// what is new is a variant at the end of its enum, said only at a [`Level`] that allows it. Greetings never change.
pub const WIRE_VERSION: u16 = 11;

/// The header of a frame.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// The first frame of whoever dials.
    Hello(Hello),
    /// The first frame of whoever accepted. If both ends know [`Level::RESILIENCE`], its payload is the newest such level.
    Welcome(Result<NodeIdentity, HelloRefusal>),
    /// A question that gets one answer.
    Call {
        /// Unique on this connection and in this direction.
        id: u64,
        /// What is asked.
        body: Call,
    },
    /// The answer to a question.
    Reply {
        /// Which.
        id: u64,
        /// What.
        body: Reply,
    },
    /// Entries for a follower, in order on their stream; the entries' payloads are the frame's.
    Append {
        /// Between which replicas.
        ends: Ends,
        /// Unique on this connection and in this direction.
        stream: u64,
        /// What.
        head: AppendHead,
    },
    /// What became of the stream's next append.
    Appended {
        /// Which stream.
        stream: u64,
        /// How far it matches, or why it ends here.
        result: Result<Option<LogId>, AppendStop>,
    },
    /// The stream is over: its sender has gone.
    AppendEnd {
        /// Which.
        stream: u64,
    },
    /// A leader wants a lease back.
    Recall {
        /// From whom.
        session: SessionId,
        /// What.
        recall: Recall,
    },
    /// A leader asks which of these inodes are not held open.
    AskOpen {
        /// Whom.
        session: SessionId,
        /// Which.
        inos: Vec<Ino>,
    },
    /// The only question on a connection to a waypoint.
    Ask {
        /// [`WIRE_VERSION`].
        version: u16,
        /// The feature levels that the asker knows.
        levels: Levels,
        /// What is asked.
        request: waypoint::Request,
    },
    /// Its answer.
    Told(Result<waypoint::Reply, HelloRefusal>),
    /// A node's disk is full but for the reserve: it says so to the others again and again while it is.
    Full,
    /// The quiet groups that the sender leads and the receiver follows; said as often as heartbeats would be.
    Pulse(Pulse),
    /// The next bytes of a bulk frame, in the payload. Like `Ping`, only sent if both ends know [`Level::RESILIENCE`].
    Fragment(Fragment),
    /// Requests an `Ack`.
    Ping,
    /// Acknowledges the oldest unacknowledged `Fragment` or `Ping`.
    Ack {
        /// When it arrived, in nanoseconds of the receiver's monotonic clock.
        arrived: u64,
    },
    /// The sender's history, ahead of its Raft messages. Level 3.
    History {
        /// The sending and receiving replicas.
        ends: Ends,
        /// What the receiver compares with its own history.
        announcement: Announcement,
    },
    /// The sender's rollback alerts, repeated while there are any. Level 3.
    Alerts(Alerts),
}

/// Identifies the frame that a fragment belongs to. Its fragments carry its header and then its payload, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fragment {
    /// The frame's number, unique on this connection and in this direction.
    pub frame: u64,
    /// The length of the whole header.
    pub header_bytes: u32,
    /// The length of the whole payload.
    pub payload_bytes: u32,
}

/// Who dials, and whom they think they dial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`WIRE_VERSION`].
    pub version: u16,
    /// Which cluster.
    pub cluster: ClusterId,
    /// Which node is expected to answer; `None` when any will do.
    pub expects: Option<NodeId>,
    /// Who dials.
    pub from: Dialler,
    /// The feature levels that they know.
    pub levels: Levels,
    /// The cluster's, if they have heard of it.
    pub level: Option<Level>,
}

/// Who dials.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dialler {
    /// Another node.
    Node(NodeIdentity),
    /// A mount on a machine without a node.
    Mount,
}

/// A node as it presents itself (P1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its node id.
    pub node: NodeId,
    /// Its store.
    pub store: StoreId,
    /// Which start of the store it is.
    pub boot: BootNumber,
}

/// Why a connection is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum HelloRefusal {
    /// Another format.
    #[error(
        "the other side speaks wire version {0}, this one {WIRE_VERSION}: upgrade the older one"
    )]
    Version(u16),
    /// Another cluster.
    #[error("the other side belongs to cluster {0}")]
    Cluster(ClusterId),
    /// Another node answers at that address.
    #[error("node {0} answers at that address")]
    OtherNode(NodeId),
    /// That node id belongs to another store, or to a later start of it: a copy, or a rollback (P1). Says this node.
    #[error("another store, or a later start of it, goes by that node id: come back empty")]
    Copy(NodeId),
    /// The dialler and the node are the same.
    #[error("a node does not talk to itself over the network")]
    Myself,
    /// A node was expected.
    #[error("that is a waypoint's address: a node's is wanted")]
    IsWaypoint,
    /// A waypoint was expected.
    #[error("that is a node's address: a waypoint's is wanted")]
    IsNode,
    /// No feature level is known to both: those of who refuses, and of who is refused.
    #[error(
        "one side knows feature levels {0}, the other {1}: upgrade the older one, by way of a release in between"
    )]
    Apart(Levels, Levels),
    /// One of the two does not know the cluster's feature level.
    #[error(transparent)]
    Level(#[from] UnknownLevel),
}

impl HelloRefusal {
    /// Whether who knows `ours` can talk to a peer of this version that knows `theirs`.
    pub(crate) fn check(ours: Levels, version: u16, theirs: Levels) -> Result<(), Self> {
        if version != WIRE_VERSION {
            return Err(Self::Version(WIRE_VERSION));
        }
        if !ours.overlap(theirs) {
            return Err(Self::Apart(ours, theirs));
        }
        Ok(())
    }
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

/// Questions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Call {
    /// Between replicas of a group.
    Raft {
        /// Which.
        ends: Ends,
        /// What.
        body: RaftCall,
    },
    /// To the leader of a region; bulk bytes are the frame's payload.
    Request(Request),
    /// A mount's lease frame: all its leases at this node.
    RenewLeases(LeaseFrame),
    /// To the master.
    Master(MasterRequest),
    /// To any node: where the others are, as far as it knows.
    Members,
    /// A node to the master.
    Heartbeat(Heartbeat),
    /// The master to a node.
    Direct(Vec<Directive>),
    /// The master to the leader of a region: these sessions are over.
    EndSessions {
        /// Which region.
        group: GroupId,
        /// The epoch that the master knows: what a later one holds says nothing of the regions that were cut off.
        epoch: Epoch,
        /// Which sessions.
        sessions: Vec<SessionId>,
    },
    /// To any node: how far its scrub is.
    Scrub {
        /// A pass is to begin now.
        begin: bool,
    },
    /// A node to the master, from feature level 3 on: a heartbeat and the Raft term of each replica.
    HeartbeatWithTerms(Heartbeat, ReplicaTerms),
    /// A follower to a leader that it may have diverged from. Level 3.
    Fork {
        /// The follower and the leader.
        ends: Ends,
        /// What to check.
        request: ForkRequest,
    },
    /// Between nodes: the last log position that the receiver reported to the sender. Level 3.
    CheckPosition(Option<LogPosition>),
    /// To any node: a step in comparing replicas. Level 3.
    Compare(CompareRequest),
    /// To any node: delete the replicas that are set aside. Level 3.
    ReleaseSetAside,
}

/// What a node knows of its cluster without asking anybody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// Where nodes can be dialled.
    pub addresses: BTreeMap<NodeId, String>,
    /// Who leads group 0.
    pub master: Option<NodeId>,
    /// Groups with a replica there whose leader is not known.
    pub unled: Vec<GroupId>,
}

/// Answers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// Of a replica.
    Raft(RaftReply),
    /// Of a region; bytes read are the frame's payload.
    Answer(Answer),
    /// What the leaders here confirm of a frame.
    LeasesRenewed(Vec<Renewed>),
    /// Of the master.
    Master(MasterReply),
    /// The master is elsewhere.
    NotMaster {
        /// Where, if known.
        leader: Option<NodeId>,
    },
    /// What a node knows of the others.
    Members(Members),
    /// Of whoever got a heartbeat.
    Heard(Heard),
    /// The directives have arrived.
    Directed,
    /// Which of the sessions the region holds to be over by now.
    SessionsOver(Vec<SessionId>),
    /// Nobody here can answer that.
    Refused(Refused),
    /// How far a scrub is.
    Scrub(ScrubStatus),
    /// The response to [`Call::Fork`].
    Fork(ForkResponse),
    /// The response to [`Call::CheckPosition`].
    Position(PositionReport),
    /// The response to [`Call::Compare`]; `None` if no replica here can take that step.
    Compare(Option<CompareResponse>),
    /// How many set-aside replicas were released, or the error.
    Released(Result<usize, String>),
}

/// Why nobody here can answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum Refused {
    /// The group has no replica here, or another one than was meant (P1).
    #[error("no such replica here")]
    NoReplica,
    /// The sender is not who holds that replica.
    #[error("the sender does not hold the replica it speaks for")]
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
pub enum RaftCall {
    /// RequestVote.
    Vote(VoteAsk),
    /// The same, changing nothing.
    PreVote(VoteAsk),
    /// AppendEntries, alone: heartbeats.
    Append(AppendHead),
    /// Lead, please.
    Transfer {
        /// The leader that hands over.
        from: Vote,
        /// To whom.
        to: u64,
        /// What the follower must have first.
        last: Option<LogId>,
    },
    /// How much of this snapshot is there already; `from_leader` is the sender's vote.
    SnapshotBegin {
        /// Who sends it.
        from_leader: Vote,
        /// Which snapshot.
        meta: SnapshotMeta,
    },
    /// Some pairs, in order, and the bytes of chunks. The payload holds the chunks' bytes.
    SnapshotPiece(SnapshotPiece),
    /// All pieces were sent: make it current.
    SnapshotEnd {
        /// Who sends it.
        from_leader: Vote,
        /// Which snapshot.
        meta: SnapshotMeta,
        /// How many pieces it has: a late end must not make a later transfer's beginning current.
        pieces: u64,
    },
}

impl RaftCall {
    /// The leadership that an answer to this confirms.
    pub(crate) fn confirms(&self) -> Option<Vote> {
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
pub struct VoteAsk {
    /// Whom to vote for.
    pub vote: Vote,
    /// The candidate's last entry.
    pub last: Option<LogId>,
    /// The old leader has asked for it.
    pub transfer: bool,
}

/// AppendEntries without the entries' payloads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendHead {
    /// The leader's vote.
    pub vote: Vote,
    /// What precedes the entries.
    pub prev: Option<LogId>,
    /// How far the leader has committed.
    pub commit: Option<LogId>,
    /// How far this follower has acknowledged to this leadership, as far as the leader knows: who lacks any of it has lost
    /// what it promised (P10).
    pub acknowledged: Option<LogId>,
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
pub struct SnapshotPiece {
    /// The snapshot's last entry.
    pub last: Option<LogId>,
    /// The number of the piece, from 0.
    pub number: u64,
    /// Keys and values.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// Chunks: key, offset, and how many of the frame's payload bytes belong there.
    pub chunks: Vec<(Bytes, u64, u32)>,
}

impl SnapshotPiece {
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
pub enum RaftReply {
    /// Of a vote or pre-vote.
    Vote {
        /// The voter's vote now.
        vote: Vote,
        /// Whether it is granted.
        granted: bool,
        /// The voter's last entry.
        last: Option<LogId>,
        /// The voter may have lost what it acknowledged: its vote counts only together with everybody's (P10).
        in_doubt: bool,
        /// For so long the voter has had nothing to do with any leader (P8).
        silence: Duration,
    },
    /// Of a heartbeat.
    Append(Result<Option<LogId>, AppendStop>),
    /// Of a transfer.
    Transfer(Result<(), TransferRefusal>),
    /// How many pieces of a snapshot are there; `u64::MAX` when all that it holds has been applied.
    SnapshotAt(u64),
    /// It is current; the replica's vote.
    SnapshotDone(Vote),
}

/// Why an append stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendStop {
    /// The follower's log does not have this entry.
    Conflict(LogId),
    /// The follower has voted for somebody later.
    HigherVote(Vote),
    /// The replica is not there, or has failed.
    Refused(Refused),
}

/// Why a leadership is not taken over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as openraft's TransferLeaderError")]
pub enum TransferRefusal {
    VoteChanged {
        expected: Vote,
        actual: Vote,
    },
    LogNotFlushed {
        expected: Option<LogId>,
        actual: Option<LogId>,
    },
}

impl Message {
    /// The frame of this header and a payload.
    #[must_use]
    pub fn frame(&self, payload: Vec<Bytes>) -> Frame {
        Frame {
            header: codec::encode(self).into(),
            payload,
        }
    }

    /// The header and payload of a frame.
    ///
    /// # Errors
    /// When the header is none of ours.
    pub fn of(frame: Frame) -> Result<(Self, Bytes), DecodeError> {
        let message = codec::decode("message", &frame.header)?;
        Ok((
            message,
            frame.payload.into_iter().next().unwrap_or_default(),
        ))
    }
}
