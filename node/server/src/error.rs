//! The errors of a node.

use polyfs_net::runtime::NetError;
use polyfs_raft::health::NodeEnd;
use polyfs_raft::replica::OpenError;
use polyfs_raft::state::{CheckpointError, CreateError};
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::level::UnknownLevel;
use polyfs_store::disk::DiskError;
use polyfs_store::state::StoreError;
use polyfs_store::wal::LogError;
use thiserror::Error;

/// Why a node does not start or go on.
#[derive(Clone, Debug, Error)]
pub enum NodeError {
    /// The state.
    #[error(transparent)]
    State(#[from] StoreError),
    /// The log.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The network.
    #[error(transparent)]
    Net(#[from] NetError),
    /// A replica.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A replica's first state.
    #[error(transparent)]
    Create(#[from] CreateError),
    /// A checkpoint.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The store is of a feature level that this node does not know.
    #[error(transparent)]
    Level(#[from] UnknownLevel),
    /// The store has not joined a cluster.
    #[error("this store belongs to no cluster yet; join or bootstrap one")]
    NoMember,
    /// Its disk has done what it can't go on with.
    #[error(transparent)]
    End(#[from] NodeEnd),
    /// The marks of damage could not be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A replica id that never speaks again (P1).
    #[error("replica {1} of {0} was retired here and must be replaced")]
    Retired(GroupId, ReplicaId),
    /// There is a replica of that group already.
    #[error("{0} has a replica here already")]
    Exists(GroupId),
    /// The group has no replica here.
    #[error("{0} has no replica here")]
    NoReplica(GroupId),
}
