//! The stored records of the master's state.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::admin::Event;
use super::header::Space;
use super::ids::{
    BootNumber, ClusterId, Epoch, GroupId, NodeId, ReplicaId, SessionId, StoreId, VolumeId,
};
use super::level::Level;
use super::master_log::{Role, Why};
use super::place::{Ino, Places};
use super::split::Birth;

/// A machine's daemon, as the cluster knows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Its store.
    pub store: StoreId,
    /// The highest boot number it came with.
    pub boot: BootNumber,
    /// The process that came with it.
    pub process: u128,
    /// Where it listens.
    pub address: String,
    /// Its failure domain; empty: a zone of its own.
    pub zone: String,
    /// Bytes it offers.
    pub capacity: u64,
    /// Its replicas are being moved away.
    pub draining: bool,
}

/// One placement of a group on a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replica {
    /// Where.
    pub node: NodeId,
    /// As what, as last reported by the leader.
    pub role: Role,
}

/// A Raft group: a region, or group 0 itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Group {
    /// What it holds; `None` for group 0.
    pub region: Option<(Space, Places)>,
    /// Raised by each split.
    pub epoch: Epoch,
    /// Its replicas.
    pub replicas: BTreeMap<ReplicaId, Replica>,
    /// The version of the map that changed it last.
    pub version: u64,
    /// Ids drawn for a split that has not been reported yet.
    pub split: Vec<Birth>,
}

/// A replica that leaves a node which could keep it, and the one that takes its seat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Move {
    /// The one that leaves.
    pub from: ReplicaId,
    /// The one that comes.
    pub to: ReplicaId,
    /// Why.
    pub why: Why,
}

/// A named tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Volume {
    /// Its id.
    pub id: VolumeId,
    /// Its root.
    pub root: Ino,
}

/// A mount.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Its volume.
    pub volume: VolumeId,
    /// The root of that.
    pub root: Ino,
    /// It changes nothing.
    pub read_only: bool,
    /// What its mount drew.
    pub nonce: u64,
    /// Over: remembered until every region holds that it is.
    pub ended: bool,
}

/// What is one of its kind.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The cluster.
    pub cluster: ClusterId,
    /// The last ids given out; none is ever given out again (P1).
    pub last_node: NodeId,
    /// See `last_node`.
    pub last_replica: ReplicaId,
    /// See `last_node`.
    pub last_group: GroupId,
    /// See `last_node`.
    pub last_session: SessionId,
    /// See `last_node`.
    pub last_volume: VolumeId,
    /// Raised by each change of the region map or of a node's address.
    pub map_version: u64,
    /// Whether a session was ever allowed to write (P3).
    pub wrote: bool,
    /// The cluster that this one gave way to.
    pub dissolved: Option<ClusterId>,
}

/// One piece of the state, as stored and as sent in a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Piece {
    /// What is one of its kind.
    Header(Header),
    /// A node.
    Node(NodeId, Node),
    /// A group.
    Group(GroupId, Group),
    /// A volume.
    Volume(String, Volume),
    /// A session.
    Session(SessionId, Session),
    /// A setting.
    Setting(String, String),
    /// A move under way.
    Move(GroupId, Move),
    /// A node that is given up for dead.
    Dead(NodeId),
    /// A node that was removed.
    Removed(NodeId, StoreId),
    /// An event, by its number.
    Event(u64, Event),
    /// The feature level.
    Level(Level),
}
