//! Records that a node stores for itself and does not replicate.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::{BootNumber, ClusterId, GroupId, Lineage, NodeId, ReplicaId, StoreId};
use crate::place::Places;

/// The persistent identity of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreIdentity {
    /// The ID of the data directory.
    pub store: StoreId,
    /// The current boot number, starting at 1.
    pub boot: BootNumber,
    /// The cluster it belongs to and its node id there, once it has joined.
    pub member: Option<(ClusterId, NodeId)>,
}

/// A node's cached peer map, which lets its groups start without the master or a waypoint (P3).
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Peers {
    /// The address of each node.
    pub addresses: BTreeMap<NodeId, String>,
    /// The node of each replica.
    pub replicas: BTreeMap<(GroupId, ReplicaId), NodeId>,
}

/// A replica's part of a lineage that it shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The range that this replica owns.
    pub places: Places,
    /// The lineage of its records that have no place.
    pub own: Lineage,
}

/// The marked replicas of this store, with the reason for each mark.
pub type Marked = BTreeMap<(GroupId, ReplicaId), String>;

/// The replicas that this node has destroyed. They are never recreated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gone {
    /// The highest destroyed replica of each group; ids rise.
    pub replicas: BTreeMap<GroupId, ReplicaId>,
    /// Lineages whose keys are being deleted.
    pub lineages: BTreeSet<Lineage>,
}

impl Gone {
    /// The key of the node record.
    pub const NAME: &str = "gone";

    /// Whether this replica, or a later one of its group, was destroyed here.
    #[must_use]
    pub fn has(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.replicas
            .get(&group)
            .is_some_and(|gone| replica <= *gone)
    }
}

/// The term and index of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogIdRecord(pub u64, pub u64);

/// A replica's vote, in the Raft library's type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRecord<T>(pub T);

/// A group's voters and learners, in the Raft library's type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipRecord<T>(pub T);

/// A replica and its term history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRecord<T>(pub ReplicaId, pub T);

/// The diverged replicas that a node keeps for salvage, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAsideList<T>(pub Vec<T>);
