//! Finds the chunks that small overwrites have fragmented. The node decides when to rewrite them.
//!
//! Writes report candidates. If any were left at the last checkpoint, all page maps are searched after a start.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use polyfs_schema::ids::Lineage;
use polyfs_schema::limits::PAGE_BYTES;

use super::{StateDb, StoreError};
use crate::disk::Dir;
use crate::extents::{PAGES_PER_CHUNK, PageMap};

/// A chunk is fragmented if it has more pieces than this, beyond those that its holes cause.
const EXTRA_PIECES_MAX: usize = 32;
/// Further candidates widen a neighbour's key range, which bounds memory.
const RANGES_MAX: usize = 4096;
/// Page maps read in one search.
const SCAN_MAX: usize = 256;

/// Key ranges that may hold fragmented chunks: the last key of each, by lineage and first key.
type Ranges = BTreeMap<(Lineage, Vec<u8>), Vec<u8>>;

fn is_fragmented(map: &PageMap) -> bool {
    map.pieces_count() > map.pieces_min() + EXTRA_PIECES_MAX
}

/// What a store records for its [`Defragmenter`].
#[derive(Debug, Default)]
pub(super) struct Fragmentation {
    ranges: Mutex<Ranges>,
    activity: AtomicU64,
}

impl Fragmentation {
    fn ranges(&self) -> MutexGuard<'_, Ranges> {
        self.ranges.lock().expect("nothing panics under this lock")
    }

    pub(super) fn note_map(&self, lineage: Lineage, key: &[u8], map: &PageMap) {
        if is_fragmented(map) {
            self.add(lineage, key.to_vec(), key);
        }
    }

    pub(super) fn search_all(&self, lineage: Lineage) {
        // Above every chunk key.
        self.add(lineage, Vec::new(), &[u8::MAX; 64]);
    }

    pub(super) fn has_candidates(&self) -> bool {
        !self.ranges().is_empty()
    }

    pub(super) fn note_activity(&self) {
        self.activity.fetch_add(1, Ordering::Relaxed);
    }

    /// The blocks of a damaged lineage may belong to another chunk too, and must not be freed.
    pub(super) fn forget(&self, damaged: &[Lineage]) {
        self.ranges().retain(|(of, _), _| !damaged.contains(of));
    }

    fn add(&self, lineage: Lineage, first: Vec<u8>, last: &[u8]) {
        let mut ranges = self.ranges();
        let (mut start, is_full) = ((lineage, first), ranges.len() >= RANGES_MAX);
        match ranges.range(..=&start).next_back() {
            Some((before, end)) if before.0 == lineage && (is_full || *end >= start.1) => {
                start = before.clone()
            }
            _ if is_full => start.1.clear(),
            _ => {}
        }
        let end = ranges.entry(start).or_default();
        if end.as_slice() < last {
            *end = last.to_vec();
        }
    }
}

/// A chunk that is ready to be rewritten.
#[derive(Debug)]
pub struct FragmentedChunk {
    lineage: Lineage,
    key: Vec<u8>,
}

/// Rewrites a store's fragmented chunks, one at a time.
#[derive(Debug)]
pub struct Defragmenter<D: Dir>(pub(super) StateDb<D>);

impl<D: Dir> Defragmenter<D> {
    /// Whether any chunk may be fragmented. Does no I/O.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.0.inner.fragmentation.has_candidates()
    }

    /// Counts applied batches and reads of file data, other than its own.
    #[must_use]
    pub fn activity(&self) -> u64 {
        self.0.inner.fragmentation.activity.load(Ordering::Relaxed)
    }

    /// Searches a bounded number of page maps. For a fragmented chunk, does the slow work while other commits go on: reads it
    /// into the page cache, and grows a data file if no free run is long enough.
    ///
    /// # Errors
    /// `Corrupt`, `Full`, I/O errors. The chunk is then skipped until its next write.
    pub fn prepare(&self) -> Result<Option<FragmentedChunk>, StoreError> {
        let inner = &self.0.inner;
        let Some(((lineage, first), last)) = inner.fragmentation.ranges().pop_first() else {
            return Ok(None);
        };
        // The batch that reported it may not have committed yet.
        drop(inner.writing.take());
        let (view, after) = (self.0.view()?, |key: &[u8]| [key, &[0]].concat());
        let keys = view.chunk_keys(lineage, &first, Some(&after(&last)), SCAN_MAX)?;
        let found = keys.iter().find(
            |key| matches!(view.chunk_map(lineage, key), Ok(Some(map)) if is_fragmented(&map)),
        );
        if let Some(reached) = found.or(keys.last()).filter(|key| **key < last) {
            inner.fragmentation.add(lineage, after(reached), &last);
        }
        let Some(key) = found.cloned() else {
            return Ok(None);
        };
        view.chunks(lineage)
            .read(&key, 0, usize::from(PAGES_PER_CHUNK) * PAGE_BYTES)?;
        let blocks = view
            .chunk_map(lineage, &key)?
            .map_or(1, |map| map.runs().map(|run| run.count).sum());
        inner.data.make_free_run(blocks)?;
        Ok(Some(FragmentedChunk { lineage, key }))
    }

    /// Commits the chunk's current content as one extent, and returns whether it did. The old blocks stay untouched until
    /// a checkpoint has made the new ones durable (P10).
    ///
    /// # Errors
    /// `Corrupt`, `Full`, I/O errors. Nothing has changed then.
    pub fn rewrite(&self, chunk: &FragmentedChunk) -> Result<bool, StoreError> {
        let mut batch = self.0.begin()?;
        let rewritten = batch
            .lineage(chunk.lineage)?
            .rewrite_when_fragmented(&chunk.key, EXTRA_PIECES_MAX)?;
        batch.commit()?;
        Ok(rewritten)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_take_bounded_memory_and_none_is_dropped() {
        let tracker = Fragmentation::default();
        let keys =
            (0..2 * RANGES_MAX).map(|number| (number * 7919 % 10_007).to_be_bytes().to_vec());
        for key in keys.clone() {
            tracker.add(Lineage(1), key.clone(), &key);
        }
        let ranges = tracker.ranges();
        assert!(ranges.len() <= RANGES_MAX + 1);
        for key in keys {
            let (_, last) = ranges
                .range(..=(Lineage(1), key.clone()))
                .next_back()
                .unwrap();
            assert!(*last >= key);
        }
    }
}
