//! Records that a node stores for itself and does not replicate.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::ids::{BootNumber, ClusterId, GroupId, Lineage, NodeId, ReplicaId, StoreId};
use super::place::Places;

/// What a store knows of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreIdentity {
    /// The store.
    pub store: StoreId,
    /// Which start this is; the first is 1.
    pub boot: BootNumber,
    /// The cluster it belongs to and its node id there, once it has joined.
    pub member: Option<(ClusterId, NodeId)>,
}

/// What a node remembers of the others, so that its groups start without anybody's help (P3).
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Peers {
    /// Where nodes can be dialled.
    pub addresses: BTreeMap<NodeId, String>,
    /// Which node holds which replica.
    pub replicas: BTreeMap<(GroupId, ReplicaId), NodeId>,
}

/// A replica's part of a lineage that it shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// Whose records are its own.
    pub places: Places,
    /// Where it keeps those that belong to no place.
    pub own: Lineage,
}

/// Replicas of this store, by group and replica id, and why they are marked.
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
