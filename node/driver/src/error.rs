//! The errors of opening a client.

use thiserror::Error;

/// Why a client could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum OpenClientError {
    /// The cluster has no such volume.
    #[error("the cluster has no volume {0}; check the name with polyfs volume list")]
    NoVolume(String),
    /// The node stopped during the mount.
    #[error("the node stopped before the mount was ready")]
    Stopped,
    /// The snapshot cannot be mounted.
    #[error(transparent)]
    Snapshot(#[from] polyfs_schema::snapshot::SnapshotError),
}
