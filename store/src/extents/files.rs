//! The data files: growing them, writing and reading extents, making them durable.
//!
//! A directory has the files `data-0000`, `data-0001`, ... and one [`Allocator`] for them. A type enforces rule 1:
//! [`DataFiles::sync`] returns an [`ExtentsSynced`], which the log requires before it writes a record that points to an
//! extent.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::planted;

use super::allocator::{Allocator, Changes, Counts};
use super::checksum::Crc;
use super::data_file::{DataFile, IoMode, Writer};
use super::free_space::FreeSpace;
use super::open_files::{OPEN_FILES_MAX, OpenFiles};
use super::page_crcs::{self, PageCrcs};
use super::pin::{Pin, ReadGuard, Space, lock, run_of};
use super::run::BlockRun;
use crate::aligned::{AlignedBuffer, BLOCK_BYTES};
use crate::disk::{Dir, Disk, DiskError, OpenMode};
use crate::extent_ref::ExtentRef;
use crate::state::{Poison, Reserve, Share, StoreError};

/// The block size, in the type of file offsets.
pub(super) const BLOCK: u64 = PAGE_BYTES as u64;

/// Up to this many blocks are cheaper to write through the page cache: about 9 us of CPU each, against 40 us for a
/// direct write.
const FEW_BLOCKS_MAX: u32 = 8;

/// The usual maximum size of an extent: a whole chunk.
const LARGE_EXTENT_BYTES: usize = 1 << 20;

/// How data files are laid out.
#[derive(Clone, Copy, Debug)]
pub struct DataConfig {
    /// A data file grows to this many bytes, then the next one begins. A multiple of 4096; at least the largest
    /// extent.
    pub file_bytes: u64,
    /// A data file grows in steps of this many bytes.
    pub step_bytes: u64,
    /// Whether to use direct I/O where the filesystem supports it.
    pub direct: bool,
    /// Free runs shorter than this many bytes are not punched.
    pub punch_bytes_min: u64,
    /// Up to this many bytes of small overwrites stay in memory until the next checkpoint. Further ones are written at
    /// once.
    pub fresh_bytes_max: usize,
}

impl Default for DataConfig {
    fn default() -> Self {
        Self {
            file_bytes: 1 << 30,
            step_bytes: 64 << 20,
            direct: true,
            punch_bytes_min: 256 << 10,
            fresh_bytes_max: 16 << 20,
        }
    }
}

/// Proof that extents are on stable storage (P10, rule 1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtentsSynced {
    through: u64,
}

impl ExtentsSynced {
    /// Whether this extent was complete before the sync began.
    #[must_use]
    pub fn covers(&self, written: &Written) -> bool {
        written.sequence <= self.through
    }
}

/// A fresh extent, held until its pin is dropped; perhaps not durable yet.
#[derive(Debug)]
pub struct Written {
    /// Keeps its space; goes along with the log record.
    pub pin: Pin,
    sequence: u64,
}

/// Bytes of the data files, for statfs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// In use, or waiting to become free.
    pub used: u64,
    /// Free inside the files.
    pub free: u64,
    /// The part of `free` that is punched: writing there needs free space on the disk.
    pub holes: u64,
    /// The part of `used` that is freed by the next checkpoints, or when readers finish.
    pub retired: u64,
    /// The part of `used` that no page map refers to: extents pinned only by the log or a reader.
    pub kept: u64,
}

/// All data files of a node.
#[derive(Debug)]
pub struct DataFiles<D: Dir> {
    dir: Arc<D>,
    config: DataConfig,
    files: Mutex<OpenFiles<D::Disk>>,
    space: Space,
    free_space: FreeSpace,
    sequence: AtomicU64,
    pub(super) page_crcs: PageCrcs,
    poison: Poison,
    /// The buffer of the last extent write, kept for reuse: faulting in new memory costs as much as the copy.
    spare: Mutex<Option<AlignedBuffer>>,
    /// Supplies space when the disk is full.
    reserve: OnceLock<Arc<Reserve<D>>>,
}

fn file_name(file: u32) -> String {
    format!("data-{file:04}")
}

fn blocks_of(bytes: u64) -> u32 {
    u32::try_from(bytes / BLOCK).unwrap_or(u32::MAX)
}

impl<D: Dir> DataFiles<D> {
    /// Opens the existing files. Nothing can be allocated before [`Self::finish_open`].
    pub(crate) fn open(
        dir: Arc<D>,
        config: DataConfig,
        poison: Poison,
    ) -> Result<Self, StoreError> {
        assert!(
            config.file_bytes.is_multiple_of(BLOCK) && config.step_bytes.is_multiple_of(BLOCK),
            "data files are made of whole blocks"
        );
        let mut files = OpenFiles::new();
        let mut space = Allocator::default();
        let mut kept = 0;
        for name in dir.list()? {
            let number = name
                .strip_prefix("data-")
                .and_then(|number| number.parse().ok());
            let Some(file) = number.filter(|file| file_name(*file) == name) else {
                continue;
            };
            let mode = OpenMode {
                create: false,
                direct: config.direct,
            };
            let opened = DataFile::open(&*dir, &name, mode)?;
            space.add_file(file, blocks_of(opened.disk.len()?));
            if kept < OPEN_FILES_MAX {
                // The first sync reports failed writes of an earlier process. Nothing durable refers to those.
                opened.dirty.store(true, Ordering::Release);
                files.insert(file, opened);
                kept += 1;
            }
        }
        Ok(Self {
            dir,
            config,
            files: Mutex::new(files),
            space: Arc::new(Mutex::new(space)),
            free_space: FreeSpace::default(),
            page_crcs: PageCrcs::default(),
            sequence: AtomicU64::new(0),
            poison,
            spare: Mutex::new(None),
            reserve: OnceLock::new(),
        })
    }

    /// Lets accepted writes use the reserve when the disk is full.
    pub(crate) fn use_reserve(&self, reserve: &Arc<Reserve<D>>) {
        let _ = self.reserve.set(Arc::clone(reserve));
    }

    /// Completes the open. `log` lists the extents of the unpurged log, and `withhold` is set if a page map was
    /// unreadable.
    pub(crate) fn finish_open(
        &self,
        log: &[ExtentRef],
        withhold: bool,
    ) -> Result<Vec<Pin>, StoreError> {
        let mut pins = Vec::with_capacity(log.len());
        for extent in log {
            let run = run_of(extent).ok_or(StoreError::CorruptExtent(*extent))?;
            let mut space = self.space();
            if !space.exists(run) {
                return Err(StoreError::DataShort);
            }
            if !space.pin_fits(run) {
                drop(space);
                return Err(StoreError::CorruptExtent(*extent));
            }
            space.pin(run);
            pins.push(Pin {
                space: Arc::clone(&self.space),
                extent: *extent,
            });
        }
        let mut space = self.space();
        if withhold {
            space.withhold();
        }
        space.derive_free();
        drop(space);
        Ok(pins)
    }

    pub(crate) fn space(&self) -> MutexGuard<'_, Allocator> {
        lock(&self.space)
    }

    pub(crate) fn fresh_bytes_max(&self) -> usize {
        self.config.fresh_bytes_max
    }

    fn spare(&self) -> MutexGuard<'_, Option<AlignedBuffer>> {
        self.spare.lock().expect("nothing panics under this lock")
    }

    fn open_files(&self) -> MutexGuard<'_, OpenFiles<D::Disk>> {
        self.files.lock().expect("nothing panics under this lock")
    }

    fn file(&self, file: u32) -> Result<Arc<DataFile<D::Disk>>, StoreError> {
        if let Some(open) = self.open_files().get(file) {
            return Ok(open);
        }
        let mode = OpenMode {
            create: false,
            direct: self.config.direct,
        };
        let open = || DataFile::open(&*self.dir, &file_name(file), mode);
        let opened = open().or_else(|_| {
            // Connections may have taken the last descriptors.
            self.open_files().shrink_to(0);
            open()
        });
        let opened = opened.map_err(|error| self.poison.disk("opening a data file", error))?;
        Ok(self.open_files().insert(file, opened))
    }

    /// Writes bytes to fresh space, padded to whole blocks. `lead` (below 4096) is the offset of the first byte within
    /// its page of the file: data that is aligned this way is later mapped without a copy.
    ///
    /// # Errors
    /// `Full` if no contiguous space is available. Other I/O errors poison the store.
    ///
    /// # Panics
    /// When `bytes` is empty or larger than a data file.
    pub fn write_extent(&self, bytes: &[u8], lead: usize) -> Result<Written, StoreError> {
        self.poison.check()?;
        assert!(
            !bytes.is_empty() && lead < PAGE_BYTES,
            "an extent has bytes, and a lead in a page"
        );
        let count = u32::try_from((lead + bytes.len()).div_ceil(PAGE_BYTES)).expect("it is small");
        let run = self.take(count)?;
        let (crc, pages) = page_crcs::compute(bytes);
        let extent = ExtentRef {
            file: run.file,
            offset: u64::from(run.first) * BLOCK + lead as u64,
            bytes: u32::try_from(bytes.len()).expect("an extent fits a data file"),
            crc,
        };
        assert_eq!(
            run_of(&extent),
            Some(run),
            "an extent covers exactly its blocks"
        );
        self.page_crcs.insert(extent, pages);
        self.space().pin(run);
        let pin = Pin {
            space: Arc::clone(&self.space),
            extent,
        };
        let mut buffer = self
            .spare()
            .take()
            .unwrap_or_else(|| AlignedBuffer::new(LARGE_EXTENT_BYTES));
        buffer.clear();
        buffer.resize(lead);
        buffer.extend(bytes);
        buffer.pad();
        self.write_blocks(run, buffer.as_slice(), Writer::Request)?;
        self.spare().replace(buffer);
        let sequence = self.sequence.fetch_add(1, Ordering::AcqRel) + 1;
        Ok(Written { pin, sequence })
    }

    /// Makes every extent whose write has returned durable; not the pages that wait in memory for a checkpoint.
    ///
    /// # Errors
    /// Any failure poisons the store.
    pub fn sync(&self) -> Result<ExtentsSynced, StoreError> {
        let through = self.sequence.load(Ordering::Acquire);
        if !planted!("extent_after_record") {
            self.sync_files()?;
        }
        Ok(ExtentsSynced { through })
    }

    /// Syncs all data files that were written since their last sync.
    pub(crate) fn sync_files(&self) -> Result<(), StoreError> {
        self.poison.check()?;
        let numbers = self.open_files().numbers();
        for number in numbers {
            let Some(file) = self.open_files().peek(number) else {
                continue;
            };
            file.sync(&self.poison)?;
        }
        // A file may have been closed after another thread's failed sync.
        self.poison.check()
    }

    /// Adds a pin to an extent that is already pinned.
    ///
    /// # Errors
    /// `ExtentGone` if it is not.
    pub fn pin(&self, extent: ExtentRef) -> Result<Pin, StoreError> {
        let run = run_of(&extent).ok_or(StoreError::ExtentGone(extent))?;
        let mut space = self.space();
        if !space.is_pinned(run) {
            return Err(StoreError::ExtentGone(extent));
        }
        space.pin(run);
        Ok(Pin {
            space: Arc::clone(&self.space),
            extent,
        })
    }

    /// Reads a part of an extent that a log record holds, and verifies all of it.
    ///
    /// # Errors
    /// `CorruptExtent` when the bytes are not those written; `ExtentGone`; I/O errors.
    ///
    /// # Panics
    /// When `range` is not inside the extent.
    pub fn read(&self, extent: ExtentRef, range: Range<u32>) -> Result<Bytes, StoreError> {
        assert!(
            range.start <= range.end && range.end <= extent.bytes,
            "a part of the extent"
        );
        let _held = self.pin(extent)?;
        let run = run_of(&extent).expect("a pinned extent is valid");
        let lead = usize::try_from(extent.offset % BLOCK).expect("below a block");
        let mut buffer = vec![0; run.count as usize * PAGE_BYTES];
        for mode in [IoMode::Buffered, IoMode::Direct] {
            if !self.read_blocks(run, mode, &mut buffer)? {
                break;
            }
            let bytes = &buffer[lead..lead + extent.bytes as usize];
            if Crc::of(bytes) == extent.crc {
                let part = &bytes[range.start as usize..range.end as usize];
                return Ok(Bytes::copy_from_slice(part));
            }
        }
        Err(StoreError::CorruptExtent(extent))
    }

    /// Used and free bytes.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let space = self.space();
        #[cfg(test)]
        space.check_invariants();
        let Counts {
            free,
            total,
            retired,
        } = space.counts();
        assert!(space.holes() <= free, "holes are free blocks");
        Usage {
            holes: space.holes() * BLOCK,
            used: (total - free) * BLOCK,
            free: free * BLOCK,
            retired: retired * BLOCK,
            kept: space.only_pinned() * BLOCK,
        }
    }

    /// The bytes of a log record's extent that purging the record would free.
    pub fn kept_by(&self, extent: &ExtentRef) -> u64 {
        run_of(extent).map_or(0, |run| self.space().unmapped(run) * BLOCK)
    }

    /// The bytes that are free on the disk or inside the files.
    ///
    /// # Errors
    /// I/O errors.
    pub fn free_bytes(&self) -> Result<u64, DiskError> {
        self.free_space.get(|| self.measure_free())
    }

    fn measure_free(&self) -> Result<u64, DiskError> {
        let usage = self.usage();
        let on_disk = self.dir.space()?.free;
        Ok(on_disk.saturating_add(usage.free - usage.holes))
    }

    /// Punches up to `budget` bytes of free space, longest runs first, and returns how many. Meant for idle periods and
    /// for refilling the reserve: writing into a hole is slow, and on a full disk it draws on the reserve.
    ///
    /// # Errors
    /// I/O errors, which poison the store.
    pub fn punch_free(&self, budget: u64) -> Result<u64, StoreError> {
        self.punch_runs(budget, self.config.punch_bytes_min)
    }

    /// [`Self::punch_free`] for runs of at least `run_bytes_min`.
    pub(crate) fn punch_runs(&self, budget: u64, run_bytes_min: u64) -> Result<u64, StoreError> {
        self.poison.check()?;
        let least = blocks_of(run_bytes_min).max(1);
        let mut left = blocks_of(budget);
        let mut punched = 0;
        while left >= least {
            let _one = self.free_space.resizing(|| self.measure_free());
            let Some(run) = self.space().take_unpunched(left, least) else {
                break;
            };
            let file = self.file(run.file)?;
            let bytes = u64::from(run.count) * BLOCK;
            let done = file.disk.punch(u64::from(run.first) * BLOCK, bytes);
            match done {
                Ok(()) => self.space().put_hole(run),
                Err(_) => self.space().put_back(run),
            }
            done.map_err(|error| self.poison.disk("punching a data file", error))?;
            left -= run.count;
            punched += bytes;
        }
        Ok(punched)
    }

    /// Whether this many bytes fit only into scattered blocks: no free run is long enough, and the disk has no space for
    /// a new one. [`Self::write_extent`] would then draw on the reserve, or fail.
    #[must_use]
    pub fn fits_only_scattered(&self, bytes: usize) -> bool {
        let count = u32::try_from(bytes.div_ceil(PAGE_BYTES)).unwrap_or(u32::MAX);
        let is_scattered = self.space().has_only_short_runs_for(count);
        is_scattered && self.lacks_disk_space(count)
    }

    /// Whether taking this many more blocks of the disk would leave the database no space to grow.
    fn lacks_disk_space(&self, count: u32) -> bool {
        self.reserve.get().is_some_and(|reserve| {
            let wanted = u64::from(count) * BLOCK + reserve.step();
            reserve.free_beyond().is_ok_and(|free| free < wanted)
        })
    }

    /// Allocates contiguous blocks, growing the files if necessary.
    fn take(&self, count: u32) -> Result<BlockRun, StoreError> {
        loop {
            let taken = self.space().take(count);
            match taken {
                Some(run) => return self.admit(run, count),
                None => self.grow(count)?,
            }
        }
    }

    /// Keeps a run that was just taken, unless it is a hole that the disk has no space for. At least `least` blocks that
    /// are no hole replace it then. Without those, the disk's headroom decides.
    fn admit(&self, run: BlockRun, least: u32) -> Result<BlockRun, StoreError> {
        let is_unbacked = self.space().is_unbacked(run);
        if !is_unbacked || !self.lacks_disk_space(run.count) {
            return Ok(run);
        }
        let backed = self.space().take_backed(least..=run.count);
        if let Some(backed) = backed {
            self.space().put_back(run);
            return Ok(backed);
        }
        if let Some(reserve) = self.reserve.get()
            && let Err(error) = reserve.admit_data(u64::from(run.count) * BLOCK)
        {
            self.space().put_back(run);
            return Err(StoreError::Disk(error));
        }
        Ok(run)
    }

    /// Allocates `count` fresh pages in as few runs as possible, and records them as mapped in `changes`.
    pub(crate) fn take_pages(
        &self,
        count: u32,
        changes: &mut Changes,
    ) -> Result<Vec<BlockRun>, StoreError> {
        self.poison.check()?;
        let mut runs = Vec::new();
        let mut left = count;
        while left > 0 {
            let run = self.take_up_to(left)?;
            self.space().map(run);
            changes.mapped.push(run);
            left -= run.count;
            runs.push(run);
        }
        Ok(runs)
    }

    /// Allocates `count` contiguous blocks if possible, otherwise the largest free run.
    fn take_up_to(&self, count: u32) -> Result<BlockRun, StoreError> {
        {
            let mut space = self.space();
            let contiguous = space.take(count);
            let run = match contiguous {
                None if space.has_spare_pieces() => space.take_some(count),
                found => found,
            };
            drop(space);
            if let Some(run) = run {
                return self.admit(run, 1);
            }
        }
        if self.lacks_disk_space(count)
            && let Some(run) = self.space().take_backed(1..=count)
        {
            return Ok(run);
        }
        match self.take(count) {
            Err(StoreError::Disk(DiskError::Full)) => {
                let some = self.space().take_some(count);
                self.admit(some.ok_or(StoreError::Disk(DiskError::Full))?, 1)
            }
            other => other,
        }
    }

    /// Contiguous blocks if there are any without growing, already counted as mapped.
    pub(crate) fn take_contiguous(&self, count: u32, changes: &mut Changes) -> Option<BlockRun> {
        let mut space = self.space();
        let run = space.take(count)?;
        space.map(run);
        changes.mapped.push(run);
        Some(run)
    }

    /// Adds blocks of a log record's extent to a page map.
    ///
    /// # Panics
    /// When no pin holds them.
    pub(crate) fn map_pinned(&self, run: BlockRun, changes: &mut Changes) {
        let mut space = self.space();
        assert!(
            space.lies_in_a_pin(run),
            "{run:?}: a page map takes over only pinned blocks"
        );
        space.map(run);
        changes.mapped.push(run);
    }

    fn grow(&self, count: u32) -> Result<(), StoreError> {
        let _one = self.free_space.resizing(|| self.measure_free());
        let file_blocks = blocks_of(self.config.file_bytes);
        assert!(count <= file_blocks, "an extent fits a data file");
        let (last, old) = {
            let mut space = self.space();
            if let Some(found) = space.take(count) {
                // Another thread has grown the files meanwhile.
                space.put_back(found);
                return Ok(());
            }
            let last = space.last_file();
            (last, last.map_or(0, |file| space.file_blocks(file)))
        };
        let left = file_blocks.saturating_sub(old);
        let file = match last {
            Some(file) if left > 0 => file,
            Some(file) => self.new_file(file + 1)?,
            None => self.new_file(0)?,
        };
        let old = if Some(file) == last { old } else { 0 };
        // The rest of the file may be smaller than the request. The caller then retries.
        let count = count.min(file_blocks - old);
        let mut step = blocks_of(self.config.step_bytes)
            .max(count)
            .min(file_blocks - old);
        if let Some(reserve) = self.reserve.get()
            && self.lacks_disk_space(step)
        {
            step = count;
            let admitted = reserve.admit_data(u64::from(count) * BLOCK);
            admitted.map_err(StoreError::Disk)?;
        }
        let disk = self.file(file)?;
        let allocate = |blocks: u32| {
            disk.disk
                .allocate(u64::from(old) * BLOCK, u64::from(blocks) * BLOCK)
        };
        let grown = match allocate(step) {
            Err(DiskError::Full) if step > count => allocate(count).map(|()| count),
            other => other.map(|()| step),
        };
        // An accepted write must be stored. A full disk rejects requests earlier, when they arrive (P10).
        let grown = match (grown, self.reserve.get()) {
            (Err(DiskError::Full), Some(reserve)) => reserve
                .growing(Share::Data, || allocate(count))
                .map(|()| count),
            (grown, _) => grown,
        };
        let grown = grown.map_err(|error| self.poison.disk("growing a data file", error))?;
        disk.dirty.store(true, Ordering::Release);
        self.space().grow(file, old + grown);
        Ok(())
    }

    fn new_file(&self, file: u32) -> Result<u32, StoreError> {
        let mode = OpenMode {
            create: true,
            direct: self.config.direct,
        };
        let made = DataFile::open(&*self.dir, &file_name(file), mode);
        let made = made.map_err(|error| self.poison.disk("creating a data file", error))?;
        // The file's name must be durable before any of its content matters.
        self.dir
            .sync()
            .map_err(|error| self.poison.sync("sync of the directory", error))?;
        self.open_files().insert(file, made);
        Ok(file)
    }

    /// Writes whole blocks; `bytes` is aligned and as long as the run. If the filesystem has no space for a hole, the
    /// reserve supplies it, up to the writer's share.
    pub(crate) fn write_blocks(
        &self,
        run: BlockRun,
        bytes: &[u8],
        by: Writer,
    ) -> Result<(), StoreError> {
        assert_eq!(
            bytes.len(),
            run.count as usize * PAGE_BYTES,
            "a run is written whole"
        );
        assert!(
            bytes.as_ptr().addr().is_multiple_of(BLOCK_BYTES),
            "blocks are written from aligned memory"
        );
        let file = self.file(run.file)?;
        let excess = self.open_files().shrink_to(OPEN_FILES_MAX);
        excess.map_or(Ok(()), |oldest| oldest.sync(&self.poison))?;
        let mode = self.write_mode(run);
        let share = match by {
            Writer::Request => Share::Data,
            // Deleted data frees no space until a checkpoint succeeds.
            Writer::Checkpoint => Share::Database,
        };
        let write = || file.write(by, mode, u64::from(run.first) * BLOCK, bytes);
        let written = match (write(), self.reserve.get()) {
            // The run is a hole, and an accepted write must be stored (P10).
            (Err(DiskError::Full), Some(reserve)) => reserve.growing(share, write),
            (written, _) => written,
        };
        file.dirty.store(true, Ordering::Release);
        written.map_err(|error| self.poison.disk("writing file data", error))?;
        self.space().written(run);
        Ok(())
    }

    /// Short runs are buffered, unless this process has not written them yet: a failure to allocate or convert their
    /// extents would show only at the sync or, on ext4, not at all.
    fn write_mode(&self, run: BlockRun) -> IoMode {
        if run.count <= FEW_BLOCKS_MAX && !self.space().is_raw(run) {
            IoMode::Buffered
        } else {
            IoMode::Direct
        }
    }

    /// Reads blocks into the start of `buffer`. Returns false if their file is missing or too short.
    pub(crate) fn read_blocks(
        &self,
        run: BlockRun,
        mode: IoMode,
        buffer: &mut [u8],
    ) -> Result<bool, StoreError> {
        if self.space().file_blocks(run.file) == 0 {
            return Ok(false);
        }
        let file = self.file(run.file)?;
        // Memory is checked before the disk: a block that has left memory by now is on the disk.
        let fresh = self.space().fresh.of(run);
        let buffer = &mut buffer[..run.count as usize * PAGE_BYTES];
        if fresh.len() < run.count as usize {
            let offset = u64::from(run.first) * BLOCK;
            match file.read(mode, offset, buffer) {
                Ok(()) => {}
                Err(DiskError::UnexpectedEnd(_)) => return Ok(false),
                Err(error) => return Err(StoreError::Disk(error)),
            }
        }
        for (place, bytes) in fresh {
            let at = place * PAGE_BYTES;
            buffer[at..at + PAGE_BYTES].copy_from_slice(&bytes);
        }
        Ok(true)
    }

    /// Whether [`Self::read_blocks`] would probably block on the disk.
    pub(crate) fn read_waits(&self, run: BlockRun) -> bool {
        let in_memory = self.space().fresh.of(run).len() == run.count as usize;
        let bytes = u64::from(run.count) * BLOCK;
        let file = self.open_files().peek(run.file);
        !in_memory && file.is_none_or(|file| !file.is_at_hand(u64::from(run.first) * BLOCK, bytes))
    }

    pub(crate) fn commit(&self, changes: Changes) {
        self.space().commit(changes);
    }

    pub(crate) fn abort(&self, changes: Changes) {
        self.space().abort(changes);
    }

    /// Hands the blocks in memory to a checkpoint. Returns the first epoch that it does not cover.
    pub(crate) fn freeze(&self) -> u64 {
        self.space().freeze()
    }

    pub(crate) fn durable_through(&self, epoch: u64) {
        let mut space = self.space();
        space.durable_through(epoch);
        #[cfg(test)]
        space.check_invariants();
    }

    pub(crate) fn enter(&self) -> ReadGuard {
        let epoch = self.space().enter();
        ReadGuard {
            space: Arc::clone(&self.space),
            epoch,
        }
    }
}
