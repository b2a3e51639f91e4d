//! Frames and their headers: all traffic between nodes, mounts and waypoints.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::batch::BatchedRequest;
use crate::codec::{self, DecodeError};
use crate::handshake::{Hello, HelloRefusal, NodeIdentity};
use crate::heartbeat::{Directive, Heard, Heartbeat, ReplicaTerms, SpaceShortage};
use crate::ids::{Epoch, GroupId, NodeId, SessionId};
use crate::lease::{LeaseFrame, Recall, Renewed};
use crate::level::Levels;
use crate::master_rpc::{MasterReply, MasterRequest};
use crate::place::Ino;
use crate::raft::{
    AppendHead, AppendStop, Ends, ForkRequest, ForkResponse, RaftCall, RaftReply, RaftTypes,
    Refused,
};
use crate::request::{Answer, Request};
use crate::rollback::{Alerts, LogPosition, PositionReport};
use crate::scrub::{CompareRequest, CompareResponse, ScrubStatus};
use crate::waypoint;

/// One frame: a header that is decoded, and raw bytes that never pass through a codec. Limits in `core::limits`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frame {
    /// The encoded [`Message`].
    pub header: Bytes,
    /// Bulk data. The buffers are sent in order and arrive as one.
    pub payload: Vec<Bytes>,
}

/// The header of a frame.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Message<R: RaftTypes> {
    /// The first frame from the connecting side.
    Hello(Hello),
    /// The first frame from the accepting side. From level 3, its payload starts with the newest common level.
    Welcome(Result<NodeIdentity, HelloRefusal>),
    /// A request that gets one reply.
    Call {
        /// Unique on this connection and in this direction.
        id: u64,
        /// The request.
        body: Call<R>,
    },
    /// The reply to a call.
    Reply {
        /// The ID of the call.
        id: u64,
        /// The response.
        body: Reply<R>,
    },
    /// Entries for a follower, ordered within their stream. Their payloads form the frame's payload.
    Append {
        /// The sending and receiving replicas.
        ends: Ends,
        /// Unique on this connection and in this direction.
        stream: u64,
        /// The AppendEntries request.
        head: AppendHead<R>,
    },
    /// The result of the stream's oldest unacknowledged append.
    Appended {
        /// The stream's ID.
        stream: u64,
        /// The last matching entry, or the reason that the stream ends.
        result: Result<Option<R::LogId>, AppendStop<R>>,
    },
    /// The sender has closed the stream.
    AppendEnd {
        /// The stream's ID.
        stream: u64,
    },
    /// A leader recalls a lease.
    Recall {
        /// The addressed session.
        session: SessionId,
        /// The lease and the required action.
        recall: Recall,
    },
    /// A leader asks which of these inodes are not held open.
    AskOpen {
        /// The addressed session.
        session: SessionId,
        /// The unlinked inodes.
        inos: Vec<Ino>,
    },
    /// The single request on a connection to a waypoint.
    Ask {
        /// The sender's wire version.
        version: u16,
        /// The feature levels that the sender supports.
        levels: Levels,
        /// A request to a waypoint.
        request: waypoint::Request,
    },
    /// A waypoint's response.
    Told(Result<waypoint::Reply, HelloRefusal>),
    /// The sender's disk is down to its reserve. Repeated while that lasts.
    Full,
    /// A coalesced heartbeat for the quiescent groups that the sender leads and the receiver follows.
    Pulse(BTreeMap<GroupId, R::LogId>),
    /// The next bytes of a bulk frame, in the payload. Like `Ping`, it is sent only if both ends support level 3.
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
    /// Reserved: no release sends it, and the receiver closes the connection.
    Batch(Vec<BatchedRequest>),
    /// The master is taking a snapshot. Level 6.
    Era {
        /// The addressed session.
        session: SessionId,
        /// The required action.
        notice: crate::snapshot::EraNotice,
    },
    /// An `Append` whose payloads the follower fetches from a peer. Level 7.
    ForwardedAppend {
        /// The sending and receiving replicas.
        ends: Ends,
        /// The stream, which may also carry plain appends.
        stream: u64,
        /// The AppendEntries request.
        head: AppendHead<R>,
        /// The peer that has the payloads.
        source: crate::raft::PayloadSource,
    },
    /// The sender has begun or ceased to lead a region in which the session may hold leases. Sent only if both ends support
    /// level 8.
    LeaderChanged {
        /// The addressed session.
        session: SessionId,
    },
    /// A part of a relayed connection. Sent only if both ends support level 10.
    Tunnel {
        /// The tunnel.
        id: crate::relay::TunnelId,
        /// The message.
        body: crate::relay::TunnelMessage,
    },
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

    /// Decodes a frame into its header and payload.
    ///
    /// # Errors
    /// If the header is invalid.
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

/// A request to a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Call<R: RaftTypes> {
    /// A request between replicas.
    Raft {
        /// The sending and receiving replicas.
        ends: Ends,
        /// The request.
        body: RaftCall<R>,
    },
    /// To the leader of a region; bulk bytes are the frame's payload.
    Request(Request),
    /// A mount's lease frame: all its leases at this node.
    RenewLeases(LeaseFrame),
    /// To the master.
    Master(MasterRequest),
    /// To any node: returns its cached member list.
    Members,
    /// A node's heartbeat to the master.
    Heartbeat(Heartbeat),
    /// The master's directives to a node.
    Direct(Vec<Directive>),
    /// From the master to a region leader: these sessions have ended.
    EndSessions {
        /// The target region.
        group: GroupId,
        /// The epoch that the master knows. A confirmation from a later epoch would not cover the child regions.
        epoch: Epoch,
        /// The ended sessions.
        sessions: Vec<SessionId>,
    },
    /// To any node: returns its scrub progress.
    Scrub {
        /// Whether to start a pass now.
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
    /// To any node: its TLS state. Sent only over TLS, which no earlier release supports.
    Security {
        /// End plaintext first.
        enforce: bool,
    },
    /// To any node: report on its clock, disk and links. Sent only if both ends support level 6.
    Diagnose {
        /// The nodes to ping first.
        probe: Vec<NodeId>,
    },
    /// From a mount to any node: its measurements. Level 6.
    ReportMount(alloc::boxed::Box<crate::metrics::MountReport>),
    /// To any node: returns the reports that it has received. Level 6.
    MountReports,
    /// From the master to the nodes with data regions, once a volume has had an erasure policy. Level 7.
    SealPlan(crate::shard_health::SealPlan),
    /// Between followers: returns the payloads of a range of log entries. Level 7.
    Payloads {
        /// The requesting replica and the source.
        ends: Ends,
        /// The index of the first entry.
        first: u64,
        /// The last entry.
        last: R::LogId,
    },
    /// As `HeartbeatWithTerms`, from a node with a slow uplink, with its bytes per second. Level 7.
    HeartbeatWithUplink(Heartbeat, ReplicaTerms, u64),
    /// To any node: a request to its shard store. Level 7.
    Shard(crate::shard::ShardRequest),
    /// As `HeartbeatWithUplink`, from a node whose replicas wait for disk space. The uplink need not be slow. Level 8.
    HeartbeatWithShortage(Heartbeat, ReplicaTerms, Option<u64>, SpaceShortage),
    /// From the master to a node: refuse these sessions in all regions (P18). Level 9.
    FenceSessions {
        /// All sessions that have ended.
        ended: crate::session_ends::SessionSet,
        /// The regions to report on.
        groups: Vec<GroupId>,
    },
    /// From a node to the master: returns all ended sessions. Sent only if both ends support level 9.
    EndedSessions {
        /// Whether a node that is not the master passes the call on.
        may_forward: bool,
    },
    /// From a stale mount to any node. Sent only if both ends support level 9.
    Stale(alloc::boxed::Box<crate::stale::StaleRequest>),
    /// A node's heartbeat to the master, with its [optional parts](crate::heartbeat_extras). It replaces the other heartbeats
    /// from level 10.
    ExtendedHeartbeat(Heartbeat, crate::extensions::Extensions),
    /// Between nodes: measures the connection, and exchanges the figures of their failure detectors. Sent only if both ends
    /// support level 10.
    Probe(crate::condition::PeerReport),
    /// To any node: how it is connected to its peers. Sent only if both ends support level 10.
    Routes {
        /// Also list the direct connections.
        with_direct: bool,
    },
    /// From the master to every node: the retained sessions whose mounts are absent (P21). Level 10.
    AbsentSessions(crate::session_ends::SessionSet),
}

/// A node's cached view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The address of each node.
    pub addresses: BTreeMap<NodeId, String>,
    /// The master, if known.
    pub master: Option<NodeId>,
    /// Groups with a replica on this node and no known leader.
    pub unled: Vec<GroupId>,
}

/// The response to a [`Call`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Reply<R: RaftTypes> {
    /// The response to a Raft request.
    Raft(RaftReply<R>),
    /// A region's response. Data that was read is in the payload.
    Answer(Answer),
    /// The renewals from this node's leaders.
    LeasesRenewed(Vec<Renewed>),
    /// The master's response.
    Master(MasterReply),
    /// This node is not the master.
    NotMaster {
        /// The master, if known.
        leader: Option<NodeId>,
    },
    /// A node's cached view of the cluster.
    Members(Members),
    /// The response to a heartbeat.
    Heard(Heard),
    /// The directives have arrived.
    Directed,
    /// The sessions whose end the region has recorded.
    SessionsOver(Vec<SessionId>),
    /// This node cannot serve the call.
    Refused(Refused),
    /// The progress of a node's scrub.
    Scrub(ScrubStatus),
    /// The response to [`Call::Fork`].
    Fork(ForkResponse),
    /// The response to [`Call::CheckPosition`].
    Position(PositionReport),
    /// The response to [`Call::Compare`]; `None` if no replica here can take that step.
    Compare(Option<CompareResponse<R>>),
    /// How many set-aside replicas were released, or the error.
    Released(Result<usize, String>),
    /// The response to [`Call::Security`].
    Security(crate::security::SecurityReport),
    /// The response to [`Call::Diagnose`].
    Diagnosis(alloc::boxed::Box<crate::diagnosis::Diagnosis>),
    /// The node keeps the mount's report.
    Reported,
    /// The response to [`Call::MountReports`].
    MountReports(crate::metrics::MountReports),
    /// The response to [`Call::SealPlan`].
    ShardReport(crate::shard_health::ShardReport),
    /// The response to [`Call::Payloads`]. They form the frame's payload.
    Payloads,
    /// A region map whose lines are in the payload. Sent only if both ends support level 7.
    LargeMap {
        /// The map's version.
        version: u64,
    },
    /// The response to [`Call::Shard`].
    Shard(Result<crate::shard::ShardReply, crate::shard::ShardError>),
    /// The response to [`Call::FenceSessions`].
    SessionsFenced(Vec<crate::session_ends::FenceReport>),
    /// The response to [`Call::EndedSessions`].
    EndedSessions(crate::session_ends::SessionSet),
    /// The response to [`Call::Stale`].
    Stale(alloc::boxed::Box<crate::stale::StaleReply>),
    /// The response to [`Call::Probe`].
    Probe(crate::condition::PeerReport),
    /// The response to [`Call::Routes`].
    Routes(crate::relay::Routes),
    /// The response to [`Call::AbsentSessions`]: those that another client has had to wait for.
    DemandedSessions(Vec<SessionId>),
}
