//! Blocks of fresh pages that stay in memory until a checkpoint writes them.
//!
//! ```text
//!   put ─▶ waiting ─freeze─▶ writing ─write_fresh─▶ on the disk (synced before the durable commit, rule 2)
//!             └─dropped before the freeze─▶ doomed: readers may still look, no checkpoint needs it
//! ```
//! A small overwrite is in the log, and nothing durable refers to its pages until the next checkpoint. They need not be
//! on the disk before then, and a page that is overwritten again is never written. The allocator reports when a block
//! is free.

use std::collections::BTreeMap;

use bytes::Bytes;
use polyfs_schema::limits::PAGE_BYTES;

use super::data_file::Writer;
use super::files::DataFiles;
use super::run::BlockRun;
use crate::aligned::AlignedBuffer;
use crate::disk::Dir;
use crate::state::StoreError;

/// The most blocks in one write: 1 MiB.
const WRITE_BLOCKS_MAX: u32 = 256;
/// A longer run is written at once instead of being kept in memory. The largest inline payload touches this many pages.
const RUN_BLOCKS_MAX: u32 = 65;
/// Writing up to this many unneeded blocks is cheaper than starting another write after them.
const GAP_BLOCKS_MAX: u32 = 8;

type Blocks = BTreeMap<(u32, u32), Bytes>;

/// The bytes of blocks that the disk does not hold yet.
#[derive(Debug, Default)]
pub(crate) struct FreshBlocks {
    /// Put since the last freeze.
    waiting: Blocks,
    /// To be written by the running checkpoint, or left over by a failed one.
    writing: Blocks,
    /// Put and dropped since the last freeze: not free before the next checkpoint is durable.
    dropped: Blocks,
    /// Dropped before the last freeze, and kept only for readers.
    obsolete: Blocks,
}

fn within(blocks: &Blocks, run: BlockRun) -> impl Iterator<Item = (u32, &Bytes)> {
    let range = blocks.range((run.file, run.first)..(run.file, run.end()));
    range.map(|(&(_, block), bytes)| (block, bytes))
}

fn take_out(blocks: &mut Blocks, run: BlockRun) -> Vec<((u32, u32), Bytes)> {
    if blocks.is_empty() {
        return Vec::new();
    }
    let range = (run.file, run.first)..(run.file, run.end());
    blocks.extract_if(range, |_, _| true).collect()
}

impl FreshBlocks {
    /// The number of blocks.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.writing.len() + self.dropped.len() + self.obsolete.len()
    }

    /// Whether any block of the run is in memory.
    pub(crate) fn has_any_of(&self, run: BlockRun) -> bool {
        let all = [&self.waiting, &self.writing, &self.dropped, &self.obsolete];
        all.into_iter()
            .any(|blocks| within(blocks, run).next().is_some())
    }

    fn put(&mut self, run: BlockRun, mut bytes: Bytes) {
        assert_eq!(
            bytes.len(),
            run.count as usize * PAGE_BYTES,
            "fresh blocks are whole"
        );
        for block in run.blocks() {
            // Copied, so that one remaining block does not keep a larger buffer alive.
            let own = match run.count {
                1 => std::mem::take(&mut bytes),
                _ => Bytes::copy_from_slice(&bytes.split_to(PAGE_BYTES)),
            };
            self.waiting.insert((run.file, block), own);
        }
    }

    /// A commit that is not yet checkpointed has dropped these blocks.
    pub(crate) fn dropped(&mut self, run: BlockRun) {
        self.dropped.extend(take_out(&mut self.waiting, run));
    }

    /// These blocks are free and have no readers.
    pub(crate) fn forget(&mut self, run: BlockRun) {
        for blocks in [
            &mut self.waiting,
            &mut self.writing,
            &mut self.dropped,
            &mut self.obsolete,
        ] {
            take_out(blocks, run);
        }
    }

    /// Hands all waiting blocks to the checkpoint, with short gaps of dropped blocks between them: one long write is
    /// cheaper than two short ones.
    pub(crate) fn freeze(&mut self) {
        let neighbours = self.waiting.keys().zip(self.waiting.keys().skip(1));
        for (&(file, before), &(_, behind)) in neighbours.filter(|(one, next)| one.0 == next.0) {
            let (first, count) = (before + 1, behind - before - 1);
            let gap = BlockRun { file, first, count };
            if count <= GAP_BLOCKS_MAX && within(&self.dropped, gap).count() == count as usize {
                self.writing.extend(take_out(&mut self.dropped, gap));
            }
        }
        self.obsolete.append(&mut self.dropped);
        self.writing.append(&mut self.waiting);
    }

    /// The run's blocks that are in memory, with their positions in the run.
    pub(crate) fn of(&self, run: BlockRun) -> Vec<(usize, Bytes)> {
        let all = [&self.waiting, &self.writing, &self.dropped, &self.obsolete].into_iter();
        let found = all.flat_map(|blocks| within(blocks, run));
        let placed = found.map(|(block, bytes)| {
            let place = usize::try_from(block - run.first).expect("a run fits memory");
            (place, bytes.clone())
        });
        placed.collect()
    }

    /// The next run that has to be written, from `(file, block)` on.
    fn next(&self, from: (u32, u32)) -> Option<(BlockRun, Vec<Bytes>)> {
        let mut blocks = self.writing.range(from..);
        let (&(file, first), bytes) = blocks.next()?;
        let (mut run, mut all) = (
            BlockRun {
                file,
                first,
                count: 1,
            },
            vec![bytes.clone()],
        );
        for (&next, bytes) in blocks {
            if next != (file, run.end()) || run.count == WRITE_BLOCKS_MAX {
                break;
            }
            run.count += 1;
            all.push(bytes.clone());
        }
        Some((run, all))
    }
}

impl<D: Dir> DataFiles<D> {
    /// Stores whole blocks for a page map: in memory until the next checkpoint if they fit, otherwise on the disk.
    /// Holes are written at once, so that ENOSPC shows while the caller can still handle it.
    pub(super) fn put_blocks(&self, run: BlockRun, bytes: Bytes) -> Result<(), StoreError> {
        {
            let mut space = self.space();
            let room = (space.fresh.len() + run.count as usize) * PAGE_BYTES;
            let small = run.count <= RUN_BLOCKS_MAX && room <= self.fresh_bytes_max();
            if small && !space.is_unbacked(run) {
                space.fresh.put(run, bytes);
                return Ok(());
            }
        }
        let mut buffer = AlignedBuffer::new(bytes.len());
        buffer.extend(&bytes);
        self.write_blocks(run, buffer.as_slice(), Writer::Request)
    }

    /// Writes what was put before the last freeze, sorted and joined; durable with the next sync.
    ///
    /// # Errors
    /// I/O errors; what is not written stays in memory.
    pub(crate) fn write_fresh(&self) -> Result<(), StoreError> {
        let mut buffer = AlignedBuffer::new(PAGE_BYTES);
        let mut from = (0, 0);
        loop {
            let next = self.space().fresh.next(from);
            let Some((run, blocks)) = next else {
                return Ok(());
            };
            buffer.clear();
            for block in &blocks {
                buffer.extend(block);
            }
            self.write_blocks(run, buffer.as_slice(), Writer::Checkpoint)?;
            take_out(&mut self.space().fresh.writing, run);
            from = (run.file, run.end());
        }
    }

    /// The approximate bytes of fresh pages that are only in memory.
    pub(crate) fn fresh_bytes(&self) -> usize {
        self.space().fresh.len() * PAGE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(first: u32, count: u32) -> BlockRun {
        BlockRun {
            file: 0,
            first,
            count,
        }
    }

    fn bytes(fill: &[u8]) -> Bytes {
        let blocks = fill.iter().flat_map(|byte| [*byte; PAGE_BYTES]);
        blocks.collect::<Vec<_>>().into()
    }

    fn to_write(fresh: &FreshBlocks) -> Vec<(BlockRun, Vec<u8>)> {
        let (mut all, mut from) = (vec![], (0, 0));
        while let Some((run, blocks)) = fresh.next(from) {
            from = (run.file, run.end());
            all.push((run, blocks.iter().map(|block| block[0]).collect()));
        }
        all
    }

    #[test]
    fn dropped_blocks_are_written_only_to_fill_short_gaps() {
        let mut fresh = FreshBlocks::default();
        fresh.put(run(10, 3), bytes(&[1, 2, 3]));
        fresh.put(run(13, 1), bytes(&[4]));
        fresh.put(run(20, 1), bytes(&[5]));
        fresh.put(run(21, 11), bytes(&[7; 11]));
        for unneeded in [run(11, 1), run(21, GAP_BLOCKS_MAX + 1), run(31, 1)] {
            fresh.dropped(unneeded);
        }
        fresh.freeze();
        fresh.dropped(run(13, 1));
        fresh.put(run(14, 1), bytes(&[6]));
        let expected = [
            (run(10, 4), vec![1, 2, 3, 4]),
            (run(20, 1), vec![5]),
            (run(30, 1), vec![7]),
        ];
        assert_eq!(to_write(&fresh), expected);
        let found = fresh.of(run(9, 6)).into_iter();
        let mut found: Vec<_> = found.map(|(place, bytes)| (place, bytes[0])).collect();
        found.sort_unstable();
        assert_eq!(found, [(1, 1), (2, 2), (3, 3), (4, 4), (5, 6)]);
        fresh.forget(run(0, 100));
        assert!(fresh.len() == 0 && !fresh.has_any_of(run(0, 100)));
    }
}
