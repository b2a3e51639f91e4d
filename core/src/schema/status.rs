//! Cluster status, as the master reports it.

use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::ids::{BootNumber, ClusterId, GroupId, NodeId};
use super::level::{Level, Levels};
use super::master_log::Why;

/// In one word.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Verdict {
    /// Every group has all its copies, and every node that counts is heard.
    Ok,
    /// Everything is served, something has fewer copies than it should.
    Degraded,
    /// Something is not served.
    Unavailable,
}

/// The whole answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Health {
    /// In one word.
    pub verdict: Verdict,
    /// In sentences. When it is ok, only the disks that hold a single voter.
    pub why: Vec<String>,
    /// Groups with fewer living copies than they should have.
    pub under_replicated: usize,
    /// Groups that are not served.
    pub unavailable: usize,
}

/// How the cluster is doing, as its master sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Which cluster.
    pub cluster_id: ClusterId,
    /// In one word.
    pub health: Verdict,
    /// Why it is not ok, in sentences. Single voters and mounts that hold the level back are named also when it is ok.
    pub why: Vec<String>,
    /// The node that answers.
    pub master: NodeId,
    /// Group 0.
    pub mrg: MrgStatus,
    /// All nodes that joined, by id.
    pub nodes: Vec<NodeLine>,
    /// All regions, counted.
    pub regions: RegionCounts,
    /// Replicas on their way to a node; the first [`MOVES_SHOWN_MAX`].
    pub moves: Vec<MoveLine>,
    /// What the cluster may use.
    pub level: LevelStatus,
}

/// The feature level, and why it is no higher.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LevelStatus {
    /// The cluster's.
    pub current: Level,
    /// The highest that the master's release or any node knows.
    pub newest: Level,
    /// While there is a higher one: the nodes that know none, or are not heard.
    pub held_back_by: Vec<NodeId>,
}

/// A replica on its way to a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveLine {
    /// Of which group.
    pub group: GroupId,
    /// The node whose replica it replaces, if any.
    pub from: Option<NodeId>,
    /// Where it goes.
    pub to: NodeId,
    /// Why.
    pub why: Why,
    /// Bytes that have yet to come.
    pub bytes_left: u64,
    /// How long that takes at the rate so far, or at `move_rate` before there is one.
    pub seconds_left: u64,
}

/// Group 0: the master's own.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MrgStatus {
    /// The nodes that vote in it.
    pub members: Vec<NodeId>,
    /// The node that leads it.
    pub leader: NodeId,
}

/// One node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeLine {
    /// Its id.
    pub id: NodeId,
    /// Where it listens.
    pub address: String,
    /// Its failure domain; empty: a zone of its own.
    pub zone: String,
    /// How it is.
    pub state: NodeState,
    /// The version it runs; empty while it is not heard.
    pub version: String,
    /// Bytes of file data it holds.
    pub used_bytes: u64,
    /// Bytes it can hold.
    pub capacity_bytes: u64,
    /// Replicas that are placed on it, that of group 0 too.
    pub replicas: usize,
    /// Regions that it leads.
    pub leaders: usize,
}

/// How a node is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum NodeState {
    /// Heard lately.
    Alive,
    /// Not heard for a few seconds.
    Silent,
    /// Not heard for so long that its replicas are placed elsewhere.
    Dead,
    /// Its replicas are being moved away.
    Draining,
    /// Heard, but its disk keeps the log waiting: it leads nothing.
    Stalled,
}

/// All regions, counted.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RegionCounts {
    /// Of names and attributes.
    pub meta: usize,
    /// Of content.
    pub data: usize,
    /// Groups, group 0 too, that have fewer living copies than they should.
    pub under_replicated: usize,
    /// Groups, group 0 too, that are not served.
    pub unavailable: usize,
}

/// What a node says of itself with each heartbeat, beside its replicas.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Vitals {
    /// The version it runs.
    pub version: String,
    /// Where it listens.
    pub address: String,
    /// Bytes of file data it holds.
    pub used_bytes: u64,
    /// Bytes it can hold.
    pub capacity_bytes: u64,
    /// Its disk keeps the log waiting.
    pub log_stalled: bool,
    /// What its disk has taken for a batch of the log, of late.
    pub write_time: core::time::Duration,
    /// Inodes in the regions that it leads, as far as they are counted.
    pub inodes: u64,
    /// Which start of it says all this.
    pub boot: BootNumber,
    /// The feature levels that this start knows.
    pub levels: Levels,
}
