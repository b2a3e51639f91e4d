//! redb's storage, on a [`Disk`].
//!
//! Enforces rule 5. Data files are synced before every sync of the database, and a *sealed* backend rejects writes:
//! dropping a redb `Database` would otherwise make commits durable before their log and data. The file is allocated
//! ahead of redb's writes, from the reserve if necessary. Reads are verified against block checksums.

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use polyfs_schema::planted;
use redb::{BackendError, StorageBackend};

use super::block_sums::BlockSums;
use super::error::StoreError;
use super::holes::{Holes, KEPT_BLOCKS_MIN};
use super::reserve::{Reserve, Share};
use crate::aligned::BLOCK_BYTES;
use crate::disk::{Dir, Disk, DiskError, OpenMode};
use crate::extents::DataFiles;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// A sample of this many blocks takes about 0.1 ms.
const SAMPLE_BLOCKS: usize = 128;
/// An empty file that makes the next start verify the whole database. The node would otherwise start, and fail again.
pub(super) const DAMAGE_MARK: &str = "verify-database";

/// Clones share the file.
pub(super) struct Backend<D: Dir> {
    dir: Arc<D>,
    disk: Arc<D::Disk>,
    /// Counts the reads that the page cache could not serve.
    misses: Arc<AtomicU64>,
    holes: Arc<Mutex<Holes>>,
    data: Arc<DataFiles<D>>,
    reserve: Arc<Reserve<D>>,
    sealed: Arc<AtomicBool>,
    sums: BlockSums,
}

impl<D: Dir> Clone for Backend<D> {
    fn clone(&self) -> Self {
        Self {
            dir: Arc::clone(&self.dir),
            disk: Arc::clone(&self.disk),
            misses: Arc::clone(&self.misses),
            holes: Arc::clone(&self.holes),
            data: Arc::clone(&self.data),
            reserve: Arc::clone(&self.reserve),
            sealed: Arc::clone(&self.sealed),
            sums: self.sums.clone(),
        }
    }
}

impl<D: Dir> Backend<D> {
    pub(super) fn new(
        dir: Arc<D>,
        disk: D::Disk,
        data: Arc<DataFiles<D>>,
        reserve: Arc<Reserve<D>>,
        sealed: Arc<AtomicBool>,
        sums: BlockSums,
    ) -> Self {
        Self {
            dir,
            disk: Arc::new(disk),
            misses: Arc::default(),
            holes: Arc::default(),
            data,
            reserve,
            sealed,
            sums,
        }
    }

    pub(super) fn holes(&self) -> MutexGuard<'_, Holes> {
        self.holes.lock()
    }

    /// Deallocates blocks that the last commit lists as free, unless redb has written to them since.
    pub(super) fn punch(&self, blocks: &Range<u64>) -> Result<(), DiskError> {
        // Locked throughout, because a reader may write buffered pages at any time.
        let mut holes = self.holes();
        if !holes.is_written_since_commit(blocks) {
            let (offset, bytes) = (blocks.start * BLOCK, (blocks.end - blocks.start) * BLOCK);
            let len = usize::try_from(bytes).expect("a punch is short");
            self.sums.lock().forget(offset, len);
            self.disk.punch(offset, bytes)?;
            holes.set(blocks, true);
        }
        Ok(())
    }

    pub(super) fn misses(&self) -> u64 {
        self.misses.load(Ordering::Relaxed)
    }

    /// Stops at the first miss, for which the kernel starts a read.
    pub(super) fn has_evicted_pages(&self, seed: u64) -> bool {
        let offsets = self.sums.lock().sample(SAMPLE_BLOCKS, seed);
        offsets
            .into_iter()
            .any(|offset| !self.disk.is_at_hand(offset, BLOCK))
    }

    pub(super) fn unverified_pages(&self) -> usize {
        self.sums
            .lock()
            .unverified
            .as_ref()
            .map_or(0, |it| it.pages())
    }

    /// Verifies one page that redb has not read yet. Returns false if there is none.
    pub(super) fn verify_next(&self) -> io::Result<bool> {
        let next = self
            .sums
            .lock()
            .unverified
            .as_mut()
            .and_then(|it| it.next_page());
        let Some((block, bytes)) = next else {
            return Ok(false);
        };
        let (offset, mut page) = (block as u64 * BLOCK, vec![0; bytes]);
        for is_retry in [false, true] {
            let read = self.disk.read_at(offset, &mut page);
            let mut sums = self.sums.lock();
            // redb may have read, freed and reused the page meanwhile.
            if !sums.is_unverified(offset) || (read.is_ok() && sums.verify(offset, &page)) {
                return Ok(true);
            }
            if is_retry {
                read.map_err(host)?;
            }
        }
        Err(self.damaged(offset))
    }

    fn damaged(&self, offset: u64) -> io::Error {
        let mode = OpenMode {
            create: true,
            direct: false,
        };
        if let Err(error) = self
            .dir
            .open(DAMAGE_MARK, mode)
            .and_then(|_| self.dir.sync())
        {
            tracing::warn!(%error, "cannot record that the database is damaged");
        }
        let what = format!("state.redb: the block at {offset} differs from what was written");
        io::Error::other(StoreError::CorruptDatabase(what))
    }

    fn writable(&self) -> io::Result<()> {
        if self.sealed.load(Ordering::Acquire) {
            return Err(io::Error::other(
                "the store was dropped without a checkpoint",
            ));
        }
        Ok(())
    }
}

impl<D: Dir> fmt::Debug for Backend<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Backend")
    }
}

fn host(error: DiskError) -> io::Error {
    io::Error::other(error)
}

impl<D: Dir> StorageBackend for Backend<D> {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.disk.len().map_err(host)?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if !self.disk.is_at_hand(offset, out.len() as u64) {
            self.misses.fetch_add(1, Ordering::Relaxed);
        }
        self.disk.read_at(offset, out).map_err(host)?;
        if self.sums.lock().verify(offset, out) {
            return Ok(());
        }
        // The block may have been written between the read and the check. No write begins while this is locked.
        let mut sums = self.sums.lock();
        self.disk.read_at(offset, out).map_err(host)?;
        if sums.verify(offset, out) {
            return Ok(());
        }
        drop(sums);
        Err(self.damaged(offset).into())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.writable()?;
        let old = self.disk.len().map_err(host)?;
        if len <= old {
            self.sums.lock().truncate(len);
            self.holes().set(&(len / BLOCK..old / BLOCK), false);
            return Ok(self.disk.set_len(len).map_err(host)?);
        }
        // Allocated if there is space, so that no later write into it can fail with ENOSPC. Unused pages must not
        // fill the disk, though.
        let growth = len - old;
        if growth <= KEPT_BLOCKS_MIN * BLOCK
            || growth <= self.reserve.free_beyond().map_err(host)? / 2
        {
            match self.disk.allocate(old, growth) {
                Err(DiskError::Full) => {}
                allocated => return Ok(allocated.map_err(host)?),
            }
        }
        // redb doubles its file, by up to 4 GiB, when it needs one page. That may exceed both the free space and the
        // reserve. The file is then extended with holes, and each write into them draws on the reserve. First release
        // what the failed attempt allocated.
        self.disk.set_len(old).map_err(host)?;
        self.holes().set(&(old / BLOCK..len / BLOCK), true);
        Ok(self.disk.set_len(len).map_err(host)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.writable()?;
        let skips = planted!("data_unsynced_at_checkpoint");
        let hooked = !skips && !planted!("redb_durable_behind_our_back");
        if hooked {
            self.data.sync_files().map_err(io::Error::other)?;
        }
        Ok(self.disk.sync_data().map_err(host)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.writable()?;
        self.holes().note_write(offset, data);
        self.sums.lock().forget(offset, data.len());
        self.reserve
            .growing(Share::Database, || self.disk.write_at(offset, data))
            .map_err(host)?;
        self.sums.lock().learn(offset, data);
        Ok(())
    }
}
