//! The master's plan for sealing, and the region leaders' reports on their shards.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, GroupId, NodeId, VolumeId};

/// What a node's state means for shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HolderState {
    /// It accepts new shards.
    Up,
    /// It serves its shards, but its disk is full or stalled.
    Full,
    /// It sends no heartbeats. Its shards are not replaced yet.
    Unreachable,
    /// Its shards must move to other nodes.
    Draining,
    /// It is dead or removed. Its shards must be rebuilt on other nodes.
    Gone,
}

/// A node as a holder of shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// Its failure domain. If empty, the node is its own zone.
    pub zone: String,
    /// Whether it accepts, keeps or has lost shards.
    pub state: HolderState,
    /// The used part of its capacity, from 0 to 100.
    pub fill_percent: u8,
    /// Such a node is the last choice for a shard.
    pub is_often_away: bool,
}

/// What the leaders of data regions need to seal and repair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealPlan {
    /// The master's term and monotonic clock. A node ignores a plan that is older than its last one.
    pub version: (u64, u64),
    /// For each volume that is sealed: how long a chunk must go without a write. See also [`Self::UNSEAL`].
    pub policies: BTreeMap<VolumeId, Duration>,
    /// All nodes of a small cluster. In a large one: some candidates, the draining nodes, and the nodes that the receiver's
    /// regions have reported as holders. A node that is not listed keeps its shards.
    pub nodes: BTreeMap<NodeId, Holder>,
}

impl SealPlan {
    /// The policy of a pool that must have no sealed blocks. Level 9.
    pub const UNSEAL: Duration = Duration::MAX;
}

/// The placement that several blocks share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stripe {
    /// The number of shards that a read needs.
    pub needed: u8,
    /// The number of shards of a complete block.
    pub total: u8,
    /// The holders in ascending order, whatever their state, without those whose shard is known to be missing or damaged.
    pub holders: Vec<NodeId>,
}

/// A leader's complete count of one data region's blocks, including those that only snapshots read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionShards {
    /// The region's epoch during the count.
    pub epoch: Epoch,
    /// The leader's term.
    pub term: u64,
    /// The length of all blocks.
    pub sealed_bytes: u64,
    /// The length of all their shards.
    pub stored_bytes: u64,
    /// The number of blocks with each placement.
    pub stripes: BTreeMap<Stripe, u64>,
    /// The number of shards on each node that a layout or a pending attempt names.
    pub shards: BTreeMap<NodeId, u64>,
    /// The draining nodes for which `shards` is an upper bound: the leader has assigned them no shard since the count began.
    pub avoided: BTreeSet<NodeId>,
}

/// A node's response to a [`SealPlan`]: the data regions that it leads and has counted.
pub type ShardReport = BTreeMap<GroupId, RegionShards>;

/// The master's summary of all sealed blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureStatus {
    /// The number of blocks.
    pub blocks: u64,
    /// Their length.
    pub sealed_bytes: u64,
    /// The length of their shards.
    pub stored_bytes: u64,
    /// Readable blocks with a shard that is missing, damaged or unreachable.
    pub degraded_blocks: u64,
    /// Blocks with too few reachable shards to be read.
    pub lost_blocks: u64,
    /// Data regions without a current report. The other figures may be too low unless this is 0.
    pub unreported_regions: u64,
    /// The number of shards on each node.
    pub shards: BTreeMap<NodeId, u64>,
    /// The draining nodes that every data region has confirmed to hold no shard.
    pub drained: BTreeSet<NodeId>,
    /// How many more nodes may fail, whichever they are, with every block readable; `None` without blocks.
    pub block_tolerance: Option<usize>,
    /// The same with every Raft group keeping its quorum.
    pub group_tolerance: usize,
}

impl ErasureStatus {
    /// How many more nodes may fail, whichever they are, with all data still available.
    #[must_use]
    pub fn fault_tolerance(&self) -> usize {
        self.group_tolerance
            .min(self.block_tolerance.unwrap_or(usize::MAX))
    }

    /// The number of shards on a node.
    #[must_use]
    pub fn shards_on(&self, node: NodeId) -> u64 {
        self.shards.get(&node).copied().unwrap_or(0)
    }
}
