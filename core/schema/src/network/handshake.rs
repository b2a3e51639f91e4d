//! The first messages on a connection. Their encoding never changes.

use alloc::string::String;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{BootNumber, ClusterId, NodeId, StoreId};
use crate::level::{Level, Levels, UnknownLevel};

/// The wire format version. Peers refuse any other, so it stays fixed across releases: new messages are appended variants,
/// gated by a [`Level`].
pub const WIRE_VERSION: u16 = 11;

/// The connecting side's handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`WIRE_VERSION`].
    pub version: u16,
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The expected node; `None` accepts any.
    pub expects: Option<NodeId>,
    /// The identity of the connecting process.
    pub from: Dialler,
    /// The feature levels that the sender supports.
    pub levels: Levels,
    /// The cluster's level, if the sender knows it.
    pub level: Option<Level>,
}

/// The identity of the connecting process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dialler {
    /// Another node.
    Node(NodeIdentity),
    /// A mount on a machine without a node.
    Mount,
}

/// The identity that a node presents in a handshake (P1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The node ID.
    pub node: NodeId,
    /// The ID of the data directory.
    pub store: StoreId,
    /// The store's current boot number.
    pub boot: BootNumber,
}

/// The reason for refusing a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum HelloRefusal {
    /// The wire versions differ.
    #[error(
        "the peer uses wire version {0}, and this process {WIRE_VERSION}: upgrade the older one"
    )]
    Version(u16),
    /// The cluster IDs differ.
    #[error("the peer belongs to cluster {0}")]
    Cluster(ClusterId),
    /// The address belongs to a different node.
    #[error("that address belongs to node {0}")]
    OtherNode(NodeId),
    /// The node ID belongs to another store or a later boot, which indicates a copy or rollback (P1). Carries the refusing
    /// node's ID.
    #[error(
        "node ID is already in use; this data directory may be a copy or a restored backup. Move it aside and restart with an empty one"
    )]
    Copy(NodeId),
    /// The node connected to itself.
    #[error("a node cannot connect to itself")]
    Myself,
    /// A node was expected.
    #[error("that is a waypoint's address; expected a node")]
    IsWaypoint,
    /// A waypoint was expected.
    #[error("that is a node's address; expected a waypoint")]
    IsNode,
    /// No feature level in common: the refusing side's range, then the refused side's.
    #[error(
        "feature levels {0} and {1} do not overlap: upgrade the older side through an intermediate release"
    )]
    Apart(Levels, Levels),
    /// One side does not support the cluster's feature level.
    #[error(transparent)]
    Level(#[from] UnknownLevel),
}

impl HelloRefusal {
    /// Checks that a peer's wire version and levels are compatible with `ours`.
    ///
    /// # Errors
    /// If the versions differ or the ranges do not overlap.
    pub fn check(ours: Levels, version: u16, theirs: Levels) -> Result<(), Self> {
        if version != WIRE_VERSION {
            return Err(Self::Version(WIRE_VERSION));
        }
        if !ours.overlap(theirs) {
            return Err(Self::Apart(ours, theirs));
        }
        Ok(())
    }
}

/// What the handshake of a mount's connection revealed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MountInfo {
    /// The highest feature level that it supports.
    pub newest: Level,
    /// Where it connects from; empty for a mount inside a node's process.
    pub address: String,
}
