//! Records that a node stores for itself and does not replicate.

use alloc::collections::BTreeMap;
use alloc::string::String;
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
