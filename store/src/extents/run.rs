//! Runs of 4 KiB blocks, and sets of them.
//!
//! The allocator keeps its free space in these sets.

use std::collections::{BTreeMap, BTreeSet};

pub use polyfs_schema::extents::BlockRun;

/// A run of fewer blocks is too short to hold several small allocations.
const SHORT: u32 = 8;

fn short(run: BlockRun) -> u64 {
    u64::from(if run.count < SHORT { run.count } else { 0 })
}

/// A set of blocks, kept as maximal runs, that finds the smallest run that is large enough.
#[derive(Debug, Default)]
pub(crate) struct RunSet {
    runs: BTreeMap<(u32, u32), u32>,
    by_size: BTreeSet<(u32, u32, u32)>,
    blocks: u64,
    short: u64,
}

impl RunSet {
    /// Blocks in it.
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    fn link(&mut self, run: BlockRun) {
        self.runs.insert((run.file, run.first), run.count);
        self.by_size.insert((run.count, run.file, run.first));
        self.blocks += u64::from(run.count);
        self.short += short(run);
    }

    fn unlink(&mut self, run: BlockRun) {
        let count = self.runs.remove(&(run.file, run.first));
        assert_eq!(count, Some(run.count), "only a whole run is unlinked");
        let was_indexed = self.by_size.remove(&(run.count, run.file, run.first));
        assert!(was_indexed, "every run is indexed by its size");
        self.blocks -= u64::from(run.count);
        self.short -= short(run);
    }

    /// All runs, in order.
    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = BlockRun> {
        let runs = self.runs.iter();
        runs.map(|(&(file, first), &count)| BlockRun { file, first, count })
    }

    /// The runs of this set that overlap `run`, whole.
    fn overlapping(&self, run: BlockRun) -> Vec<BlockRun> {
        let before_end = self.runs.range(..(run.file, run.end())).rev();
        let mut found: Vec<_> = before_end
            .map(|(&(file, first), &count)| BlockRun { file, first, count })
            .take_while(|found| found.file == run.file && found.end() > run.first)
            .collect();
        found.reverse();
        found
    }

    /// The parts of `run` that are in this set.
    pub(crate) fn common(&self, run: BlockRun) -> Vec<BlockRun> {
        self.overlapping(run)
            .into_iter()
            .filter_map(|found| run.part(found.first.max(run.first)..found.end().min(run.end())))
            .collect()
    }

    /// Adds blocks.
    ///
    /// # Panics
    /// If a block is already in the set: it would be allocated twice.
    pub(crate) fn insert(&mut self, run: BlockRun) {
        assert!(
            self.overlapping(run).is_empty(),
            "{run:?} is freed only once"
        );
        let mut merged = run;
        let before = self
            .runs
            .range((run.file, 0)..(run.file, run.first))
            .next_back();
        if let Some((&(file, first), &count)) = before
            && first + count == run.first
        {
            self.unlink(BlockRun { file, first, count });
            merged.first = first;
            merged.count += count;
        }
        if let Some(&count) = self.runs.get(&(run.file, run.end())) {
            self.unlink(BlockRun {
                file: run.file,
                first: run.end(),
                count,
            });
            merged.count += count;
        }
        self.link(merged);
    }

    /// Removes those blocks of `run` that are in the set.
    pub(crate) fn remove(&mut self, run: BlockRun) {
        for found in self.overlapping(run) {
            self.unlink(found);
            let left = found.part(found.first..run.first.max(found.first));
            let right = found.part(run.end().min(found.end())..found.end());
            for rest in left.into_iter().chain(right) {
                self.link(rest);
            }
        }
    }

    /// Takes `count` contiguous blocks from the smallest run that has them.
    pub(crate) fn take(&mut self, count: u32) -> Option<BlockRun> {
        let &(_, file, first) = self.by_size.range((count, 0, 0)..).next()?;
        let run = BlockRun { file, first, count };
        self.remove(run);
        Some(run)
    }

    /// The first `count` blocks of the smallest run that is not [`SHORT`].
    pub(crate) fn in_long_run(&self, count: u32) -> Option<BlockRun> {
        let &(_, file, first) = self.by_size.range((count.max(SHORT), 0, 0)..).next()?;
        Some(BlockRun { file, first, count })
    }

    /// Blocks in runs that are [`SHORT`].
    pub(crate) fn in_short_runs(&self) -> u64 {
        self.short
    }

    /// Whether all of a run is in the set.
    pub(crate) fn has_all(&self, run: BlockRun) -> bool {
        let whole = |found: &BlockRun| found.first <= run.first && run.end() <= found.end();
        self.overlapping(run).first().is_some_and(whole)
    }

    /// Takes up to `count` blocks from the largest run.
    pub(crate) fn take_some(&mut self, count: u32) -> Option<BlockRun> {
        let &(largest, ..) = self.by_size.last()?;
        self.take(largest.min(count))
    }

    /// The largest run, cut to `count` blocks; stays in the set.
    pub(crate) fn largest(&self, count: u32) -> Option<BlockRun> {
        let &(largest, file, first) = self.by_size.last()?;
        Some(BlockRun {
            file,
            first,
            count: largest.min(count),
        })
    }
}

#[cfg(test)]
mod tests;
