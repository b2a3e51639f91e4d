//! The errors of reading or rebuilding the data directory of a stopped node.

use polyfs_schema::codec::DecodeError;
use polyfs_schema::ids::{ClusterId, GroupId};
use polyfs_schema::kv::KvError;
use polyfs_schema::level::UnknownLevel;
use polyfs_store::disk::DiskError;
use polyfs_store::state::StoreError;
use polyfs_store::wal::LogError;
use thiserror::Error;

use crate::identity::IdentityError;

/// Why a data directory cannot be read or rebuilt.
#[derive(Clone, Debug, Error)]
pub enum OfflineError {
    /// It holds no store.
    #[error(
        "it is not the data directory of a cluster member ({0}); name what was given to `polyfs node --data`"
    )]
    NoStore(&'static str),
    /// It is too damaged for a node to run on.
    #[error(
        "it is damaged ({0}); leave it out of the recovery, and copy its files with `polyfs salvage --data DIR --to OUT`"
    )]
    Damaged(String),
    /// The directories do not belong together.
    #[error(
        "the data directories belong to different clusters, {0} and {1}; salvage each cluster separately"
    )]
    OtherCluster(ClusterId, ClusterId),
    /// A replica differs from its inventory.
    #[error(
        "its replica of {0} no longer reads as it did when the recovery was planned; check the disk and its free space, then run the command again"
    )]
    Changed(GroupId),
    /// `--set-aside` without such a replica.
    #[error("no replica is set aside in these data directories; omit --set-aside")]
    NothingSetAside,
    /// The identity file.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The data is of a newer release.
    #[error(transparent)]
    Level(#[from] UnknownLevel),
    /// The disk.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The log failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state database or a data file.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A region's state.
    #[error(transparent)]
    State(#[from] KvError),
    /// A record.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}
