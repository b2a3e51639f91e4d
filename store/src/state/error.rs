//! Errors of region state and file data.
//!
//! Once an I/O error has left the stored bytes unknown, the store is *poisoned* and every later call fails (P10).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use polyfs_schema::codec::DecodeError;
use polyfs_schema::ids::{GroupId, Lineage};
use thiserror::Error;

use crate::disk::DiskError;
use crate::extent_ref::ExtentRef;

/// An error of the store.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StoreError {
    /// One replica's state or file data is corrupt. The replica must rejoin under a new ID (P1); the rest of the store
    /// is unaffected.
    #[error("{what} of lineage {lineage} is corrupt: replace this replica")]
    Corrupt {
        /// The replica's lineage.
        lineage: Lineage,
        /// The kind and location of the damage.
        what: String,
    },
    /// A record that belongs to no lineage is corrupt.
    #[error(
        "the record {0} of the state database is damaged; keep the directory, and restart with an empty one to rebuild from the other nodes, or restore a backup if there are none"
    )]
    CorruptRecord(String),
    /// The database file as a whole is not readable.
    #[error(
        "the state database is damaged ({0}); keep the directory, and restart with an empty one to rebuild from the other nodes, or restore a backup if there are none"
    )]
    CorruptDatabase(String),
    /// A log record's extent is corrupt.
    #[error("the extent at {} of data file {} is corrupt", .0.offset, .0.file)]
    CorruptExtent(ExtentRef),
    /// The extent is no longer pinned, so its space may have been reused.
    #[error("the extent at {} of data file {} is held by no log record", .0.offset, .0.file)]
    ExtentGone(ExtentRef),
    /// Rule 4: a durable commit now would be ahead of this node's own log.
    #[error(
        "{group} has applied {applied}, its log is synced through {synced}: sync the log first"
    )]
    CheckpointAheadOfLog {
        /// The group.
        group: GroupId,
        /// The index its state has reached.
        applied: u64,
        /// The index its log is durable through.
        synced: u64,
    },
    /// An earlier operation of this batch failed halfway. The batch can only be dropped.
    #[error("an operation of this batch failed: drop the batch")]
    BatchFailed,
    /// A page map or the log refers to blocks that no data file has.
    #[error("a data file (data-*) is missing or truncated")]
    DataShort,
    /// An I/O error. Any but `Full` poisons the store.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// An earlier failure has left the stored bytes unknown.
    #[error("the store is poisoned: {0}")]
    Poisoned(String),
    /// Any other error of the database.
    #[error("the state database failed: {0}")]
    Database(String),
    /// A stored value has a valid checksum but cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// Set by the first failure that leaves the stored bytes unknown, and never cleared.
#[derive(Clone, Debug, Default)]
pub(crate) struct Poison(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    why: Mutex<Option<String>>,
    /// The database has panicked: nothing of it may be touched again, not even to drop it.
    panicked: AtomicBool,
}

impl Poison {
    /// Fails if the store is poisoned.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        match &*self.0.why.lock().expect("no panic happens under this lock") {
            Some(reason) => Err(StoreError::Poisoned(reason.clone())),
            None => Ok(()),
        }
    }

    /// Poisons the store, unless the disk was only full.
    pub(crate) fn disk(&self, doing: &str, error: DiskError) -> StoreError {
        if error != DiskError::Full {
            self.set(format!("{doing}: {error}"));
        }
        StoreError::Disk(error)
    }

    /// Poisons the store after a failed sync, whatever the error. The kernel reports it only once (fsync(2)), and a
    /// full thin pool under the filesystem reports `Full`.
    pub(crate) fn sync(&self, doing: &str, error: DiskError) -> StoreError {
        let reason = format!("{doing}: {error}");
        self.set(reason.clone());
        match error {
            DiskError::Full => StoreError::Poisoned(reason),
            other => StoreError::Disk(other),
        }
    }

    pub(crate) fn set(&self, reason: String) {
        let mut poison = self.0.why.lock().expect("no panic happens under this lock");
        if poison.is_none() {
            tracing::warn!(reason, "the store is poisoned");
            *poison = Some(reason);
        }
    }

    /// Poisons the store after redb has panicked.
    pub(super) fn panicked(&self, what: &str) -> StoreError {
        self.0.panicked.store(true, Ordering::Release);
        let error = StoreError::CorruptDatabase(format!("unrecoverable error: {what}"));
        self.set(error.to_string());
        error
    }

    pub(super) fn has_panicked(&self) -> bool {
        self.0.panicked.load(Ordering::Acquire)
    }

    /// Converts a redb error. An I/O error poisons the store, since redb rejects all calls after it.
    pub(crate) fn database(&self, error: impl Into<redb::Error>) -> StoreError {
        let error = error.into();
        match &error {
            redb::Error::Io(io) => {
                self.set(format!("state database: {io}"));
                let inner = io.get_ref();
                let disk = inner.and_then(|inner| inner.downcast_ref::<DiskError>());
                let own = inner.and_then(|inner| inner.downcast_ref::<StoreError>());
                match (disk, own) {
                    (Some(disk), _) => StoreError::Disk(disk.clone()),
                    (None, Some(own)) => own.clone(),
                    (None, None) => StoreError::Disk(DiskError::Failed(io.to_string())),
                }
            }
            redb::Error::Corrupted(reason) => StoreError::CorruptDatabase(reason.clone()),
            // All tables are created before the file gets its name.
            redb::Error::TableDoesNotExist(table) => {
                StoreError::CorruptDatabase(format!("the table {table} is missing"))
            }
            redb::Error::PreviousIo => {
                self.set("state database: an earlier I/O error".into());
                StoreError::Poisoned("state database: an earlier I/O error".into())
            }
            other => StoreError::Database(other.to_string()),
        }
    }
}
