//! Tracks free blocks, and decides when a dropped block may be reused (P10, rule 3).
//!
//! ```text
//!   free ──take──▶ mapped ──retire──▶ retired (still mapped) ──durable + no older reader──▶ free, or only pinned
//!     ▲    └─────▶ pinned ──last unpin, not mapped──────────────────────────────────────────┘
//! ```
//! Checkpoints store which blocks are mapped, and each open derives the free ones from that and the unpurged log.
//! Every commit that drops blocks ends an *epoch*. Readers and snapshots enter the current
//! epoch, and a block dropped in an epoch waits for all readers of that epoch or an earlier one. This module does no
//! I/O.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use polyfs_collections::SortedMap;
use polyfs_schema::planted;

use super::fresh::FreshBlocks;
use super::run::{BlockRun, RunSet};
use super::segments::{self, SegmentUpdate, Unsaved};

/// Runs of up to this many blocks are allocated next to each other, so that a checkpoint writes them in one request.
const SMALL: u32 = 16;
/// If more than one block in this many is in a short free run, small allocations fill those runs instead.
const SCATTERED: u64 = 8;

/// The block changes of one write transaction, which take effect when it commits or is dropped.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Blocks added to a page map: fresh pages, and blocks of a log record's extent.
    pub(crate) mapped: Vec<BlockRun>,
    /// Blocks removed from a page map.
    pub(crate) dropped: Vec<BlockRun>,
}

#[derive(Debug)]
struct Retired {
    epoch: u64,
    run: BlockRun,
}

#[derive(Debug)]
struct Pinned {
    blocks: u32,
    holders: u32,
}

/// Numbers of blocks, over all data files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) free: u64,
    pub(crate) total: u64,
    /// Dropped from their page maps, but not yet reusable (rule 3).
    pub(crate) retired: u64,
}

#[derive(Debug, Default)]
struct Bits {
    words: Vec<u64>,
    blocks: u32,
}

impl Bits {
    fn word(&mut self, block: u32) -> (&mut u64, u64) {
        (&mut self.words[(block / 64) as usize], 1 << (block % 64))
    }

    fn has(&self, block: u32) -> bool {
        self.words[(block / 64) as usize] >> (block % 64) & 1 == 1
    }
}

/// The state of every block of all data files.
#[derive(Debug, Default)]
pub(crate) struct Allocator {
    mapped: SortedMap<u32, Bits>,
    /// The blocks of all files.
    blocks: u64,
    mapped_blocks: u64,
    free: RunSet,
    /// Free blocks that are no holes.
    unpunched: RunSet,
    /// Free blocks whose space this process has given back to the filesystem.
    holes: RunSet,
    /// Blocks that were holes when they were taken and were not written since.
    unbacked: RunSet,
    /// Blocks that this process has not written since it opened, grew or punched them.
    raw: RunSet,
    /// Bytes that are not on the disk yet.
    pub(super) fresh: FreshBlocks,
    /// Pinned extents, by file and first block.
    pins: SortedMap<(u32, u32), Pinned>,
    retired: VecDeque<Retired>,
    retired_blocks: u64,
    epoch: u64,
    durable_epoch: u64,
    readers: SortedMap<u64, u32>,
    withhold: bool,
    pub(crate) unsaved: Unsaved,
    /// The file and block that follow the last small allocation.
    beside: Option<(u32, u32)>,
}

impl Allocator {
    /// Never allocates a block that already exists: an unreadable page map may refer to any of them.
    pub(crate) fn withhold(&mut self) {
        self.withhold = true;
    }

    /// Registers a data file that was found at open. Its blocks are neither free nor used yet.
    pub(crate) fn add_file(&mut self, file: u32, blocks: u32) {
        let words = vec![0; blocks.div_ceil(64) as usize];
        self.mapped.insert(file, Bits { words, blocks });
        self.blocks += u64::from(blocks);
    }

    /// Blocks of a file.
    pub(crate) fn file_blocks(&self, file: u32) -> u32 {
        self.mapped.get(&file).map_or(0, |bits| bits.blocks)
    }

    /// The highest file, if there is one.
    pub(crate) fn last_file(&self) -> Option<u32> {
        self.mapped.keys().next_back().copied()
    }

    /// Whether the run lies inside its file.
    pub(crate) fn exists(&self, run: BlockRun) -> bool {
        run.first
            .checked_add(run.count)
            .is_some_and(|end| end <= self.file_blocks(run.file))
    }

    /// At open: marks the blocks of a stored segment as mapped. Returns false if one does not exist.
    pub(crate) fn load_segment(&mut self, segment: u64, bitmap: &[u8]) -> bool {
        let ((file, position), words) = (segments::locate(segment), segments::decode(bitmap));
        let first = position as usize * segments::WORDS;
        let end = first + words.len();
        let unused = words.last().map_or(0, |word| word.leading_zeros()) as usize;
        let bits = self.mapped.get_mut(&file);
        let Some(bits) =
            bits.filter(|it| end <= it.words.len() && 64 * end - unused <= it.blocks as usize)
        else {
            return false;
        };
        bits.words[first..end].copy_from_slice(&words);
        self.mapped_blocks += u64::from(words.iter().map(|word| word.count_ones()).sum::<u32>());
        true
    }

    /// The changed segments as of the last commit, between two batches. `None` if the blocks in use are unknown.
    pub(crate) fn freeze_segments(&mut self) -> Option<SegmentUpdate> {
        let is_complete = !self.unsaved.has_base;
        if is_complete {
            let files = self.whole_files();
            self.unsaved
                .changed
                .extend(files.into_iter().flat_map(segments::of));
        }
        self.unsaved.frozen.append(&mut self.unsaved.changed);
        if self.withhold || self.unsaved.has_leak {
            return None;
        }
        let mut retired: SortedMap<u64, Vec<BlockRun>> = SortedMap::new();
        for Retired { run, .. } in &self.retired {
            for segment in segments::of(*run).filter(|it| self.unsaved.frozen.contains(it)) {
                retired.entry(segment).or_default().push(*run);
            }
        }
        let encode = |segment: &u64| {
            let (file, position) = segments::locate(*segment);
            let words = &self.mapped[&file].words[position as usize * segments::WORDS..];
            let mut words = words[..words.len().min(segments::WORDS)].to_vec();
            let dropped = retired
                .get(segment)
                .into_iter()
                .flatten()
                .flat_map(|run| run.blocks());
            for block in dropped.filter(|block| block / segments::BLOCKS == position) {
                words[(block % segments::BLOCKS / 64) as usize] &= !(1_u64 << (block % 64));
            }
            (*segment, segments::encode(&words))
        };
        Some(SegmentUpdate {
            is_complete,
            segments: self.unsaved.frozen.iter().map(encode).collect(),
        })
    }

    fn whole_files(&self) -> Vec<BlockRun> {
        let whole = |(file, bits): (&u32, &Bits)| BlockRun {
            file: *file,
            first: 0,
            count: bits.blocks,
        };
        self.mapped.iter().map(whole).collect()
    }

    /// Completes the open: every block that is neither mapped nor pinned is free.
    pub(crate) fn derive_free(&mut self) {
        let files = self.whole_files();
        for whole in files.iter().filter(|whole| whole.count > 0) {
            self.raw.insert(*whole);
        }
        if self.withhold {
            return;
        }
        for whole in files {
            // Most words of a large node are full.
            let (words, mut first) = (self.mapped[&whole.file].words.clone(), 0);
            for same in words.chunk_by(|one, next| (*one == u64::MAX) == (*next == u64::MAX)) {
                let count = u32::try_from(64 * same.len())
                    .unwrap_or(u32::MAX)
                    .min(whole.count - first);
                if same[0] != u64::MAX {
                    self.free_unless_used(BlockRun {
                        first,
                        count,
                        ..whole
                    });
                }
                first += count;
            }
        }
    }

    /// A file has grown: the new blocks are free.
    pub(crate) fn grow(&mut self, file: u32, blocks: u32) {
        let bits = self.mapped.entry(file).or_default();
        let old = bits.blocks;
        assert!(old < blocks, "files only grow");
        bits.blocks = blocks;
        self.blocks += u64::from(blocks - old);
        bits.words.resize(blocks.div_ceil(64) as usize, 0);
        let grown = BlockRun {
            file,
            first: old,
            count: blocks - old,
        };
        self.free.insert(grown);
        self.unpunched.insert(grown);
        self.raw.insert(grown);
    }

    /// Allocates contiguous blocks. The caller must map them, pin them or put them back.
    pub(crate) fn take(&mut self, count: u32) -> Option<BlockRun> {
        let run = match self.beside(count) {
            Some(run) => {
                self.free.remove(run);
                self.beside = Some((run.file, run.end()));
                run
            }
            None => self.free.take(count)?,
        };
        self.taken(run);
        Some(run)
    }

    /// A place for a small run: next to the previous one, or at the start of a long free run. Never a hole, for which
    /// the disk may have no space.
    fn beside(&self, count: u32) -> Option<BlockRun> {
        if count > SMALL || self.free.in_short_runs() > self.blocks / SCATTERED {
            return None;
        }
        let backed = |run: &BlockRun| self.holes.common(*run).is_empty();
        let next = self
            .beside
            .map(|(file, first)| BlockRun { file, first, count });
        next.filter(|run| self.free.has_all(*run) && backed(run))
            .or_else(|| self.free.in_long_run(count).filter(backed))
    }

    /// Takes up to `count` blocks, as many as one run has.
    pub(crate) fn take_some(&mut self, count: u32) -> Option<BlockRun> {
        let run = self.free.take_some(count)?;
        self.taken(run);
        Some(run)
    }

    /// Takes as many blocks as possible from one run that is no hole.
    pub(crate) fn take_backed(&mut self, counts: RangeInclusive<u32>) -> Option<BlockRun> {
        let longest = self.unpunched.largest(*counts.end())?.count;
        let run = (longest >= *counts.start()).then(|| self.unpunched.take(longest))??;
        self.free.remove(run);
        self.taken(run);
        Some(run)
    }

    /// Whether `count` blocks that are no holes are free, but not in one run. An unaligned extent takes one more.
    pub(crate) fn has_only_short_runs_for(&self, count: u32) -> bool {
        let longest = self.unpunched.largest(u32::MAX);
        self.unpunched.blocks() >= u64::from(count) && longest.is_some_and(|it| it.count <= count)
    }

    fn taken(&mut self, run: BlockRun) {
        self.assert_unused(run);
        assert!(
            !self.fresh.has_any_of(run),
            "{run:?}: a free block is not in memory"
        );
        self.unpunched.remove(run);
        for hole in self.holes.common(run) {
            self.holes.remove(hole);
            self.unbacked.insert(hole);
        }
    }

    fn assert_unused(&self, run: BlockRun) {
        assert!(
            self.exists(run),
            "{run:?}: a free block lies inside its file"
        );
        let bits = &self.mapped[&run.file];
        assert!(
            !run.blocks().any(|block| bits.has(block)),
            "{run:?}: a free block is in no page map"
        );
        assert!(
            self.pinned_parts(run).is_empty(),
            "{run:?}: a free block is not pinned"
        );
    }

    /// Whether the filesystem may have to allocate space for part of the run.
    pub(crate) fn is_unbacked(&self, run: BlockRun) -> bool {
        !self.unbacked.common(run).is_empty()
    }

    /// Whether this process has not yet written part of the run, so the filesystem may have to convert its extents
    /// first.
    pub(crate) fn is_raw(&self, run: BlockRun) -> bool {
        !self.raw.common(run).is_empty()
    }

    /// Records a write: the filesystem has allocated these blocks.
    pub(crate) fn written(&mut self, run: BlockRun) {
        self.unbacked.remove(run);
        self.raw.remove(run);
    }

    /// Puts blocks back that were taken and never mapped or pinned.
    pub(crate) fn put_back(&mut self, run: BlockRun) {
        self.free.insert(run);
        assert!(
            self.free.blocks() + self.mapped_blocks <= self.blocks,
            "free and mapped blocks fit the files"
        );
        self.unpunched.insert(run);
        for hole in self.unbacked.common(run) {
            self.unbacked.remove(hole);
            self.unpunched.remove(hole);
            self.holes.insert(hole);
        }
    }

    /// A page map refers to these blocks from now on.
    ///
    /// # Panics
    /// If they are already mapped, or free: a block belongs to one page map.
    pub(crate) fn map(&mut self, run: BlockRun) {
        assert!(
            self.free.common(run).is_empty(),
            "{run:?} is allocated before a page map takes it"
        );
        assert!(
            self.try_map(run),
            "{run:?}: a block belongs to one page map"
        );
    }

    /// As [`Self::map`], for page maps read at open. Returns false if a block is already mapped or does not exist.
    pub(crate) fn try_map(&mut self, run: BlockRun) -> bool {
        if !self.exists(run) {
            return false;
        }
        let bits = self.mapped.get_mut(&run.file).expect("the run exists");
        if run.blocks().any(|block| bits.has(block)) {
            return false;
        }
        for block in run.blocks() {
            let (word, bit) = bits.word(block);
            *word |= bit;
        }
        self.mapped_blocks += u64::from(run.count);
        true
    }

    fn unmap(&mut self, run: BlockRun) {
        let bits = self
            .mapped
            .get_mut(&run.file)
            .expect("a mapped run lies in a file");
        for block in run.blocks() {
            let (word, bit) = bits.word(block);
            assert!(*word & bit != 0, "{run:?} is unmapped only once");
            *word &= !bit;
        }
        self.mapped_blocks -= u64::from(run.count);
        self.fresh.forget(run);
        self.free_unless_used(run);
    }

    /// Frees those blocks of `run` that are neither mapped nor pinned.
    fn free_unless_used(&mut self, run: BlockRun) {
        let bits = &self.mapped[&run.file];
        let pinned = self.pinned_parts(run);
        let mut start = run.first;
        let mut unused = Vec::new();
        for block in run.blocks() {
            let used = bits.has(block) || pinned.iter().any(|pin| pin.blocks().contains(&block));
            if used {
                unused.push(start..block);
                start = block + 1;
            }
        }
        unused.push(start..run.end());
        for part in unused.into_iter().filter(|part| !part.is_empty()) {
            let part = BlockRun {
                file: run.file,
                first: part.start,
                count: part.end - part.start,
            };
            self.put_back(part);
        }
    }

    fn pinned_parts(&self, run: BlockRun) -> Vec<BlockRun> {
        if planted!("space_reused_under_record") {
            return Vec::new();
        }
        let before = self
            .pins
            .range((run.file, 0)..(run.file, run.first))
            .next_back();
        let inside = self
            .pins
            .range((run.file, run.first)..(run.file, run.end()));
        before
            .into_iter()
            .chain(inside)
            .map(|(&(file, first), pin)| BlockRun {
                file,
                first,
                count: pin.blocks,
            })
            .filter(|pin| pin.end() > run.first)
            .collect()
    }

    /// A batch has become visible. Its dropped blocks wait for the next checkpoint and for the current readers.
    pub(crate) fn commit(&mut self, changes: Changes) {
        for run in changes.mapped.iter().chain(&changes.dropped) {
            self.unsaved.changed.extend(segments::of(*run));
        }
        if changes.dropped.is_empty() {
            return;
        }
        let epoch = self.epoch;
        for run in changes.dropped {
            self.fresh.dropped(run);
            self.retired_blocks += u64::from(run.count);
            self.retired.push_back(Retired { epoch, run });
        }
        self.epoch += 1;
        self.release();
    }

    /// A batch was aborted. Its blocks are free at once, since nothing durable or visible ever referred to them.
    pub(crate) fn abort(&mut self, changes: Changes) {
        for run in changes.mapped {
            self.unmap(run);
        }
    }

    /// A checkpoint begins. Returns the first epoch that it does not cover.
    pub(crate) fn freeze(&mut self) -> u64 {
        self.fresh.freeze();
        self.epoch
    }

    /// Everything dropped before `epoch` is dropped durably.
    pub(crate) fn durable_through(&mut self, epoch: u64) {
        assert!(
            epoch <= self.epoch,
            "only an epoch that has begun becomes durable"
        );
        self.durable_epoch = self.durable_epoch.max(epoch);
        self.unsaved.note_saved();
        self.release();
    }

    /// Frees the retired blocks that are durably dropped and have no reader (rule 3).
    fn release(&mut self) {
        let readers = !planted!("space_reused_under_reader");
        let oldest_reader = self.readers.keys().next().filter(|_| readers);
        let oldest_reader = oldest_reader.copied().unwrap_or(u64::MAX);
        let durable = if planted!("space_reused_before_checkpoint") {
            u64::MAX
        } else {
            self.durable_epoch
        };
        let reusable = durable.min(oldest_reader);
        while self
            .retired
            .front()
            .is_some_and(|retired| retired.epoch < reusable)
        {
            let retired = self.retired.pop_front().expect("the front is there");
            self.retired_blocks -= u64::from(retired.run.count);
            self.unmap(retired.run);
        }
    }

    /// A reader enters: nothing that it can see is reused until it leaves.
    pub(crate) fn enter(&mut self) -> u64 {
        *self.readers.entry(self.epoch).or_default() += 1;
        self.epoch
    }

    /// A reader leaves the epoch it entered.
    pub(crate) fn leave(&mut self, epoch: u64) {
        let readers = self.readers.get_mut(&epoch).expect("a reader leaves once");
        *readers -= 1;
        if *readers == 0 {
            self.readers.remove(&epoch);
            self.release();
        }
    }

    /// Pins the blocks of an extent. Extents never overlap.
    pub(crate) fn pin(&mut self, run: BlockRun) {
        let pin = self.pins.entry((run.file, run.first)).or_insert(Pinned {
            blocks: run.count,
            holders: 0,
        });
        assert_eq!(
            pin.blocks, run.count,
            "pins of one place hold the same extent"
        );
        pin.holders += 1;
    }

    /// How many blocks of a run no page map has.
    pub(crate) fn unmapped(&self, run: BlockRun) -> u64 {
        let bits = self.mapped.get(&run.file).filter(|_| self.exists(run));
        bits.map_or(0, |bits| {
            run.blocks().filter(|block| !bits.has(*block)).count() as u64
        })
    }

    /// Whether an extent is pinned.
    pub(crate) fn is_pinned(&self, run: BlockRun) -> bool {
        self.pins
            .get(&(run.file, run.first))
            .is_some_and(|pin| pin.blocks == run.count)
    }

    /// Whether the blocks lie within one pinned extent.
    pub(crate) fn lies_in_a_pin(&self, run: BlockRun) -> bool {
        let at_or_before = self
            .pins
            .range((run.file, 0)..=(run.file, run.first))
            .next_back();
        at_or_before.is_some_and(|(&(_, first), pin)| first + pin.blocks >= run.end())
    }

    /// Whether a pin found at open lies within its file and overlaps no different pin.
    pub(crate) fn pin_fits(&self, run: BlockRun) -> bool {
        self.exists(run) && self.pinned_parts(run).into_iter().all(|pin| pin == run)
    }

    /// Drops one pin. After the last, the blocks that no page map refers to are free.
    pub(crate) fn unpin(&mut self, run: BlockRun) {
        let key = (run.file, run.first);
        let pin = self.pins.get_mut(&key).expect("a pin is dropped once");
        assert_eq!(pin.blocks, run.count, "an extent is unpinned whole");
        pin.holders -= 1;
        if pin.holders > 0 {
            return;
        }
        self.pins.remove(&key);
        if self.withhold {
            return;
        }
        let already_free = self.free.common(run);
        let planted = planted!("space_reused_under_record");
        assert!(
            planted || already_free.is_empty(),
            "{run:?}: a pinned block is not free"
        );
        for part in already_free {
            self.free.remove(part);
            self.unpunched.remove(part);
        }
        self.free_unless_used(run);
    }

    /// Takes a free run of `least` to `count` blocks that is not yet a hole.
    pub(crate) fn take_unpunched(&mut self, count: u32, least: u32) -> Option<BlockRun> {
        let run = self
            .unpunched
            .largest(count)
            .filter(|run| run.count >= least)?;
        assert!(
            self.free.has_all(run),
            "{run:?}: only free blocks are punched"
        );
        self.free.remove(run);
        self.unpunched.remove(run);
        Some(run)
    }

    /// Returns a run that has been punched.
    pub(crate) fn put_hole(&mut self, run: BlockRun) {
        self.put_back(run);
        self.unpunched.remove(run);
        self.holes.insert(run);
        self.raw.remove(run);
        self.raw.insert(run);
    }

    /// Free blocks that are holes.
    pub(crate) fn holes(&self) -> u64 {
        self.holes.blocks()
    }

    /// Whether enough space is free for small writes to use scattered blocks rather than grow the files.
    pub(crate) fn has_spare_pieces(&self) -> bool {
        self.free.blocks() > self.blocks / 8
    }

    /// The number of blocks that are pinned but not mapped.
    pub(crate) fn only_pinned(&self) -> u64 {
        if self.withhold {
            return 0;
        }
        self.blocks - self.free.blocks() - self.mapped_blocks
    }

    pub(crate) fn counts(&self) -> Counts {
        Counts {
            free: self.free.blocks(),
            total: self.blocks,
            retired: self.retired_blocks,
        }
    }

    /// Recomputes the counters and compares all sets of blocks.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        let words = self.mapped.values().flat_map(|bits| &bits.words);
        let mapped: u64 = words.map(|word| u64::from(word.count_ones())).sum();
        assert_eq!(mapped, self.mapped_blocks, "mapped blocks are counted");
        let retired: u64 = self.retired.iter().map(|it| u64::from(it.run.count)).sum();
        assert_eq!(retired, self.retired_blocks, "retired blocks are counted");
        assert!(
            self.retired.iter().is_sorted_by_key(|it| it.epoch),
            "blocks retire in epoch order"
        );
        self.free.iter().for_each(|run| self.assert_unused(run));
        assert_eq!(
            self.holes.blocks() + self.unpunched.blocks(),
            self.free.blocks(),
            "a free block is a hole or can be punched"
        );
        for run in self.holes.iter().chain(self.unpunched.iter()) {
            assert!(
                self.free.has_all(run),
                "{run:?}: only free blocks are holes or wait to be punched"
            );
        }
    }
}
