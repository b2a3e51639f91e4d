//! An in-memory directory that simulates power failures, for tests.
//!
//! It follows the model of [`crate::disk`]. A synced write survives. Unsynced writes are kept, lost or torn at any
//! bytes, in any order. Each unsynced directory change is kept or lost. A failed sync decides the fate of its writes,
//! and later syncs do not repair them. A seed determines every choice.

#[doc(hidden)]
pub mod pages;

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use polyfs_collections::{SortedMap, SortedSet};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use self::pages::{Change, Pages};
use crate::aligned::BLOCK_BYTES;
use crate::disk::{Dir, Disk, DiskError, OpenMode, Space};
use crate::encryption::{FileCipher, StoreCipher};

/// A small deterministic random number generator (splitmix64), for reproducible tests.
#[derive(Clone, Debug)]
pub struct Rng(SplitMix64);

impl Rng {
    /// The same seed gives the same sequence.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    /// The next 64 bits.
    pub fn roll(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `bound`, which is not 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.roll() % bound
    }

    /// As [`Self::below`], for lengths and positions.
    pub fn below_len(&mut self, bound: usize) -> usize {
        usize::try_from(self.below(bound as u64)).expect("below a usize")
    }
}

#[derive(Debug, Default)]
struct File {
    durable: Pages,
    current: Pages,
    pending: Vec<Change>,
    /// Blocks that `set_len` added or `punch` freed, and that were not allocated or written since. They take no space.
    holes: SortedSet<usize>,
}

impl File {
    fn len(&self) -> usize {
        position(self.current.len())
    }

    /// Its allocated size in bytes.
    fn takes(&self) -> usize {
        self.len() - self.holes.len() * BLOCK_BYTES
    }

    /// The holes that a write to this range would fill.
    fn holes_in(&self, offset: usize, end: usize) -> Vec<usize> {
        let blocks = offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES).max(offset / BLOCK_BYTES);
        self.holes.range(blocks).copied().collect()
    }
}

#[derive(Clone, Debug)]
enum NameChange {
    Link(String, u64),
    Rename(String, String, u64),
    Remove(String),
}

#[derive(Debug, Default)]
struct Machine {
    files: SortedMap<u64, File>,
    next_file: u64,
    names: SortedMap<String, u64>,
    names_durable: SortedMap<String, u64>,
    names_pending: Vec<NameChange>,
    capacity: Option<u64>,
    headroom_bytes: u64,
    operations: u64,
    cut_at: Option<u64>,
    syncs: u64,
    fail_sync_at: Option<(u64, DiskError)>,
    cached_writes: SortedMap<u64, u64>,
    bytes_written: SortedMap<u64, usize>,
    /// The bytes read through direct handles.
    direct_read_bytes: usize,
    is_cache_cold: bool,
    power_lost: bool,
    cannot_punch: bool,
    cipher: Option<StoreCipher>,
    seed: u64,
    /// Blocks with read errors, by file and block: the number of reads so far, and the reads that fail.
    worn: SortedMap<(u64, usize), (u32, Range<u32>)>,
}

/// A directory of files in memory. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct MemoryDir {
    machine: Arc<Mutex<Machine>>,
}

/// An open file of a [`MemoryDir`]. Direct handles check alignment and panic where a real one would fail.
#[derive(Clone, Debug)]
pub struct MemoryDisk {
    machine: Arc<Mutex<Machine>>,
    file: u64,
    direct: bool,
    cipher: FileCipher,
}

impl MemoryDir {
    /// An empty directory without limit; `seed` decides what a failed sync leaves behind.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let dir = Self::default();
        dir.lock().seed = seed;
        dir
    }

    /// Encrypts the files that are opened from now on, also after a restart.
    pub fn encrypt(&self, cipher: StoreCipher) {
        self.lock().cipher = Some(cipher);
    }

    /// How many changes and syncs there have been.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// Cuts the power at the `after`-th change or sync from now (1 is the next). That call is left half done, and it
    /// and all later ones return `PowerLost`.
    pub fn cut_power_after(&self, after: u64) {
        let mut machine = self.lock();
        machine.cut_at = Some(machine.operations + after);
    }

    /// Lets the `after`-th sync of a file from now on fail (1 is the very next).
    pub fn fail_sync_after(&self, after: u64) {
        self.fail_sync_with(after, DiskError::Failed("the sync failed".into()));
    }

    /// As [`Self::fail_sync_after`], with a given error.
    pub fn fail_sync_with(&self, after: u64, error: DiskError) {
        let mut machine = self.lock();
        machine.fail_sync_at = Some((machine.syncs + after, error));
    }

    /// How many writes of a file went through handles that are not direct.
    #[must_use]
    pub fn cached_writes(&self, name: &str) -> u64 {
        let machine = self.lock();
        let file = machine.names.get(name);
        let writes = file.and_then(|file| machine.cached_writes.get(file));
        writes.copied().unwrap_or(0)
    }

    /// Sets whether all files report that their content is not in the page cache.
    #[cfg(test)]
    pub(crate) fn set_cache_cold(&self, is_cold: bool) {
        self.lock().is_cache_cold = is_cold;
    }

    /// The number of open files and of clones of this directory.
    #[cfg(test)]
    pub(crate) fn handles(&self) -> usize {
        Arc::strong_count(&self.machine)
    }

    /// The bytes read through direct handles since the last call.
    #[cfg(test)]
    pub(crate) fn take_direct_read_bytes(&self) -> usize {
        std::mem::take(&mut self.lock().direct_read_bytes)
    }

    /// The bytes written to a file since the last restart.
    #[must_use]
    pub fn bytes_written(&self, name: &str) -> usize {
        let machine = self.lock();
        machine
            .names
            .get(name)
            .and_then(|file| machine.bytes_written.get(file))
            .copied()
            .unwrap_or(0)
    }

    /// Limits the sum of all files' lengths, less their holes, in bytes.
    pub fn set_capacity(&self, bytes: u64) {
        self.lock().capacity = Some(bytes);
    }

    /// Sets [`Dir::headroom_bytes`] until the next restart.
    pub fn set_headroom(&self, bytes: u64) {
        self.lock().headroom_bytes = bytes;
    }

    /// Until the next restart, the filesystem does not support hole punching.
    pub fn disable_punch(&self) {
        self.lock().cannot_punch = true;
    }

    /// Cuts the power, and returns the directory as the next start finds it. Old handles return `PowerLost`.
    #[must_use]
    pub fn restart(&self, seed: u64) -> Self {
        let mut machine = self.lock();
        machine.power_lost = true;
        let mut rng = Rng::new(seed);
        let mut names = machine.names_durable.clone();
        for change in &machine.names_pending {
            if rng.below(2) == 0 {
                apply_name(&mut names, change);
            }
        }
        let files = machine
            .files
            .iter()
            .map(|(number, file)| {
                let mut image = file.durable.clone();
                settle(&mut image, &file.pending, &mut rng);
                let mut holes = file.holes.clone();
                drop(holes.split_off(&(position(image.len()) / BLOCK_BYTES)));
                (
                    *number,
                    File {
                        durable: image.clone(),
                        current: image,
                        pending: Vec::new(),
                        holes,
                    },
                )
            })
            .collect();
        let next = Machine {
            files,
            next_file: machine.next_file,
            names_durable: names.clone(),
            names,
            capacity: machine.capacity,
            seed: rng.roll(),
            worn: machine.worn.clone(),
            cipher: machine.cipher.clone(),
            ..Machine::default()
        };
        Self {
            machine: Arc::new(Mutex::new(next)),
        }
    }

    /// Destroys the directory and frees its memory, even if handles remain. They return `PowerLost`.
    pub fn scrap(&self) {
        let mut machine = self.lock();
        machine.power_lost = true;
        machine.files.clear();
    }

    /// Flips bits of a stored byte, to simulate bit rot.
    ///
    /// # Panics
    /// When there is no such byte.
    pub fn flip(&self, name: &str, offset: usize, bits: u8) {
        let mut machine = self.lock();
        let number = *machine.names.get(name).expect("the file exists");
        let file = machine
            .files
            .get_mut(&number)
            .expect("a name leads to a file");
        assert!(offset < file.len(), "the byte exists");
        let (offset, mut byte) = (offset as u64, [0]);
        for image in [&mut file.current, &mut file.durable] {
            if offset < image.len() {
                image.read(offset, &mut byte);
                image.write(offset, &[byte[0] ^ bits]);
            }
        }
    }

    /// From now on every read of the block with this byte fails, over restarts too.
    ///
    /// # Panics
    /// When there is no such file.
    pub fn wear_out(&self, name: &str, offset: usize) {
        self.fail_reads(name, offset, 0..u32::MAX);
    }

    /// As [`Self::wear_out`], for only some reads of the block; 0 is the next one.
    ///
    /// # Panics
    /// When there is no such file.
    pub fn fail_reads(&self, name: &str, offset: usize, which: Range<u32>) {
        let mut machine = self.lock();
        let number = *machine.names.get(name).expect("the file exists");
        let block = (number, offset / BLOCK_BYTES);
        machine.worn.insert(block, (0, which));
    }

    /// A file's current content.
    ///
    /// # Panics
    /// When there is no such file.
    #[must_use]
    pub fn image(&self, name: &str) -> Vec<u8> {
        let machine = self.lock();
        let number = machine.names.get(name).expect("the file exists");
        let file = &machine.files[number];
        let mut bytes = vec![0; file.len()];
        file.current.read(0, &mut bytes);
        bytes
    }

    /// Creates or replaces a file, durably.
    pub fn put_image(&self, name: &str, bytes: Vec<u8>) {
        let mut machine = self.lock();
        let number = machine.next_file;
        machine.next_file += 1;
        let mut image = Pages::default();
        image.write(0, &bytes);
        let file = File {
            durable: image.clone(),
            current: image,
            ..File::default()
        };
        machine.files.insert(number, file);
        machine.names.insert(name.into(), number);
        machine.names_durable.insert(name.into(), number);
    }

    fn lock(&self) -> MutexGuard<'_, Machine> {
        self.machine
            .lock()
            .expect("no test goes on after a panic under the lock")
    }
}

impl Machine {
    fn alive(&self) -> Result<(), DiskError> {
        if self.power_lost {
            Err(DiskError::PowerLost)
        } else {
            Ok(())
        }
    }

    /// Counts a change or sync. Returns whether the power fails during it.
    fn step(&mut self) -> Result<bool, DiskError> {
        self.alive()?;
        self.operations += 1;
        self.power_lost = self.cut_at.is_some_and(|at| self.operations >= at);
        Ok(self.power_lost)
    }

    fn change(&mut self, number: u64, change: Change) -> Result<(), DiskError> {
        let cut = self.step()?;
        let used: usize = self.files.values().map(File::takes).sum();
        let file = self.files.get_mut(&number).expect("an open file exists");
        let (offset, bytes) = change.range();
        let (offset, end, len) = (position(offset), position(offset + bytes), file.len());
        let (filled, grows) = match &change {
            Change::Write(..) | Change::Allocate(..) => {
                (file.holes_in(offset, end), end.saturating_sub(len))
            }
            Change::Length(..) | Change::Punch(..) => (Vec::new(), 0),
        };
        let more = grows + filled.len() * BLOCK_BYTES;
        let fits = |capacity| (used + more) as u64 <= capacity;
        if more > 0 && !self.capacity.is_none_or(fits) {
            return Err(DiskError::Full);
        }
        for block in filled {
            file.holes.remove(&block);
        }
        if let Change::Length(_, to) = change {
            let to = position(to);
            drop(file.holes.split_off(&(to / BLOCK_BYTES)));
            file.holes
                .extend(len.div_ceil(BLOCK_BYTES)..to / BLOCK_BYTES);
        }
        if let Change::Punch(..) = change {
            file.holes
                .extend(offset.div_ceil(BLOCK_BYTES)..end.min(len) / BLOCK_BYTES);
        }
        change.apply(&mut file.current);
        file.pending.push(change);
        if cut {
            Err(DiskError::PowerLost)
        } else {
            Ok(())
        }
    }

    fn rename_names(&mut self, change: NameChange) -> Result<(), DiskError> {
        let cut = self.step()?;
        apply_name(&mut self.names, &change);
        self.names_pending.push(change);
        if cut {
            Err(DiskError::PowerLost)
        } else {
            Ok(())
        }
    }
}

fn apply_name(names: &mut SortedMap<String, u64>, change: &NameChange) {
    match change {
        NameChange::Link(name, file) => {
            names.insert(name.clone(), *file);
        }
        NameChange::Rename(from, to, file) => {
            names.remove(from);
            names.insert(to.clone(), *file);
        }
        NameChange::Remove(name) => {
            names.remove(name);
        }
    }
}

/// Decides what unsynced changes leave on the medium: each kept, lost or torn, in any order.
fn settle(image: &mut Pages, pending: &[Change], rng: &mut Rng) {
    let mut order: Vec<&Change> = pending.iter().collect();
    for last in (1..order.len()).rev() {
        order.swap(last, rng.below_len(last + 1));
    }
    for change in order {
        match (rng.below(4), change) {
            (0, _) => {}
            (1, Change::Write(offset, bytes)) if !bytes.is_empty() => {
                tear(image, *offset, bytes, rng);
            }
            _ => change.apply(image),
        }
    }
}

/// Writes random parts of `bytes`.
fn tear(image: &mut Pages, offset: u64, bytes: &[u8], rng: &mut Rng) {
    let mut at = 0;
    let mut keep = rng.below(2) == 0;
    while at < bytes.len() {
        let longest = if rng.below(2) == 0 {
            bytes.len()
        } else {
            BLOCK_BYTES
        };
        let end = (at + 1 + rng.below_len(longest)).min(bytes.len());
        if keep {
            image.write(offset + at as u64, &bytes[at..end]);
        }
        keep = !keep;
        at = end;
    }
}

fn position(offset: u64) -> usize {
    usize::try_from(offset).expect("files in memory are small")
}

impl Disk for MemoryDisk {
    fn len(&self) -> Result<u64, DiskError> {
        let machine = self.lock();
        machine.alive()?;
        Ok(machine.files[&self.file].current.len())
    }

    fn is_at_hand(&self, _: u64, _: u64) -> bool {
        !self.lock().is_cache_cold
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.check_alignment(offset, buffer);
        let read = |offset, buffer: &mut [u8]| self.read_stored(offset, buffer);
        self.cipher.read(offset, buffer, &read)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.check_alignment(offset, bytes);
        let write = |stored: &[u8]| self.write_stored(offset, stored);
        self.cipher.write(offset, bytes, &write)
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        let mut machine = self.lock();
        if machine.step()? {
            return Err(DiskError::PowerLost);
        }
        machine.syncs += 1;
        let syncs = machine.syncs;
        let fails = machine.fail_sync_at.take_if(|(at, _)| *at == syncs);
        let mut rng = Rng::new(machine.seed ^ machine.syncs);
        let file = machine
            .files
            .get_mut(&self.file)
            .expect("an open file exists");
        let pending = std::mem::take(&mut file.pending);
        if let Some((_, error)) = fails {
            settle(&mut file.durable, &pending, &mut rng);
            return Err(error);
        }
        for change in &pending {
            change.apply(&mut file.durable);
        }
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> Result<(), DiskError> {
        let change = Change::Length(self.len()?, bytes);
        self.lock().change(self.file, change)
    }

    fn allocate(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        let change = Change::Allocate(offset, bytes);
        self.lock().change(self.file, change)
    }

    fn punch(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        if self.lock().cannot_punch {
            return Err(DiskError::Full);
        }
        let change = Change::Punch(offset, bytes);
        self.lock().change(self.file, change)
    }
}

impl MemoryDisk {
    fn read_stored(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.check_alignment(offset, buffer);
        let mut machine = self.lock();
        machine.alive()?;
        machine.direct_read_bytes += if self.direct { buffer.len() } else { 0 };
        let start = position(offset);
        let first = (self.file, start / BLOCK_BYTES);
        let end = (self.file, (start + buffer.len()).div_ceil(BLOCK_BYTES));
        let mut fails = false;
        for (_, (reads, failing)) in machine.worn.range_mut(first..end) {
            fails |= failing.contains(reads);
            *reads += 1;
        }
        if fails {
            return Err(DiskError::Failed("input/output error".into()));
        }
        let image = &machine.files[&self.file].current;
        if start + buffer.len() > position(image.len()) {
            return Err(DiskError::UnexpectedEnd(offset));
        }
        image.read(offset, buffer);
        Ok(())
    }

    fn write_stored(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.check_alignment(offset, bytes);
        *self.lock().bytes_written.entry(self.file).or_default() += bytes.len();
        if !self.direct {
            *self.lock().cached_writes.entry(self.file).or_default() += 1;
        }
        let change = Change::Write(offset, bytes.to_vec());
        self.lock().change(self.file, change)
    }

    fn lock(&self) -> MutexGuard<'_, Machine> {
        self.machine
            .lock()
            .expect("no test goes on after a panic under the lock")
    }

    fn check_alignment(&self, offset: u64, bytes: &[u8]) {
        if self.direct {
            assert!(
                position(offset).is_multiple_of(BLOCK_BYTES)
                    && bytes.len().is_multiple_of(BLOCK_BYTES)
                    && bytes.as_ptr().align_offset(BLOCK_BYTES) == 0,
                "direct I/O is aligned: offset {offset}, {} bytes",
                bytes.len()
            );
        }
    }
}

impl Dir for MemoryDir {
    type Disk = MemoryDisk;

    fn open(&self, name: &str, mode: OpenMode) -> Result<MemoryDisk, DiskError> {
        let mut machine = self.lock();
        machine.alive()?;
        let file = match machine.names.get(name) {
            Some(file) => *file,
            None if mode.create => {
                let file = machine.next_file;
                machine.next_file += 1;
                machine.files.insert(file, File::default());
                machine.rename_names(NameChange::Link(name.into(), file))?;
                file
            }
            None => return Err(DiskError::NotFound(name.into())),
        };
        Ok(MemoryDisk {
            machine: Arc::clone(&self.machine),
            file,
            direct: mode.direct,
            cipher: FileCipher::new(machine.cipher.as_ref(), name),
        })
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        let machine = self.lock();
        machine.alive()?;
        Ok(machine.names.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let mut machine = self.lock();
        machine.alive()?;
        let file = *machine
            .names
            .get(from)
            .ok_or_else(|| DiskError::NotFound(from.to_string()))?;
        machine.rename_names(NameChange::Rename(from.into(), to.into(), file))
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let mut machine = self.lock();
        machine.alive()?;
        if !machine.names.contains_key(name) {
            return Err(DiskError::NotFound(name.into()));
        }
        machine.rename_names(NameChange::Remove(name.into()))
    }

    fn sync(&self) -> Result<(), DiskError> {
        let mut machine = self.lock();
        if machine.step()? {
            return Err(DiskError::PowerLost);
        }
        machine.names_durable = machine.names.clone();
        machine.names_pending.clear();
        Ok(())
    }

    fn is_encrypted(&self) -> bool {
        self.lock().cipher.is_some()
    }

    fn can_punch(&self) -> bool {
        !self.lock().cannot_punch
    }

    fn headroom_bytes(&self) -> u64 {
        self.lock().headroom_bytes
    }

    fn space(&self) -> Result<Space, DiskError> {
        let machine = self.lock();
        machine.alive()?;
        let used: usize = machine.files.values().map(File::takes).sum();
        let total = machine.capacity.unwrap_or(1 << 40);
        Ok(Space {
            free: total.saturating_sub(used as u64),
            total,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREATE: OpenMode = OpenMode {
        create: true,
        direct: false,
    };

    fn written(seed: u64) -> (MemoryDir, MemoryDisk) {
        let dir = MemoryDir::new(seed);
        let disk = dir.open("file", CREATE).unwrap();
        disk.write_at(0, &[1; 10_000]).unwrap();
        disk.sync_data().unwrap();
        dir.sync().unwrap();
        disk.write_at(0, &[2; 10_000]).unwrap();
        (dir, disk)
    }

    #[test]
    fn unsynced_writes_are_kept_lost_or_torn_and_synced_ones_stay() {
        let (mut kept, mut lost, mut torn_inside_a_page) = (0, 0, 0);
        for seed in 0..400 {
            let (dir, old) = written(seed);
            let after = dir.restart(seed);
            assert_eq!(old.len(), Err(DiskError::PowerLost));
            let image = after.image("file");
            assert!(image.len() == 10_000 && image.iter().all(|byte| [1, 2].contains(byte)));
            kept += u32::from(image.iter().all(|byte| *byte == 2));
            lost += u32::from(image.iter().all(|byte| *byte == 1));
            let page = &image[..4096];
            torn_inside_a_page += u32::from(page.contains(&1) && page.contains(&2));
        }
        assert!(kept > 20 && lost > 20 && torn_inside_a_page > 20);
    }

    #[test]
    fn a_later_sync_does_not_repair_a_failed_one() {
        let lost = (0..100).any(|seed| {
            let (dir, disk) = written(seed);
            dir.fail_sync_after(1);
            assert!(disk.sync_data().is_err());
            disk.sync_data().unwrap();
            assert_eq!(
                dir.image("file"),
                [2; 10_000],
                "the page cache still shows it"
            );
            dir.restart(seed).image("file").contains(&1)
        });
        assert!(lost);
    }

    #[test]
    fn a_full_disk_returns_full_and_keeps_its_data() {
        let (dir, disk) = written(1);
        dir.set_capacity(10_000);
        assert_eq!(disk.write_at(9_999, &[3; 2]), Err(DiskError::Full));
        disk.write_at(9_998, &[3; 2]).unwrap();
        assert_eq!(dir.space().unwrap().free, 0);
    }

    #[test]
    fn a_hole_takes_space_when_it_is_filled() {
        let (dir, disk) = written(1);
        dir.set_capacity(12_000);
        disk.set_len(40_960).unwrap();
        let free = dir.space().unwrap().free;
        assert!(free < 2_000, "{free}");
        assert_eq!(disk.write_at(20_480, &[3; 4096]), Err(DiskError::Full));
        assert_eq!(disk.allocate(20_480, 4096), Err(DiskError::Full));
        dir.set_capacity(17_000);
        disk.write_at(20_480, &[3; 4096]).unwrap();
        disk.write_at(20_480, &[4; 4096]).unwrap();
        disk.set_len(10_000).unwrap();
        assert_eq!(dir.space().unwrap().free, 7_000);
    }

    #[test]
    fn the_power_fails_at_the_requested_operation() {
        let (dir, disk) = written(1);
        dir.cut_power_after(2);
        disk.write_at(0, &[3]).unwrap();
        assert_eq!(disk.sync_data(), Err(DiskError::PowerLost));
        assert_eq!(dir.list(), Err(DiskError::PowerLost));
    }
}
