//! The stored records of the master's state.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::admin::Event;
use crate::header::Space;
use crate::ids::{
    BootNumber, ClusterId, Epoch, GroupId, NodeId, ReplicaId, SessionId, StoreId, VolumeId,
};
use crate::level::Level;
use crate::master_log::{Role, Why};
use crate::place::{Ino, Places};
use crate::split::Birth;

/// The master's record of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// The ID of the data directory.
    pub store: StoreId,
    /// The highest boot number that it has joined with.
    pub boot: BootNumber,
    /// The random process ID of that boot.
    pub process: u128,
    /// The node's advertised address.
    pub address: String,
    /// The failure domain. If empty, the node is its own zone.
    pub zone: String,
    /// The node's capacity in bytes.
    pub capacity: u64,
    /// Whether the node is being drained.
    pub draining: bool,
}

/// One placement of a group on a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replica {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// A replica's role, as last reported by its leader.
    pub role: Role,
}

/// A Raft group: a region, or group 0 itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Group {
    /// The key space and range; `None` for the master group.
    pub region: Option<(Space, Places)>,
    /// Raised by each split.
    pub epoch: Epoch,
    /// Its replicas.
    pub replicas: BTreeMap<ReplicaId, Replica>,
    /// The version of the map that changed it last.
    pub version: u64,
    /// IDs allocated for a split that has not been reported yet.
    pub split: Vec<Birth>,
}

/// A move of a healthy replica to another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Move {
    /// The source replica.
    pub from: ReplicaId,
    /// The replacement replica.
    pub to: ReplicaId,
    /// The reason for adding a replica.
    pub why: Why,
}

/// A named tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Volume {
    /// The volume's ID.
    pub id: VolumeId,
    /// The volume's root directory.
    pub root: Ino,
}

/// A mount's session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Its volume.
    pub volume: VolumeId,
    /// The volume's root directory.
    pub root: Ino,
    /// Whether the session is read-only.
    pub read_only: bool,
    /// A random number from the client that deduplicates retries.
    pub nonce: u64,
    /// The session has ended, and is kept until every region has recorded that.
    pub ended: bool,
}

/// A writable mount without a timeout. The record outlasts a session that ends while the mount is absent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Occupant {
    /// The volume that it keeps in use.
    pub volume: VolumeId,
    /// The address of its machine.
    pub host: String,
}

/// Cluster-wide counters and flags.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The last allocated node ID. IDs are never reused (P1).
    pub last_node: NodeId,
    /// The last allocated replica ID.
    pub last_replica: ReplicaId,
    /// The last allocated group ID.
    pub last_group: GroupId,
    /// The last allocated session ID.
    pub last_session: SessionId,
    /// The last allocated volume ID.
    pub last_volume: VolumeId,
    /// Raised by each change of the region map or of a node's address.
    pub map_version: u64,
    /// Whether a session was ever allowed to write (P3).
    pub wrote: bool,
    /// The surviving cluster, if this one was dissolved.
    pub dissolved: Option<ClusterId>,
}

/// One record of the master's state, on disk and in snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Piece {
    /// Cluster-wide counters and flags.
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
    /// A node that is considered dead.
    Dead(NodeId),
    /// A node that was removed.
    Removed(NodeId, StoreId),
    /// An event, by its number.
    Event(u64, Event),
    /// The feature level.
    Level(Level),
    /// A volume's record in the catalog. Level 4.
    VolumeRecord(VolumeId, crate::volume::VolumeRecord),
    /// A token. Level 4.
    Token(crate::security::PublicKey, crate::security::TokenRecord),
    /// A volume's settings, unless all are off. Level 5.
    VolumeSettings(VolumeId, crate::volume::VolumeSettings),
    /// A mirror. Level 6.
    Mirror(crate::mirror::MirrorKey, crate::mirror::MirrorRecord),
    /// A volume's snapshots. Level 6.
    Snapshots(VolumeId, crate::snapshot::SnapshotTable),
    /// The origin of a cloned volume. Level 6.
    Clone(VolumeId, crate::clone::CloneRecord),
    /// A volume's schedule of snapshots, unless it is empty. Level 6.
    Schedule(VolumeId, crate::schedule::Schedule),
    /// The age at which each volume's chunks are sealed. It stays when it is empty, because blocks may remain. Level 7.
    ErasurePolicies(BTreeMap<VolumeId, core::time::Duration>),
    /// When a node's recent absences ended, unless it had none. Level 7.
    Absences(NodeId, Vec<crate::time::Timestamp>),
    /// The writer epoch of a volume that is or was exclusive. Level 8.
    WriterEpoch(VolumeId, crate::writer::WriterEpoch),
    /// A host's report. Level 8.
    Host(crate::host::Reporter, crate::host::HostRecord),
    /// A volume's last backup on one target. Level 8.
    Backup(
        crate::volume::backup::BackupKey,
        crate::volume::backup::BackupRecord,
    ),
    /// The limit on a volume's snapshots, if it has one. Level 9.
    SnapshotLimit(VolumeId, crate::volume::space::SnapshotLimit),
    /// The progress of an unfinished clone. Level 9.
    CopyProgress(VolumeId, crate::clone::CopyProgress),
    /// A node's tags, unless it has none. Level 9.
    Tags(NodeId, crate::placement::Tags),
    /// A volume's pool. Level 9.
    Pool(VolumeId, crate::pool::PoolRecord),
    /// A volume's claim, if it has one. Level 9.
    Claim(VolumeId, crate::volume::claim::Claim),
    /// A volume's declared options, if it has any. Level 10.
    Declaration(VolumeId, crate::volume::declaration::Declaration),
    /// A session whose mount has no timeout. Level 10.
    Patient(SessionId),
    /// The recent losses of writes on a volume, oldest first. Level 10.
    WriteLosses(VolumeId, Vec<crate::mount_health::WriteLoss>),
    /// A copy-only node. Level 10.
    CopyOnly(NodeId),
    /// The claims of a mount's containers. Level 11.
    MountClaims(crate::task::MountId, crate::task::MountClaims),
    /// The services with volumes in the swarm with this ID. Level 11.
    Services(String, Vec<crate::task::Service>),
    /// A mount without a timeout, by its latest session. Level 11.
    Occupant(SessionId, Occupant),
    /// The webhook, once one has been set. Level 11.
    Webhook(crate::webhook::Webhook),
    /// A witness. Level 11.
    Witness(NodeId),
    /// When the last mount of a volume ended. Level 11.
    LastUse(VolumeId, crate::time::Timestamp),
}

impl Group {
    /// Whether IDs are allocated for a split of the group's current replicas.
    #[must_use]
    pub fn is_split_drawn(&self) -> bool {
        self.split.first().is_some_and(|birth| {
            let olds = birth.seats.iter().map(|seat| &seat.old);
            olds.eq(self.replicas.keys())
        })
    }
}
