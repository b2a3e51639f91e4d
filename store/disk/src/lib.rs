//! The interface to disks: the store does all its I/O through these two traits.
//!
//! The store assumes this of a disk (see the end of docs/reference/format.md). A write that was followed by a successful
//! `sync_data` survives a power failure. Other writes may survive wholly, in part or not at all, in any order. After a
//! failed sync the stored bytes are unknown. runtime-tokio implements the traits for real disks, and harness/memory-disk
//! for faulty ones.
#![warn(missing_docs)]

pub mod aligned;
pub mod encryption;

use thiserror::Error;

/// A disk error. The runtime translates the host's error numbers.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DiskError {
    /// No space is left (ENOSPC, EDQUOT).
    #[error("no space left on the disk")]
    Full,
    /// There is no file of that name.
    #[error("{0}: no such file")]
    NotFound(String),
    /// The file ends before the requested bytes.
    #[error("the file ends before offset {0}")]
    UnexpectedEnd(u64),
    /// The simulated machine of this handle has lost power.
    #[error("the machine has lost power")]
    PowerLost,
    /// Any other error, with the host's message.
    #[error("{0}")]
    Failed(String),
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenMode {
    /// Create the file, empty, if it is not there. Durable only after [`Dir::sync`].
    pub create: bool,
    /// Bypass the page cache (O_DIRECT) where the filesystem can; falls back silently where it can't. Offsets,
    /// lengths and buffers must then be multiples of 4096 (see `aligned`).
    pub direct: bool,
}

/// One open file. Shared between threads; each call is independent of the others.
pub trait Disk: Send + Sync + 'static {
    /// The file's length in bytes.
    fn len(&self) -> Result<u64, DiskError>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> Result<bool, DiskError> {
        Ok(self.len()? == 0)
    }
    /// Fills `buffer` from `offset`; `UnexpectedEnd` when the file is shorter.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError>;
    /// Whether a range is probably cached, so that reading it would not block.
    fn is_at_hand(&self, offset: u64, bytes: u64) -> bool {
        let _ = (offset, bytes);
        true
    }
    /// Writes all of `bytes` at `offset`, extending the file if needed.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// Whether a buffered write of a 4 KiB block rewrites only that block. Otherwise the rest of its folio is rewritten
    /// in place, and a power failure may tear blocks that were already durable.
    fn writes_blocks_alone(&self) -> bool {
        true
    }
    /// Makes every completed write durable, with the length needed to read it back (fdatasync). After an error the
    /// state of *all* unsynced writes is unknown and a retry proves nothing, so the caller poisons itself.
    fn sync_data(&self) -> Result<(), DiskError>;
    /// Writes `bytes` at `offset` and makes them durable. If the file has no other unsynced writes, this equals
    /// [`write_at`](Self::write_at) followed by [`sync_data`](Self::sync_data), but may be faster. An error counts as a
    /// failed sync.
    fn write_synced(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.write_at(offset, bytes)?;
        self.sync_data()
    }
    /// A low-priority [`write_at`](Self::write_at), which may be throttled in favour of
    /// [`write_synced`](Self::write_synced) in the same directory.
    fn write_behind(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.write_at(offset, bytes)
    }

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, bytes: u64) -> Result<(), DiskError>;
    /// Reserves space for a range without changing what it reads as (fallocate, mode 0: extends the length).
    fn allocate(&self, offset: u64, bytes: u64) -> Result<(), DiskError>;
    /// Deallocates a range, which then reads as zeros (FALLOC_FL_PUNCH_HOLE). Returns `Full`, and changes nothing, if
    /// the filesystem cannot.
    fn punch(&self, offset: u64, bytes: u64) -> Result<(), DiskError>;
}

/// One flat directory of files. Names contain no '/'.
pub trait Dir: Send + Sync + 'static {
    /// The type of an open file.
    type Disk: Disk;
    /// Opens a file; `NotFound` when it is absent and not to be created.
    fn open(&self, name: &str, mode: OpenMode) -> Result<Self::Disk, DiskError>;
    /// The names of all files, sorted.
    fn list(&self) -> Result<Vec<String>, DiskError>;
    /// Renames a file, replacing the target atomically. Durable only after [`Dir::sync`].
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;
    /// Removes a file. Durable only after [`Dir::sync`].
    fn remove(&self, name: &str) -> Result<(), DiskError>;
    /// Makes creations, renames and removals durable (fsync of the directory).
    fn sync(&self) -> Result<(), DiskError>;
    /// The free and total space of the directory's filesystem.
    fn space(&self) -> Result<Space, DiskError>;
    /// The free space that the store leaves to other programs. It counts as full when only this much is left.
    fn headroom_bytes(&self) -> u64 {
        0
    }
    /// Whether the filesystem supports [`Disk::punch`].
    fn can_punch(&self) -> bool {
        true
    }
    /// Whether the files with users' data are [encrypted](crate::encryption).
    fn is_encrypted(&self) -> bool {
        false
    }
    /// The directory on another disk to which this one passes the log and the database, if any. It has its own space.
    fn database_dir(&self) -> Option<std::sync::Arc<Self>>
    where
        Self: Sized,
    {
        None
    }
    /// The problems found with the filesystem when the directory was opened. Does no I/O.
    fn flaws(&self) -> Vec<polyfs_schema::diagnosis::FilesystemFlaw> {
        Vec::new()
    }
}

/// A filesystem's space, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Free for this process.
    pub free: u64,
    /// Its capacity.
    pub total: u64,
}
