//! Requests to the master and their responses.

use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::admin;
use super::header::Space;
use super::ids::{BootNumber, Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, StoreId};
use super::place::{Ino, Places};
use super::status::ClusterStatus;
use super::vfs::FsStats;

/// Where a region's replica is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaPlace {
    /// The replica.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
}

/// One line of the region map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionLine {
    /// Its group.
    pub group: GroupId,
    /// Meta or data.
    pub space: Space,
    /// What it holds.
    pub places: Places,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its replicas.
    pub replicas: Vec<ReplicaPlace>,
    /// Who leads it, as far as the master has heard.
    pub leader: Option<NodeId>,
}

/// What a mount asks of the master. The driver finds the master; a request that can't be delivered is answered with
/// `Input::MasterSilent`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MasterRequest {
    /// A new session for a volume. The nonce makes a repetition give the same session.
    OpenSession {
        /// Which volume.
        volume: String,
        /// It will change nothing.
        read_only: bool,
        /// Drawn at random by the mount.
        nonce: u64,
    },
    /// The session lives on.
    Renew {
        /// Which.
        session: SessionId,
        /// The last renewal number it knows.
        renewal: Renewal,
    },
    /// The mount goes, having given everything back.
    CloseSession {
        /// Which.
        session: SessionId,
    },
    /// The region map.
    Map,
    /// Space in the cluster.
    Stats,
    /// How the cluster is doing.
    Status,
    /// A store wants to be a node, or is one and has started again (P1).
    Join(Joiner),
    /// What an operator asks.
    Operator(admin::Request),
}

/// A store that comes to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joiner {
    /// Which store.
    pub store: StoreId,
    /// Which start of it.
    pub boot: BootNumber,
    /// Drawn by this process: another one with the same boot number is a copy.
    pub process: u128,
    /// Where it listens.
    pub address: String,
    /// Its failure domain.
    pub zone: String,
    /// Bytes it offers; 0: what its disk has.
    pub capacity: u64,
}

/// What the master answers a mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MasterReply {
    /// A session.
    Opened {
        /// Its id.
        session: SessionId,
        /// Its first renewal number.
        renewal: Renewal,
        /// The root of its volume.
        root: Ino,
    },
    /// It lives on.
    Renewed {
        /// Its renewal number from now on.
        renewal: Renewal,
        /// The version of the region map.
        map: u64,
        /// So little space is left that what mounts have not saved yet may not fit.
        low_on_space: bool,
    },
    /// It is closed.
    Closed,
    /// There is no such session (any more).
    SessionOver,
    /// There is no such volume.
    NoVolume,
    /// The region map.
    Map {
        /// Its version; grows with each change.
        version: u64,
        /// All regions.
        lines: Vec<RegionLine>,
    },
    /// Space.
    Stats(FsStats),
    /// How the cluster is doing.
    Status(ClusterStatus),
    /// The store is this node.
    Joined(NodeId),
    /// The store's data is a copy or a rollback: it must come back with an empty data directory (P1).
    ComeBackEmpty,
    /// The store was a node, and an operator has removed that.
    Removed,
    /// What an operator is answered.
    Operator(admin::Answer),
}
