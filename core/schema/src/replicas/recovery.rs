//! The report and plan files of quorum recovery.

mod cluster_id;
mod extract;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

pub use self::cluster_id::{is_related, successor, supersedes};
pub use self::extract::RecordSink;
use crate::command::Descriptor;
use crate::erasure::{ContentHash, ShardId};
use crate::ids::{BootNumber, ClusterId, GroupId, NodeId, ReplicaId, StoreId};
use crate::level::Level;
use crate::master_state::Piece;
use crate::place::Places;

/// What one stopped node holds, with its log replayed to the end. It contains file names, but no file content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// Its node ID there.
    pub node: NodeId,
    /// Its data directory.
    pub store: StoreId,
    /// Its last start.
    pub boot: BootNumber,
    /// The cluster's feature level, as far as the node knows.
    pub level: Level,
    /// The last known address of every node.
    pub addresses: BTreeMap<NodeId, String>,
    /// The highest group and replica IDs that any of its records mention.
    pub highest: (GroupId, ReplicaId),
    /// Its replicas that have state.
    pub replicas: Vec<(ReplicaSummary, Extract)>,
    /// The state of its replica of the master group; empty if it has none.
    pub master: Vec<Piece>,
}

/// The position of one surviving replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSummary {
    /// Its group.
    pub group: GroupId,
    /// Its ID in the group.
    pub replica: ReplicaId,
    /// Its range; `None` for the master group.
    pub region: Option<Descriptor>,
    /// Term and index of the last entry that could be replayed.
    pub last: (u64, u64),
    /// The voters as of that entry; two sets during a joint change.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// Its range comes from a split that is only in the log, and so may not be committed.
    pub split_pending: bool,
    /// Why it cannot vote any more, if so.
    pub defect: Option<String>,
}

impl ReplicaSummary {
    /// Whether it describes a [remnant](crate::catch_up::Remnant), which has neither a replica ID nor voters.
    #[must_use]
    pub fn is_remnant(&self) -> bool {
        self.replica == ReplicaId(0) && self.voters.is_empty()
    }

    /// Whether the sound ones among `survivors` are a quorum of this replica's voters.
    #[must_use]
    pub fn has_quorum<'a>(&self, survivors: impl Iterator<Item = &'a Self>) -> bool {
        let sound = survivors.filter(|it| it.group == self.group && it.defect.is_none());
        let sound: BTreeSet<ReplicaId> = sound.map(|it| it.replica).collect();
        let is_majority =
            |voters: &BTreeSet<ReplicaId>| 2 * voters.intersection(&sound).count() > voters.len();
        !self.voters.is_empty() && self.voters.iter().all(is_majority)
    }
}

/// The changes to all survivors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The new cluster ID.
    pub cluster: ClusterId,
    /// The data directories that take part.
    pub stores: BTreeSet<StoreId>,
    /// Groups that keep their logs and members.
    pub kept: BTreeSet<GroupId>,
    /// All other groups.
    pub rebuilt: Vec<GroupPlan>,
    /// The new state of the master group.
    pub master: Vec<Piece>,
}

/// One rebuilt group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPlan {
    /// Its ID, which is new if no survivor has exactly its range.
    pub group: GroupId,
    /// Its range; `None` for the master group.
    pub places: Option<Places>,
    /// Term and index of the snapshot that its log starts after.
    pub start: (u64, u64),
    /// Its only voter.
    pub voter: Seat,
    /// The group and last log ID of the replica that the voter takes its state from; `None` to start empty.
    pub source: Option<(GroupId, (u64, u64))>,
    /// Changes to that state.
    pub edits: Edits,
    /// The other surviving replicas.
    pub learners: Vec<Seat>,
}

/// A member of a rebuilt group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// The survivor that holds it.
    pub node: NodeId,
    /// Its new ID.
    pub replica: ReplicaId,
}

/// New values by key; `None` deletes the key.
pub type Edits = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A replica's records in key order, without file content, xattr values and cached responses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extract(pub Vec<(Vec<u8>, Vec<u8>)>);

/// The shards of each survivor. From level 7, a report file has them after its inventories.
pub type HeldShards = BTreeMap<NodeId, Vec<(ShardId, ContentHash)>>;

/// What status adds when a group has no quorum.
pub const HINT: &str = crate::messages::HealthReason::RecoveryHint.template();
