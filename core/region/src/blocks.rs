//! Which 4 KiB blocks of a file are allocated: the source of `st_blocks`. Reads never depend on it, but a recovery does.
//!
//! A file without holes needs only a count in its inode. A sparse file also has one bitmap for each run of chunks that
//! are filled alike, stored under the run's last chunk.

use alloc::vec::Vec;
use core::ops::Range;

use polyfs_collections::SortedSet;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::{BLOCK_BYTES, CHUNK_BYTES, FILE_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::records::{BlockRun, Blocks};
use polyfs_schema::stored::Stored as _;

use super::inode::Inode;
use super::{inline, runs};
use crate::legacy::Rule;

const PER_CHUNK: u64 = CHUNK_BYTES / BLOCK_BYTES;
const _: () = assert!(PER_CHUNK == 256, "a bitmap has four words");

/// A range of chunks, and the bitmap that each of them has.
type Span = (Range<u64>, [u64; 4]);

/// Starts counting the blocks of a file. The holes inside its existing chunks are unknown and count as allocated.
pub(super) fn track(state: &mut dyn Kv, ino: Ino, inode: &mut Inode) -> Result<(), KvError> {
    if inode.blocks != Blocks::Untracked {
        return Ok(());
    }
    let size = inode.size;
    let inline_bytes = inline::get(state, ino)?.map_or(0, |it| it.len() as u64);
    inode.blocks = Blocks::Dense(inline_bytes.min(size).div_ceil(BLOCK_BYTES));
    if inode.mapped > 0 {
        for run in runs::list(state, ino, 0, size.div_ceil(CHUNK_BYTES), usize::MAX)? {
            let end = (run.first + run.count).saturating_mul(CHUNK_BYTES);
            fill(state, ino, inode, run.first * CHUNK_BYTES..end.min(size))?;
        }
    }
    Ok(())
}

/// Allocates every block that these bytes touch.
pub(super) fn fill(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
    bytes: Range<u64>,
) -> Result<(), KvError> {
    if bytes.is_empty() {
        return Ok(());
    }
    let end = bytes.end.min(FILE_BYTES_MAX).div_ceil(BLOCK_BYTES);
    mark(state, ino, inode, bytes.start / BLOCK_BYTES..end, true)
}

/// Frees every block that these bytes cover completely.
pub(super) fn punch(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
    bytes: Range<u64>,
) -> Result<(), KvError> {
    let end = bytes.end.min(FILE_BYTES_MAX) / BLOCK_BYTES;
    mark(
        state,
        ino,
        inode,
        bytes.start.div_ceil(BLOCK_BYTES)..end,
        false,
    )
}

/// Makes a file with chunks report a block, even if none is counted. Data reaches a chunk before the commit that counts
/// it, and `tar --sparse` does not read a file without blocks.
pub(super) fn allow_for_uncommitted(state: &dyn KvRead, inode: &mut Inode) -> Result<(), KvError> {
    if matches!(inode.blocks, Blocks::Dense(0) | Blocks::Sparse(0)) {
        let may_have_data =
            inode.mapped > 0 && inode.size > 0 && Rule::UncommittedBlocks.holds(state)?;
        inode.blocks = match may_have_data {
            true => Blocks::Sparse(0),
            false => Blocks::Dense(0),
        };
    }
    Ok(())
}

/// Counts the unwritten chunks of a file whose writer was fenced, like preallocated ones. Any of their pages may hold data.
pub(super) fn count_unwritten(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
) -> Result<(), KvError> {
    let size = inode.size;
    let is_full =
        matches!(inode.blocks, Blocks::Dense(count) if count >= size.div_ceil(BLOCK_BYTES));
    if is_full || inode.mapped == 0 || !Rule::UncommittedBlocks.holds(state)? {
        return Ok(());
    }
    for run in runs::list(state, ino, 0, size.div_ceil(CHUNK_BYTES), usize::MAX)? {
        if !run.written && !run.is_borrowed() {
            let end = (run.first + run.count).saturating_mul(CHUNK_BYTES);
            fill(state, ino, inode, run.first * CHUNK_BYTES..end.min(size))?;
        }
    }
    allow_for_uncommitted(state, inode)
}

/// For each block of a chunk, whether it is known to be allocated.
pub(super) fn allocated(
    state: &dyn KvRead,
    ino: Ino,
    inode: &Inode,
    chunk: u64,
) -> Result<Vec<bool>, KvError> {
    let spans = load(state, ino, chunk, chunk)?;
    let span = spans.iter().find(|(chunks, _)| chunks.contains(&chunk));
    let is_allocated = |(block, word): (u64, usize)| match inode.blocks {
        Blocks::Untracked => false,
        Blocks::Dense(end) => chunk * PER_CHUNK + block < end,
        Blocks::Sparse(_) => span.is_some_and(|(_, it)| (it[word] >> (block % 64)) & 1 == 1),
    };
    let words = (0..).map(|block: usize| block / 64);
    Ok((0..PER_CHUNK).zip(words).map(is_allocated).collect())
}

/// Deletes a file's bitmaps.
pub(super) fn drop_all(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    let (from, to) = key::prefix(&key::of_inode(Kind::Blocks, ino));
    let records = state.scan(&from, &to, usize::MAX)?;
    records.iter().try_for_each(|(key, _)| state.delete(key))
}

fn mark(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
    blocks: Range<u64>,
    allocated: bool,
) -> Result<(), KvError> {
    if blocks.is_empty() {
        return Ok(());
    }
    inode.blocks = match inode.blocks {
        Blocks::Untracked => Blocks::Untracked,
        Blocks::Sparse(0) if allocated && blocks.start == 0 => Blocks::Dense(blocks.end),
        Blocks::Dense(end) if allocated && blocks.start <= end => {
            Blocks::Dense(end.max(blocks.end))
        }
        Blocks::Dense(end) if !allocated && blocks.end >= end => {
            Blocks::Dense(end.min(blocks.start))
        }
        Blocks::Dense(count) | Blocks::Sparse(count) => {
            if matches!(inode.blocks, Blocks::Dense(1..)) {
                rewrite(state, ino, &(0..count), true)?;
            }
            let (before, after) = rewrite(state, ino, &blocks, allocated)?;
            match (count + after).saturating_sub(before) {
                0 => Blocks::Dense(0),
                count => Blocks::Sparse(count),
            }
        }
    };
    Ok(())
}

/// Sets or clears bits. Returns how many were set in the affected records before and after.
fn rewrite(
    state: &mut dyn Kv,
    ino: Ino,
    blocks: &Range<u64>,
    allocated: bool,
) -> Result<(u64, u64), KvError> {
    let (first, last) = (blocks.start / PER_CHUNK, (blocks.end - 1) / PER_CHUNK);
    let before = load(state, ino, first.saturating_sub(1), last + 1)?;
    // Between two neighbouring edges, all chunks have the same old bitmap and the same change.
    let mut edges = SortedSet::from([first, first + 1, last, last + 1]);
    edges.extend(
        before
            .iter()
            .flat_map(|(chunks, _)| [chunks.start, chunks.end]),
    );
    let mut after: Vec<Span> = Vec::new();
    for (&start, &end) in edges.iter().zip(edges.iter().skip(1)) {
        let old = before.get(before.partition_point(|(chunks, _)| chunks.end <= start));
        let mut bitmap = old
            .filter(|(chunks, _)| chunks.start <= start)
            .map_or([0; 4], |(_, bitmap)| *bitmap);
        for (word, base) in bitmap.iter_mut().zip((start * PER_CHUNK..).step_by(64)) {
            let below = |block: u64| match block.saturating_sub(base) {
                64.. => u64::MAX,
                bits => (1 << bits) - 1,
            };
            let mask = below(blocks.end) & !below(blocks.start);
            *word = if allocated {
                *word | mask
            } else {
                *word & !mask
            };
        }
        match after.last_mut() {
            Some((chunks, same)) if chunks.end == start && *same == bitmap => chunks.end = end,
            _ if bitmap == [0; 4] => {}
            _ => after.push((start..end, bitmap)),
        }
    }
    for (chunks, _) in before.iter().filter(|span| !after.contains(span)) {
        state.delete(&key::blocks(ino, chunks.end - 1))?;
    }
    for (chunks, bitmap) in after.iter().filter(|span| !before.contains(span)) {
        let run = BlockRun {
            first: chunks.start,
            bitmap: *bitmap,
        };
        super::record::write(state, &key::blocks(ino, chunks.end - 1), &run)?;
    }
    Ok((count(&before), count(&after)))
}

fn count(spans: &[Span]) -> u64 {
    let bits = |bitmap: &[u64; 4]| {
        bitmap
            .iter()
            .map(|word| u64::from(word.count_ones()))
            .sum::<u64>()
    };
    spans
        .iter()
        .map(|(chunks, bitmap)| (chunks.end - chunks.start) * bits(bitmap))
        .sum()
}

/// The spans that hold the chunks `first..=last`, and perhaps the next one.
fn load(state: &dyn KvRead, ino: Ino, first: u64, last: u64) -> Result<Vec<Span>, KvError> {
    let [from, to, end] = [first, last, u64::MAX].map(|chunk| key::blocks(ino, chunk));
    let mut records = state.scan(&from, &to, usize::MAX)?;
    records.extend(state.scan(&to, &end, 1)?);
    let mut spans = Vec::with_capacity(records.len());
    for (key, value) in records {
        let BlockRun { first, bitmap } = BlockRun::from_stored(&value)?;
        let last = key::number(&key, 1)
            .filter(|last| (first..FILE_BYTES_MAX / CHUNK_BYTES).contains(last));
        let last =
            last.ok_or_else(|| KvError::Corrupt("a block bitmap has an invalid range".into()))?;
        spans.push((first..last + 1, bitmap));
    }
    Ok(spans)
}

#[cfg(test)]
mod tests;
