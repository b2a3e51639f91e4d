//! What is on the disk, and what each operation does to it.

use std::collections::BTreeMap;
use std::ops::Range;

use crc_fast::crc32_iscsi;
use polyfs_disk::encryption::StoreCipher;
use polyfs_disk::{DiskError, Space};

use crate::chance::Chance;
use crate::faults::{DiskStats, Faults};
use crate::moments::Moment;
use crate::pages::{Change, PAGE, Pages};
use crate::power::LossMode;

/// A file, whatever its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct FileId(pub(crate) u64);

/// One file: what the machine sees, what would survive a power cut for sure, and the changes between the two.
#[derive(Clone, Debug, Default)]
pub(crate) struct File {
    pub(crate) view: Pages,
    pub(crate) durable: Pages,
    pub(crate) changes: Vec<Change>,
    pub(crate) handles: usize,
    /// Pages with read errors: the number of reads so far, and the reads that fail.
    pub(crate) worn: BTreeMap<u64, (u32, Range<u32>)>,
    pub(crate) bytes_written: usize,
    /// The writes through handles that are not direct.
    pub(crate) cached_writes: u64,
}

/// A change to the names of a directory.
#[derive(Clone, Debug)]
pub(crate) enum NameChange {
    /// A new file got a name.
    Create(String, FileId),
    /// A file went from one name to another, replacing what was there.
    Rename(String, String, FileId),
    /// A name was taken off a file.
    Remove(String, FileId),
}

/// The whole disk of a machine.
#[derive(Clone, Debug)]
pub struct Media {
    pub(crate) chance: Chance,
    pub(crate) cipher: Option<StoreCipher>,
    /// Whose disk it is, for the trace.
    pub(crate) machine: u64,
    pub(crate) files: BTreeMap<FileId, File>,
    pub(crate) names: BTreeMap<String, FileId>,
    pub(crate) durable_names: BTreeMap<String, FileId>,
    pub(crate) name_changes: Vec<NameChange>,
    pub(crate) boot: u64,
    /// Whether a boot of this machine has it in use.
    pub(crate) in_use: bool,
    /// What was not synced is in some cache: it outlives a program that is killed.
    pub(crate) powered: bool,
    pub faults: Faults,
    pub stats: DiskStats,
    /// What a power cut would have found at each write and sync, if that is remembered.
    pub moments: Option<Vec<Moment>>,
    pub(crate) next_file: u64,
    /// The number of changes and syncs.
    pub(crate) operations: u64,
    pub(crate) direct_read_bytes: usize,
}

fn io_error(what: &str) -> DiskError {
    DiskError::Failed(format!("simulated {what} error"))
}

impl Media {
    /// An empty disk that is switched off.
    pub fn new(machine: u64, chance: Chance) -> Self {
        Self {
            chance,
            cipher: None,
            machine,
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            name_changes: Vec::new(),
            boot: 0,
            in_use: false,
            powered: false,
            faults: Faults::default(),
            stats: DiskStats::default(),
            moments: None,
            next_file: 0,
            operations: 0,
            direct_read_bytes: 0,
        }
    }

    pub(crate) fn is_of_boot(&self, boot: u64) -> bool {
        self.in_use && self.boot == boot
    }

    /// Whether a file's name begins like this.
    pub(crate) fn is_called(&self, file: FileId, prefix: &str) -> bool {
        let mut names = self.names.iter();
        names.any(|(name, named)| *named == file && name.starts_with(prefix))
    }

    pub(crate) fn file(&mut self, file: FileId) -> &mut File {
        self.files
            .get_mut(&file)
            .expect("a file lives as long as a handle of the same boot")
    }

    pub(crate) fn named(&mut self, name: &str) -> &mut File {
        let id = self.names.get(name);
        self.file(*id.unwrap_or_else(|| panic!("there is no file {name}")))
    }

    /// Counts a change or a sync. Fails if the boot is to end with it.
    pub(crate) fn count_operation(&mut self) -> Result<(), DiskError> {
        self.operations += 1;
        if self.faults.stops_at.is_some_and(|at| self.operations >= at) {
            self.in_use = false;
            return Err(DiskError::PowerLost);
        }
        Ok(())
    }

    fn record(&self, what: &'static str, file: FileId, numbers: [u64; 3]) {
        let [a, b, c] = numbers;
        self.chance.record(what, &[self.machine, file.0, a, b, c]);
    }

    // Names.

    pub(crate) fn open(&mut self, name: &str, create: bool) -> Result<FileId, DiskError> {
        let id = match self.names.get(name) {
            Some(id) => *id,
            None if create => {
                self.next_file += 1;
                let id = FileId(self.next_file);
                self.files.insert(id, File::default());
                self.names.insert(name.to_owned(), id);
                self.name_changes
                    .push(NameChange::Create(name.to_owned(), id));
                self.record("create", id, [0; 3]);
                self.count_operation()?;
                id
            }
            None => return Err(DiskError::NotFound(name.to_owned())),
        };
        self.file(id).handles += 1;
        Ok(id)
    }

    pub(crate) fn close(&mut self, file: FileId) {
        self.file(file).handles -= 1;
        self.forget_nameless();
    }

    pub(crate) fn list(&self) -> Vec<String> {
        self.names.keys().cloned().collect()
    }

    pub(crate) fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        let Some(id) = self.names.remove(from) else {
            return Err(DiskError::NotFound(from.to_owned()));
        };
        self.names.insert(to.to_owned(), id);
        self.name_changes
            .push(NameChange::Rename(from.to_owned(), to.to_owned(), id));
        self.record("rename", id, [0; 3]);
        Ok(())
    }

    pub(crate) fn remove(&mut self, name: &str) -> Result<(), DiskError> {
        let Some(id) = self.names.remove(name) else {
            return Err(DiskError::NotFound(name.to_owned()));
        };
        self.name_changes
            .push(NameChange::Remove(name.to_owned(), id));
        self.record("remove", id, [0; 3]);
        Ok(())
    }

    pub(crate) fn sync_names(&mut self) -> Result<(), DiskError> {
        self.remember_moment();
        self.burn_fuse()?;
        if self.faults.sync.strikes() {
            return Err(io_error("sync"));
        }
        self.stats.syncs += 1;
        self.record("sync names", FileId(0), [0; 3]);
        self.name_changes.clear();
        self.durable_names = self.names.clone();
        self.forget_nameless();
        Ok(())
    }

    /// Frees files that have no name, no handle, and no name to come back to.
    fn forget_nameless(&mut self) {
        let (names, durable) = (&self.names, &self.durable_names);
        self.files.retain(|id, file| {
            file.handles > 0
                || names.values().any(|named| named == id)
                || durable.values().any(|named| named == id)
        });
    }

    // Bytes.

    pub(crate) fn len(&mut self, file: FileId) -> u64 {
        self.file(file).view.len()
    }

    pub(crate) fn read(
        &mut self,
        file: FileId,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), DiskError> {
        let pages = offset / PAGE as u64
            ..offset
                .saturating_add(buffer.len() as u64)
                .div_ceil(PAGE as u64);
        let mut is_worn = false;
        for (_, (reads, failing)) in self.file(file).worn.range_mut(pages) {
            is_worn |= failing.contains(reads);
            *reads += 1;
        }
        if self.faults.read.strikes() || is_worn {
            return Err(io_error("read"));
        }
        let view = &self.file(file).view;
        if buffer.is_empty() {
            return Ok(());
        }
        if offset.saturating_add(buffer.len() as u64) > view.len() {
            return Err(DiskError::UnexpectedEnd(offset));
        }
        view.read(offset, buffer);
        Ok(())
    }

    fn change(&mut self, file: FileId, change: Change) {
        let file = self.file(file);
        change.apply(&mut file.view);
        file.changes.push(change);
    }

    pub(crate) fn write(
        &mut self,
        file: FileId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), DiskError> {
        let crc = u64::from(crc32_iscsi(bytes));
        self.record("write", file, [offset, bytes.len() as u64, crc]);
        self.stats.writes += 1;
        if self.faults.write.strikes() {
            // Some of it may have got through before the error.
            let part = ..self.chance.index(bytes.len() + 1);
            self.change(file, Change::Write(offset, bytes[part].to_vec()));
            return Err(io_error("write"));
        }
        if self.is_full(file, offset, bytes.len() as u64) {
            let part = ..self.room_for(file, offset, bytes.len());
            self.change(file, Change::Write(offset, bytes[part].to_vec()));
            return Err(DiskError::Full);
        }
        let offset = self.maybe_misdirect(file, offset, bytes.len() as u64);
        self.change(file, Change::Write(offset, bytes.to_vec()));
        self.remember_moment();
        self.burn_fuse()
    }

    /// Where a write really goes: elsewhere in the same file, if that was asked for and there is an elsewhere.
    fn maybe_misdirect(&mut self, file: FileId, offset: u64, bytes: u64) -> u64 {
        let Some(prefix) = &self.faults.misdirect else {
            return offset;
        };
        let is_it = self.is_called(file, prefix);
        let len = self.file(file).view.len();
        if !is_it || bytes == 0 || len < bytes + PAGE as u64 {
            return offset;
        }
        self.faults.misdirect = None;
        self.stats.misdirected += 1;
        let places = (len - bytes) / PAGE as u64 + 1;
        let mut wrong = self.chance.below(places) * PAGE as u64;
        if wrong == offset {
            wrong = if offset == 0 { PAGE as u64 } else { 0 };
        }
        self.record("misdirected", file, [offset, bytes, wrong]);
        wrong
    }

    pub(crate) fn set_len(&mut self, file: FileId, len: u64) -> Result<(), DiskError> {
        let before = self.file(file).view.len();
        self.record("set length", file, [before, len, 0]);
        self.change(file, Change::Length(before, len));
        Ok(())
    }

    pub(crate) fn allocate(
        &mut self,
        file: FileId,
        offset: u64,
        bytes: u64,
    ) -> Result<(), DiskError> {
        if self.is_full(file, offset, bytes) {
            return Err(DiskError::Full);
        }
        self.record("allocate", file, [offset, bytes, 0]);
        self.change(file, Change::Allocate(offset, bytes));
        Ok(())
    }

    pub(crate) fn punch(&mut self, file: FileId, offset: u64, bytes: u64) -> Result<(), DiskError> {
        if self.faults.cannot_punch {
            return Err(DiskError::Full);
        }
        self.record("punch", file, [offset, bytes, 0]);
        self.change(file, Change::Punch(offset, bytes));
        Ok(())
    }

    pub(crate) fn sync_file(&mut self, id: FileId) -> Result<(), DiskError> {
        self.remember_moment();
        self.burn_fuse()?;
        self.cut_power_in_sync(id)?;
        self.record("sync", id, [0; 3]);
        if self.faults.sync.strikes() {
            self.fail_sync(id);
            return Err(io_error("sync"));
        }
        if let Some((_, error)) = self.faults.sync_error.take_if(|(left, _)| *left == 0) {
            self.settle_file(id, LossMode::Shuffled);
            return Err(error);
        }
        if let Some((left, _)) = &mut self.faults.sync_error {
            *left -= 1;
        }
        self.stats.syncs += 1;
        let file = self.file(id);
        for change in std::mem::take(&mut file.changes) {
            let (offset, bytes) = change.range();
            file.durable.adopt(&file.view, offset, bytes);
        }
        Ok(())
    }

    /// A failed sync, as Linux has it: some changes got through, some may get through yet, and some never will, though
    /// the machine goes on to read them from its cache and the next sync succeeds.
    fn fail_sync(&mut self, id: FileId) {
        for change in std::mem::take(&mut self.file(id).changes) {
            match self.chance.below(3) {
                0 => change.apply(&mut self.file(id).durable),
                1 => self.file(id).changes.push(change),
                _ => {}
            }
        }
    }

    // Room.

    /// Bytes on it.
    pub fn used(&self) -> u64 {
        let pages = self.files.values().map(|file| file.view.count());
        pages.sum::<u64>() * PAGE as u64
    }

    pub(crate) fn space(&self) -> Space {
        let total = self.faults.capacity.unwrap_or(1 << 40);
        Space {
            free: total.saturating_sub(self.used()),
            total,
        }
    }

    fn is_full(&mut self, file: FileId, offset: u64, bytes: u64) -> bool {
        let missing = self.file(file).view.missing(offset, bytes) * PAGE as u64;
        missing > 0 && missing > self.space().free
    }

    /// How much of a write fits.
    fn room_for(&mut self, file: FileId, offset: u64, bytes: usize) -> usize {
        let mut fits = 0;
        while fits < bytes && !self.is_full(file, offset, fits as u64 + 1) {
            fits = bytes.min(fits + PAGE);
        }
        if self.is_full(file, offset, fits as u64) {
            fits = fits.saturating_sub(PAGE);
        }
        fits
    }

    // Damage.

    /// Flips a bit of a byte, on the disk and in the cache, unless its page holds only zeros.
    ///
    /// # Panics
    /// When there is no such file.
    pub fn rot(&mut self, name: &str, offset: u64) {
        let bit = u32::try_from(self.chance.below(8)).expect("below 8");
        let file = self.named(name);
        file.view.flip(offset, bit);
        file.durable.flip(offset, bit);
        self.chance
            .record("rot", &[self.machine, self.names[name].0, offset]);
    }

    /// The pages that hold bytes other than zero, in the files whose names have this prefix.
    pub fn written_pages(&self, prefix: &str) -> Vec<(String, u64)> {
        let named = self
            .names
            .iter()
            .filter(|(name, _)| name.starts_with(prefix));
        named
            .flat_map(|(name, id)| {
                self.files[id]
                    .view
                    .contents()
                    .map(|(page, _)| (name.clone(), page))
            })
            .collect()
    }

    /// Counts one write or sync towards the power failure that was asked for.
    fn burn_fuse(&mut self) -> Result<(), DiskError> {
        match &mut self.faults.power_fails_after {
            None => Ok(()),
            Some(0) => {
                self.cut_power();
                Err(DiskError::PowerLost)
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }
}
