//! The first messages on a connection. Their encoding never changes.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ids::{BootNumber, ClusterId, NodeId, StoreId};
use super::level::{Level, Levels, UnknownLevel};

/// The version of this format. Another one is refused at the first frame, so it stays as it is from release to release:
/// what is new is a variant at the end of its enum, said only at a [`Level`] that allows it. Greetings never change.
pub const WIRE_VERSION: u16 = 11;

/// Who dials, and whom they think they dial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`WIRE_VERSION`].
    pub version: u16,
    /// Which cluster.
    pub cluster: ClusterId,
    /// Which node is expected to answer; `None` when any will do.
    pub expects: Option<NodeId>,
    /// Who dials.
    pub from: Dialler,
    /// The feature levels that they know.
    pub levels: Levels,
    /// The cluster's, if they have heard of it.
    pub level: Option<Level>,
}

/// Who dials.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dialler {
    /// Another node.
    Node(NodeIdentity),
    /// A mount on a machine without a node.
    Mount,
}

/// A node as it presents itself (P1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its node id.
    pub node: NodeId,
    /// Its store.
    pub store: StoreId,
    /// Which start of the store it is.
    pub boot: BootNumber,
}

/// Why a connection is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum HelloRefusal {
    /// Another format.
    #[error(
        "the peer uses wire version {0}, and this process {WIRE_VERSION}: upgrade the older one"
    )]
    Version(u16),
    /// Another cluster.
    #[error("the peer belongs to cluster {0}")]
    Cluster(ClusterId),
    /// Another node answers at that address.
    #[error("that address belongs to node {0}")]
    OtherNode(NodeId),
    /// That node id belongs to another store, or to a later start of it: a copy, or a rollback (P1). Says this node.
    #[error(
        "node ID is already in use; this data directory may be a copy or a restored backup. Move it aside and restart with an empty one"
    )]
    Copy(NodeId),
    /// The dialler and the node are the same.
    #[error("a node cannot connect to itself")]
    Myself,
    /// A node was expected.
    #[error("that is a waypoint's address; expected a node")]
    IsWaypoint,
    /// A waypoint was expected.
    #[error("that is a node's address; expected a waypoint")]
    IsNode,
    /// No feature level is known to both: those of who refuses, and of who is refused.
    #[error(
        "feature levels {0} and {1} do not overlap: upgrade the older side through an intermediate release"
    )]
    Apart(Levels, Levels),
    /// One of the two does not know the cluster's feature level.
    #[error(transparent)]
    Level(#[from] UnknownLevel),
}

impl HelloRefusal {
    /// Whether who knows `ours` can talk to a peer of this version that knows `theirs`.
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
