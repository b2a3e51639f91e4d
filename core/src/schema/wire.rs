//! Frames and their headers: all traffic between nodes, mounts and waypoints.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::handshake::{Hello, HelloRefusal, NodeIdentity};
use super::heartbeat::{Directive, Heard, Heartbeat, ReplicaTerms};
use super::ids::{Epoch, GroupId, NodeId, SessionId};
use super::lease::{LeaseFrame, Recall, Renewed};
use super::level::Levels;
use super::master_rpc::{MasterReply, MasterRequest};
use super::place::Ino;
use super::raft::{
    AppendHead, AppendStop, Ends, ForkRequest, ForkResponse, RaftCall, RaftReply, RaftTypes,
    Refused,
};
use super::request::{Answer, Request};
use super::rollback::{Alerts, LogPosition, PositionReport};
use super::scrub::{CompareRequest, CompareResponse, ScrubStatus};
use super::waypoint;
use crate::codec;
use crate::codec::DecodeError;

/// One frame: a header that is decoded, and raw bytes that never pass through a codec. Limits in `core::limits`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frame {
    /// What it says (bincode).
    pub header: Bytes,
    /// What it carries, in pieces that are sent one after the other and arrive as one.
    pub payload: Vec<Bytes>,
}

/// The header of a frame.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Message<R: RaftTypes> {
    /// The first frame of whoever dials.
    Hello(Hello),
    /// The first frame of whoever accepted. If both ends know [`Level::RESILIENCE`], its payload is the newest such level.
    Welcome(Result<NodeIdentity, HelloRefusal>),
    /// A question that gets one answer.
    Call {
        /// Unique on this connection and in this direction.
        id: u64,
        /// What is asked.
        body: Call<R>,
    },
    /// The answer to a question.
    Reply {
        /// Which.
        id: u64,
        /// What.
        body: Reply<R>,
    },
    /// Entries for a follower, in order on their stream; the entries' payloads are the frame's.
    Append {
        /// Between which replicas.
        ends: Ends,
        /// Unique on this connection and in this direction.
        stream: u64,
        /// What.
        head: AppendHead<R>,
    },
    /// What became of the stream's next append.
    Appended {
        /// Which stream.
        stream: u64,
        /// How far it matches, or why it ends here.
        result: Result<Option<R::LogId>, AppendStop<R>>,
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
    Pulse(BTreeMap<GroupId, R::LogId>),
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
        announcement: R::Announcement,
    },
    /// The sender's rollback alerts, repeated while there are any. Level 3.
    Alerts(Alerts),
}

impl<R: RaftTypes> Message<R> {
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

/// Questions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Call<R: RaftTypes> {
    /// Between replicas of a group.
    Raft {
        /// Which.
        ends: Ends,
        /// What.
        body: RaftCall<R>,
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
        request: ForkRequest<R>,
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
#[serde(bound = "")]
pub enum Reply<R: RaftTypes> {
    /// Of a replica.
    Raft(RaftReply<R>),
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
    Compare(Option<CompareResponse<R>>),
    /// How many set-aside replicas were released, or the error.
    Released(Result<usize, String>),
}
