//! The errors of a node.

use polyfs_net::runtime::NetError;
use polyfs_raft::health::NodeFailure;
use polyfs_raft::replica::OpenError;
use polyfs_raft::state::{CheckpointError, CreateError};
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::level::UnknownLevel;
use polyfs_store::disk::DiskError;
use polyfs_store::state::StoreError;
use polyfs_store::wal::LogError;
use thiserror::Error;

/// Why a node cannot start, or an operation on it failed.
#[derive(Clone, Debug, Error)]
pub enum NodeError {
    /// The state database failed.
    #[error(transparent)]
    State(#[from] StoreError),
    /// The log failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The network failed.
    #[error(transparent)]
    Net(#[from] NetError),
    /// A replica cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A replica's initial state cannot be written.
    #[error(transparent)]
    Create(#[from] CreateError),
    /// A checkpoint failed.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The node does not know the store's feature level.
    #[error(transparent)]
    Level(#[from] UnknownLevel),
    /// The store has not joined a cluster.
    #[error("this store belongs to no cluster yet; join or bootstrap one")]
    NoMember,
    /// A disk fault has stopped the node.
    #[error(transparent)]
    End(#[from] NodeFailure),
    /// A mark of damage could not be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The replica ID was retired, and must not be used again (P1).
    #[error("replica {1} of {0} was retired here and must be replaced")]
    Retired(GroupId, ReplicaId),
    /// The group already has a replica here.
    #[error("{0} has a replica here already")]
    Exists(GroupId),
    /// The group has no replica here.
    #[error("{0} has no replica here")]
    NoReplica(GroupId),
}
