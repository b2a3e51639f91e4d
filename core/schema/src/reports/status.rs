//! Cluster status, as the master reports it.

mod space;

use alloc::string::String;
use alloc::vec::Vec;
use core::borrow::Borrow;
use core::ops::Deref;

use serde::{Deserialize, Serialize};

pub use self::space::is_low_on_space;
use crate::ids::{BootNumber, ClusterId, GroupId, NodeId};
use crate::level::{Level, Levels};
use crate::master_log::Why;
use crate::messages::HealthReason;
use crate::time::Instant;

/// The overall health of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Verdict {
    /// Every group is fully replicated and every expected node is reachable.
    Ok,
    /// All data is available, with reduced redundancy.
    Degraded,
    /// Some data is unavailable.
    Unavailable,
}

/// The result of a health check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Health {
    /// The overall health of the cluster.
    pub verdict: Verdict,
    /// Explanations. A healthy cluster lists only the disks that hold a sole voter.
    pub why: Vec<String>,
    /// The number of groups with too few live replicas, including the master group.
    pub under_replicated: usize,
    /// The number of unavailable groups, including the master group.
    pub unavailable: usize,
}

/// The master's view of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster ID.
    pub cluster_id: ClusterId,
    /// The overall health of the cluster.
    pub health: Verdict,
    /// Explanations of the health. Sole voters, and mounts that hold back the level, are listed even in a healthy cluster.
    pub why: Vec<String>,
    /// The responding master.
    pub master: NodeId,
    /// The state of the master group.
    pub mrg: MrgStatus,
    /// All nodes that joined, by id.
    pub nodes: Vec<NodeLine>,
    /// Region counts.
    pub regions: RegionCounts,
    /// Replica moves in progress, up to `MOVES_SHOWN_MAX`.
    pub moves: Vec<MoveLine>,
    /// The cluster's feature level.
    pub level: LevelStatus,
}

/// The feature level and the nodes that prevent a raise.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LevelStatus {
    /// The cluster's feature level.
    pub current: Level,
    /// The highest level that the master's build or any node supports.
    pub newest: Level,
    /// The nodes that are unreachable or support no higher level, if one exists.
    pub held_back_by: Vec<NodeId>,
}

/// A replica move in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveLine {
    /// The Raft group.
    pub group: GroupId,
    /// The node whose replica it replaces, if any.
    pub from: Option<NodeId>,
    /// The destination node.
    pub to: NodeId,
    /// The reason for adding a replica.
    pub why: Why,
    /// Bytes left to transfer.
    pub bytes_left: u64,
    /// An estimate from the measured rate, or initially from `move_rate`.
    pub seconds_left: u64,
}

/// The state of the master group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MrgStatus {
    /// The nodes that vote in it.
    pub members: Vec<NodeId>,
    /// The node that leads it.
    pub leader: NodeId,
}

/// The status of one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeLine {
    /// The node ID.
    pub id: NodeId,
    /// The node's advertised address.
    pub address: String,
    /// The failure domain. If empty, the node is its own zone.
    pub zone: String,
    /// A node's liveness state.
    pub state: NodeState,
    /// The software version; empty while the node is unreachable.
    pub version: String,
    /// Bytes of file data it holds.
    pub used_bytes: u64,
    /// The node's capacity in bytes.
    pub capacity_bytes: u64,
    /// The number of replicas placed on it, including the master group's.
    pub replicas: usize,
    /// Regions that it leads.
    pub leaders: usize,
}

/// A node's liveness state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum NodeState {
    /// Sent a heartbeat recently.
    Alive,
    /// No heartbeat for a few seconds.
    Silent,
    /// Unreachable for so long that its replicas are being replaced.
    Dead,
    /// Its replicas are being moved away.
    Draining,
    /// Reachable, but its disk is stalled, so it leads no group.
    Stalled,
}

/// Region counts.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RegionCounts {
    /// The number of metadata regions.
    pub meta: usize,
    /// The number of data regions.
    pub data: usize,
    /// The number of groups with too few live replicas, including the master group.
    pub under_replicated: usize,
    /// The number of unavailable groups, including the master group.
    pub unavailable: usize,
}

/// The node-level figures in a heartbeat.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Vitals {
    /// The version it runs.
    pub version: String,
    /// The node's advertised address.
    pub address: String,
    /// Bytes of file data it holds.
    pub used_bytes: u64,
    /// The node's capacity in bytes.
    pub capacity_bytes: u64,
    /// Whether log writes are stalled.
    pub log_stalled: bool,
    /// The recent latency of a log batch.
    pub write_time: core::time::Duration,
    /// Inodes in the regions that it leads, as far as they are counted.
    pub inodes: u64,
    /// The store's current boot number.
    pub boot: BootNumber,
    /// The range of levels that a process supports.
    pub levels: Levels,
}

/// Computes the cluster's status. The master's controller implements it.
pub trait StatusSource {
    /// The master's replicated state.
    type State;

    /// See [`ClusterStatus::new`].
    fn status(&self, me: NodeId, state: &Self::State, commits: bool, now: Instant)
    -> ClusterStatus;
}

/// Accepts a controller behind a pointer or a lock guard.
impl<T: Deref<Target: StatusSource>> StatusSource for T {
    type State = <T::Target as StatusSource>::State;

    fn status(
        &self,
        me: NodeId,
        state: &Self::State,
        commits: bool,
        now: Instant,
    ) -> ClusterStatus {
        self.deref().status(me, state, commits, now)
    }
}

impl ClusterStatus {
    /// The status as the master `me` sees it. `commits` is whether group 0 has just committed an entry: a leader that cannot
    /// write counts as unavailable.
    #[must_use]
    pub fn new<C: StatusSource>(
        me: NodeId,
        state: &impl Borrow<C::State>,
        controller: &C,
        commits: bool,
        now: Instant,
    ) -> Self {
        controller.status(me, state.borrow(), commits, now)
    }

    /// The typed form of [`Self::why`].
    #[must_use]
    pub fn reasons(&self) -> Vec<HealthReason> {
        self.why
            .iter()
            .map(|text| HealthReason::decode(text))
            .collect()
    }

    /// Adds a reason, and lowers the health to `verdict` unless it is worse already.
    pub fn add_reason(&mut self, verdict: Verdict, reason: &HealthReason) {
        self.health = self.health.max(verdict);
        self.why.push(reason.released_text());
    }
}
