//! Reports about file changes that were lost or saved late. The driver logs them.

use alloc::vec::Vec;

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;

/// Why changes to a file were not saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossCause {
    /// Saving them would overwrite newer data.
    #[error("another mount changed the file while this one was unreachable")]
    Conflict,
    /// Saving them could change the file under another program's lock.
    #[error("the file is used with locks, and another mount may have locked it since")]
    Locks,
    /// The cluster rejected them.
    #[error("{0}")]
    Rejected(FsError),
    /// The file was deleted.
    #[error("the file was deleted")]
    Deleted,
    /// A truncate or fallocate call failed. No buffered write was discarded.
    #[error("a truncate or fallocate call failed and may be incomplete")]
    IncompleteCall,
    /// The unmount timed out.
    #[error("the cluster was unavailable during the unmount")]
    Unmounted,
    /// Directory leases ended before the changes made under them were committed.
    #[error("the mount's session expired before its deferred changes were committed")]
    SessionExpired,
    /// All nodes with the change restarted before it was durable, and the mount could not make it again (P24).
    #[error("the nodes restarted before the change was durable, and it could not be repeated")]
    NotCommitted,
    /// Saving them could damage the files of the program's successor.
    #[error("the program that wrote them is fenced, because it was replaced on another mount")]
    Fenced,
}

impl LossCause {
    pub(super) fn of(error: FsError) -> Self {
        if matches!(error, FsError::Stale | FsError::NotFound) {
            Self::Deleted
        } else {
            Self::Rejected(error)
        }
    }
}

/// An event that concerns a file's buffered writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The file.
    pub ino: Ino,
    /// Its last known path, relative to the mount point.
    pub path: Vec<u8>,
    /// Why the writes are lost. `None` if they are only late: other mounts may have read the file without them.
    pub loss: Option<LossCause>,
}
