//! One data file, with a direct and a buffered handle.
//!
//! Blocks are usually read through the page cache. After a checksum failure the caller reads them again with
//! [`IoMode::Direct`] before it reports corruption. Long runs are written directly. Short ones are buffered, because the
//! kernel submits many of them at once, while each direct write would wait for the disk.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::aligned::{AlignedBuffer, BLOCK_BYTES};
use crate::disk::{Dir, Disk, DiskError, OpenMode};
use crate::state::{Poison, StoreError};

/// How to read or write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IoMode {
    /// Through the page cache.
    Buffered,
    /// Bypassing the page cache, if the filesystem supports that.
    Direct,
}

/// The origin of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    /// A request that a client may be waiting for.
    Request,
    /// A checkpoint. Its data is already in the log.
    Checkpoint,
}

#[derive(Debug)]
pub(super) struct DataFile<F> {
    pub(super) disk: F,
    /// The buffered handle; `None` if `disk` is buffered itself.
    cached: Option<F>,
    /// Whether buffered writes leave neighbouring blocks untouched.
    alone: bool,
    pub(super) dirty: AtomicBool,
    syncing: Mutex<()>,
}

impl<F: Disk> DataFile<F> {
    pub(super) fn open<D: Dir<Disk = F>>(
        dir: &D,
        name: &str,
        mode: OpenMode,
    ) -> Result<Self, DiskError> {
        let disk = dir.open(name, mode)?;
        let through_cache = OpenMode {
            create: false,
            direct: false,
        };
        let cached = mode
            .direct
            .then(|| dir.open(name, through_cache))
            .transpose()?;
        let alone = cached.as_ref().is_some_and(Disk::writes_blocks_alone);
        Ok(Self {
            disk,
            cached,
            alone,
            dirty: AtomicBool::new(false),
            syncing: Mutex::new(()),
        })
    }

    /// Fills `buffer`, which takes whole blocks; `UnexpectedEnd` when the file is shorter.
    pub(super) fn read(
        &self,
        mode: IoMode,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), DiskError> {
        match (&self.cached, mode) {
            (Some(cached), IoMode::Buffered) => cached.read_at(offset, buffer),
            (Some(_), IoMode::Direct) => self.read_aligned(offset, buffer),
            (None, _) => self.disk.read_at(offset, buffer),
        }
    }

    fn read_aligned(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        if buffer.as_ptr().align_offset(BLOCK_BYTES) == 0 {
            return self.disk.read_at(offset, buffer);
        }
        let mut aligned = AlignedBuffer::new(buffer.len());
        aligned.resize_for_read(buffer.len());
        self.disk.read_at(offset, aligned.as_mut_slice())?;
        buffer.copy_from_slice(aligned.as_slice());
        Ok(())
    }

    /// Writes the aligned `bytes`, directly if a buffered write would rewrite their neighbours. A sync covers both
    /// handles, since fdatasync(2) applies to the file.
    pub(super) fn write(
        &self,
        by: Writer,
        mode: IoMode,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), DiskError> {
        match (&self.cached, mode) {
            (Some(cached), IoMode::Buffered) if self.alone => cached.write_at(offset, bytes),
            _ if by == Writer::Checkpoint => self.disk.write_behind(offset, bytes),
            _ => self.disk.write_at(offset, bytes),
        }
    }

    /// Syncs the file, if it was written since its last sync.
    pub(super) fn sync(&self, poison: &Poison) -> Result<(), StoreError> {
        // A thread that finds the file clean has waited here for the sync that cleaned it.
        let _turn = self.syncing.lock().expect("nothing panics under this lock");
        // That sync may have failed.
        poison.check()?;
        if self.dirty.swap(false, Ordering::AcqRel) {
            let synced = self.disk.sync_data();
            synced.map_err(|error| poison.sync("sync of a data file", error))?;
        }
        Ok(())
    }

    /// Whether a buffered read would probably not block.
    pub(super) fn is_at_hand(&self, offset: u64, bytes: u64) -> bool {
        let read_from = self.cached.as_ref().unwrap_or(&self.disk);
        read_from.is_at_hand(offset, bytes)
    }
}
