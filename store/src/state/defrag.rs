//! Finds the chunks that small overwrites have fragmented, and rewrites them. The node decides when.
//!
//! Writes report candidates, which are *settled* after a whole period without another write. Long reads report chunks that
//! need not wait for that. If candidates were left at the last checkpoint, all page maps are searched after a start.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use polyfs_schema::ids::Lineage;

use super::key_ranges::KeyRanges;
use super::{StateDb, StoreError};
use crate::disk::Dir;
use crate::extents::{PageMap, Pin};

/// A chunk is fragmented if it has more pieces than this, beyond those that its holes cause.
const EXTRA_PIECES_MAX: usize = 32;
/// A read of this many bytes counts as sequential.
const SEQUENTIAL_BYTES_MIN: usize = 128 << 10;
/// Page maps read in one search.
const SCAN_MAX: usize = 256;

fn extra_pieces(map: &PageMap) -> usize {
    map.pieces_count().saturating_sub(map.pieces_min())
}

/// The chunks that may be fragmented.
#[derive(Debug, Default)]
struct Candidates {
    /// Written in this period, and in the one before.
    written: [KeyRanges; 2],
    settled: KeyRanges,
    /// Read sequentially.
    read: KeyRanges,
    /// Rewritten since the last [`Defragmenter::end_backoff`].
    rewritten: KeyRanges,
    /// Those of them that have settled again. A file that is overwritten in cycles would be rewritten in each.
    postponed: KeyRanges,
    /// Their blocks may belong to another chunk too, and must not be freed.
    damaged: Vec<Lineage>,
}

impl Candidates {
    fn has_due(&self) -> bool {
        !self.read.is_empty() || !self.settled.is_empty()
    }

    /// Whether a settled candidate must wait. It is then in another set.
    fn postpones(&mut self, lineage: Lineage, key: &[u8]) -> bool {
        let backs_off = self.rewritten.contains(lineage, key);
        if backs_off {
            self.postponed.add(lineage, key.to_vec(), key);
        }
        backs_off || self.written.iter().any(|it| it.contains(lineage, key))
    }
}

/// What a store records for its [`Defragmenter`].
#[derive(Debug, Default)]
pub(super) struct Fragmentation {
    candidates: Mutex<Candidates>,
    activity: AtomicU64,
}

impl Fragmentation {
    fn candidates(&self) -> MutexGuard<'_, Candidates> {
        let candidates = self.candidates.lock();
        candidates.expect("nothing panics under this lock")
    }

    pub(super) fn note_map(&self, lineage: Lineage, key: &[u8], map: &PageMap) {
        if extra_pieces(map) > EXTRA_PIECES_MAX {
            self.candidates().written[0].add(lineage, key.to_vec(), key);
        }
    }

    pub(super) fn note_read(&self, lineage: Lineage, key: &[u8], map: &PageMap, len: usize) {
        if len >= SEQUENTIAL_BYTES_MIN && extra_pieces(map) > EXTRA_PIECES_MAX {
            self.candidates().read.add(lineage, key.to_vec(), key);
        }
    }

    pub(super) fn search_all(&self, lineage: Lineage) {
        // Above every chunk key.
        self.candidates().written[1].add(lineage, Vec::new(), &[u8::MAX; 64]);
    }

    pub(super) fn has_candidates(&self) -> bool {
        let all = self.candidates();
        all.has_due() || !all.postponed.is_empty() || all.written.iter().any(|it| !it.is_empty())
    }

    pub(super) fn note_activity(&self) {
        self.activity.fetch_add(1, Ordering::Relaxed);
    }

    /// Excludes the lineages that a start has found damaged.
    pub(super) fn forget(&self, damaged: &[Lineage]) {
        let mut all = self.candidates();
        for written in &mut all.written {
            written.remove_lineages(damaged);
        }
        all.damaged = damaged.to_vec();
    }
}

/// A chunk whose contiguous copy has been written.
#[derive(Debug)]
pub struct FragmentedChunk {
    lineage: Lineage,
    key: Vec<u8>,
    map: Arc<PageMap>,
    copy: Pin,
}

impl FragmentedChunk {
    /// The number of pieces that were read.
    #[must_use]
    pub fn pieces(&self) -> usize {
        self.map.pieces_count()
    }
}

/// Rewrites a store's fragmented chunks, one at a time.
#[derive(Debug)]
pub struct Defragmenter<D: Dir>(pub(super) StateDb<D>);

impl<D: Dir> Defragmenter<D> {
    fn candidates(&self) -> MutexGuard<'_, Candidates> {
        self.0.inner.fragmentation.candidates()
    }

    /// Whether any chunk may be fragmented. Does no I/O.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.0.inner.fragmentation.has_candidates()
    }

    /// Whether [`Self::prepare_due`] has a candidate. Does no I/O.
    #[must_use]
    pub fn has_due_work(&self) -> bool {
        self.candidates().has_due()
    }

    /// Counts applied batches and reads of file data, other than its own.
    #[must_use]
    pub fn activity(&self) -> u64 {
        self.0.inner.fragmentation.activity.load(Ordering::Relaxed)
    }

    /// Begins a new period. The candidates of the one before the last have settled.
    pub fn end_period(&self) {
        let all = &mut *self.candidates();
        all.settled.absorb(&mut all.written[1]);
        all.written.swap(0, 1);
    }

    /// Allows the chunks that were rewritten so far to be rewritten again.
    pub fn end_backoff(&self) {
        let all = &mut *self.candidates();
        all.rewritten = KeyRanges::default();
        all.settled.absorb(&mut all.postponed);
    }

    /// As [`Self::prepare_due`], for any candidate.
    ///
    /// # Errors
    /// As [`Self::prepare_due`].
    pub fn prepare(&self) -> Result<Option<FragmentedChunk>, StoreError> {
        self.end_period();
        self.end_period();
        self.end_backoff();
        self.prepare_due(EXTRA_PIECES_MAX)
    }

    /// Searches a bounded number of page maps, and copies a fragmented chunk while other commits go on. A chunk that was
    /// not read sequentially must have settled, and have more than `extra_pieces_max` avoidable pieces.
    ///
    /// # Errors
    /// `Corrupt`, `Full`, I/O errors. The chunk is then skipped until its next write or sequential read.
    pub fn prepare_due(
        &self,
        extra_pieces_max: usize,
    ) -> Result<Option<FragmentedChunk>, StoreError> {
        let inner = &self.0.inner;
        let is_read = !self.candidates().read.is_empty();
        let (queue, limit): (fn(&mut Candidates) -> &mut KeyRanges, _) = match is_read {
            true => (|all| &mut all.read, EXTRA_PIECES_MAX),
            false => (|all| &mut all.settled, extra_pieces_max),
        };
        let Some((lineage, first, last)) = queue(&mut self.candidates()).pop_first() else {
            return Ok(None);
        };
        if self.candidates().damaged.contains(&lineage) {
            return Ok(None);
        }
        // The batch that reported it may not have committed yet.
        drop(inner.writing.take());
        let (view, after) = (self.0.view()?, |key: &[u8]| [key, &[0]].concat());
        let keys = view.chunk_keys(lineage, &first, Some(&after(&last)), SCAN_MAX)?;
        let found = keys.iter().find_map(|key| {
            let map = view.chunk_map(lineage, key).ok()??;
            let is_due = extra_pieces(&map) > limit
                && (is_read || !self.candidates().postpones(lineage, key));
            is_due.then(|| (key.clone(), map))
        });
        let reached = found.as_ref().map(|(key, _)| key).or(keys.last());
        if let Some(reached) = reached.filter(|key| **key < last) {
            queue(&mut self.candidates()).add(lineage, after(reached), &last);
        }
        let Some((key, map)) = found else {
            return Ok(None);
        };
        let packed = view.chunks(lineage).packed(&key, &map)?;
        let copy = inner.data.write_extent(&packed, 0)?.pin;
        Ok(Some(FragmentedChunk {
            lineage,
            key,
            map,
            copy,
        }))
    }

    /// Makes the copy the chunk's content, unless the chunk has changed, and returns whether it did. The old blocks stay
    /// untouched until a checkpoint has made the new ones durable (P10).
    ///
    /// # Errors
    /// `Corrupt`, I/O errors. Nothing has changed then.
    pub fn rewrite(&self, chunk: &FragmentedChunk) -> Result<bool, StoreError> {
        let (lineage, key) = (chunk.lineage, &chunk.key);
        let mut batch = self.0.begin()?;
        let is_moved = batch
            .lineage(lineage)?
            .move_to_copy(key, &chunk.map, &chunk.copy)?;
        batch.commit()?;
        self.candidates().rewritten.add(lineage, key.clone(), key);
        Ok(is_moved)
    }
}
