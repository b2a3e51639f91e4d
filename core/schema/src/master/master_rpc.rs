//! Requests to the master and their responses.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::admin;
use crate::header::Space;
use crate::ids::{BootNumber, Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, StoreId};
use crate::messages::CodedReason;
use crate::place::{Ino, Places};
use crate::status::ClusterStatus;
use crate::vfs::FsStats;
use crate::volume::VolumeSettings;
use crate::writer::{OpenWriter, WriterRefusal};

/// The location of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaPlace {
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The node that hosts the replica.
    pub node: NodeId,
}

/// An entry of the region map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionLine {
    /// The Raft group.
    pub group: GroupId,
    /// The key space.
    pub space: Space,
    /// The region's range.
    pub places: Places,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its replicas.
    pub replicas: Vec<ReplicaPlace>,
    /// The last reported leader.
    pub leader: Option<NodeId>,
}

/// A request to the master. The driver reports a failed delivery as `Input::MasterSilent`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MasterRequest {
    /// Opens a session on a volume. The nonce makes it idempotent.
    OpenSession {
        /// The volume's name.
        volume: String,
        /// Whether the session is read-only.
        read_only: bool,
        /// A random number from the client that deduplicates retries.
        nonce: u64,
    },
    /// Extends a session's lifetime.
    Renew {
        /// The renewing session.
        session: SessionId,
        /// The client's latest renewal number.
        renewal: Renewal,
    },
    /// Closes a session after the client has released all its leases.
    CloseSession {
        /// The session to end.
        session: SessionId,
    },
    /// The region map.
    Map,
    /// The cluster's total and free space.
    Stats,
    /// The cluster's status.
    Status,
    /// Registers a new or restarted store (P1).
    Join(Joiner),
    /// An admin request.
    Operator(admin::Request),
    /// [`Self::OpenSession`] after [`WriterRefusal::EpochRequired`]. Level 8.
    OpenWriter(OpenWriter),
    /// [`Self::Renew`], which also returns the settings of the session's volume. Level 8.
    RenewWithSettings {
        /// The renewing session.
        session: SessionId,
    },
    /// [`Self::Map`] with only the regions that changed after a version. Level 8.
    MapSince {
        /// The version of the sender's map.
        version: u64,
    },
    /// [`Self::Status`], whose response is [`MasterReply::TypedStatus`]. Level 10.
    TypedStatus,
    /// Reports whether a session's mount waits without a timeout, so that the master retains it for longer (P21). Level 10.
    SetPatient {
        /// The sender's session.
        session: SessionId,
        /// Whether the mount has no timeout.
        is_patient: bool,
    },
    /// Reports or lists the troubles of mounts. Level 10.
    MountHealth(crate::mount_health::MountHealthRequest),
    /// [`Self::Join`] for a node that is copy-only until its next start. Level 10.
    JoinCopyOnly(Joiner),
    /// A request about the claims of containers (P23). Level 11.
    Task(crate::task::TaskRequest),
    /// [`Self::Join`] for a node that is a witness until its next start. Level 11.
    JoinWitness(Joiner),
}

impl MasterRequest {
    /// The session that this request renews, if it is a renewal.
    #[must_use]
    pub const fn renewed_session(&self) -> Option<SessionId> {
        if let Self::Renew { session, .. } | Self::RenewWithSettings { session } = self {
            Some(*session)
        } else {
            None
        }
    }
}

/// A store's join request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joiner {
    /// The ID of the data directory.
    pub store: StoreId,
    /// The store's current boot number.
    pub boot: BootNumber,
    /// A random process ID, which distinguishes copies of a store that have the same boot number.
    pub process: u128,
    /// The node's advertised address.
    pub address: String,
    /// Its failure domain.
    pub zone: String,
    /// The capacity in bytes; 0 means the size of the disk.
    pub capacity: u64,
}

/// The response to a [`MasterRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MasterReply {
    /// The session was opened.
    Opened {
        /// The new session's ID.
        session: SessionId,
        /// Its first renewal number.
        renewal: Renewal,
        /// The root of its volume.
        root: Ino,
    },
    /// The session was renewed.
    Renewed {
        /// Its renewal number from now on.
        renewal: Renewal,
        /// The version of the region map.
        map: u64,
        /// Free space is so low that buffered writes may not fit.
        low_on_space: bool,
    },
    /// The session was closed.
    Closed,
    /// The session has ended or never existed.
    SessionOver,
    /// There is no such volume.
    NoVolume,
    /// The region map.
    Map {
        /// Its version; grows with each change.
        version: u64,
        /// All regions, or those that [`MasterRequest::MapSince`] selects.
        lines: Vec<RegionLine>,
    },
    /// The cluster's total and free space.
    Stats(FsStats),
    /// The cluster's status.
    Status(ClusterStatus),
    /// The store's node ID.
    Joined(NodeId),
    /// The store is a copy or was rolled back. The node must rejoin with an empty data directory (P1).
    ComeBackEmpty,
    /// The store belongs to a removed node.
    Removed,
    /// The response to an admin request.
    Operator(admin::Answer),
    /// [`Self::Opened`] for a writable session of a volume that has left its first era. Level 6.
    OpenedInEra {
        /// The new session's ID.
        session: SessionId,
        /// Its first renewal number.
        renewal: Renewal,
        /// The root of its volume.
        root: Ino,
        /// The stamp for its changes.
        era: crate::snapshot::VolumeEra,
    },
    /// The volume does not admit this writable session. Level 8.
    WriterRefused(WriterRefusal),
    /// [`Self::Renewed`] for [`MasterRequest::RenewWithSettings`]. Level 8.
    RenewedWithSettings {
        /// The session's renewal number from now on.
        renewal: Renewal,
        /// The version of the region map.
        map: u64,
        /// Free space is so low that buffered writes may not fit.
        low_on_space: bool,
        /// The settings of the session's volume.
        settings: VolumeSettings,
    },
    /// The cluster's status with an empty `why`, and the reasons that replace it. Level 10.
    TypedStatus(ClusterStatus, Vec<CodedReason>),
    /// The response to [`MasterRequest::SetPatient`]. Level 10.
    PatientSet,
    /// The response to [`MasterRequest::MountHealth`].
    MountHealth(crate::mount_health::MountHealthReply),
    /// The response to [`MasterRequest::Task`].
    Task(crate::task::TaskReply),
}
