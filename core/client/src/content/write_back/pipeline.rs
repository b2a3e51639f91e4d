//! The write-back of a growing file, as batches whose stages overlap.
//!
//! Each batch is allocated, written and committed, in that order (P9). While one commits, the next is being written, so the
//! round trips to the metadata region leave no link idle. A later batch lies wholly beyond the size that the earlier ones
//! commit, and batches commit in order: the committed size never covers an unwritten byte.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::request::ContentOp;
use polyfs_schema::time::Timestamp;

use super::copy_pace::Pace;
use super::plan::{self, Piece, Plan, Step, append_runs};
use super::scatter;
use crate::content::state::inode::Content;
use crate::routing::RegionMap;

const BATCHES_MAX: usize = 16;

/// How far a commit takes the file.
#[derive(Clone, Copy, Debug)]
pub(in crate::content) struct Watermark {
    /// The number of writes that it covers. Also identifies the batch.
    pub(in crate::content) writes: u64,
    pub(in crate::content) size: u64,
    pub(in crate::content) mtime: Timestamp,
}

#[derive(Debug)]
struct Batch {
    mark: Watermark,
    /// The chunks that it writes, as (first, count).
    chunks: Vec<(u64, u64)>,
    /// Its allocations are done or queued.
    is_planned: bool,
    unsent: VecDeque<Piece>,
    unacknowledged: usize,
}

/// See the module.
#[derive(Debug, Default)]
pub(in crate::content) struct Pipeline {
    batches: VecDeque<Batch>,
    committing: Option<Watermark>,
    /// Allocations and commits take turns.
    allocated_last: bool,
    /// The remaining allocations of the batches that are marked as planned.
    allocations: Plan,
}

impl Pipeline {
    /// Takes over the final data and commit steps of a write-back's plan, if it ends with them.
    pub(super) fn from_tail(plan: &mut Plan, writes: u64) -> Self {
        let mut pipeline = Self::default();
        if let [
            ..,
            Step::Data(pieces),
            Step::Content(ContentOp::Commit { size, mtime, .. }),
        ] = plan.make_contiguous()
        {
            let (size, mtime) = (*size, *mtime);
            pipeline.push(
                Watermark {
                    writes,
                    size,
                    mtime,
                },
                core::mem::take(pieces),
            );
            plan.truncate(plan.len() - 2);
        }
        pipeline
    }

    /// Where another batch may begin, if the pipeline accepts one.
    pub(super) fn open_end(&self) -> Option<Watermark> {
        let last = self.batches.back().map(|batch| batch.mark);
        last.or(self.committing)
            .filter(|_| self.batches.len() < BATCHES_MAX)
    }

    pub(in crate::content) fn push(&mut self, mark: Watermark, pieces: VecDeque<Piece>) {
        self.batches.push_back(Batch {
            mark,
            chunks: plan::chunks_touched(&pieces),
            is_planned: false,
            unacknowledged: pieces.len(),
            unsent: pieces,
        });
    }

    /// The next piece to send, and its batch. With `regions`, small writes are combined.
    ///
    /// Only new chunks are paced, since a partial overwrite of a sealed chunk must first restore it.
    pub(super) fn next_piece(
        &mut self,
        content: &Content,
        regions: Option<&RegionMap>,
        pace: Option<Pace>,
        in_flight: u32,
    ) -> Option<(u64, Piece)> {
        let batch = self.batches.iter_mut().find(|it| !it.unsent.is_empty())?;
        let next = batch.unsent.front()?;
        let is_new = !content.map.find(next.chunk)?.written;
        // A small file is over too soon to be worth more entries.
        let is_copy = is_new && batch.mark.size > CHUNK_BYTES;
        let pace = pace.filter(|_| is_copy && Pace::covers(next.row_bytes()));
        if pace.is_some_and(|it| in_flight as usize >= it.pieces) {
            return None;
        }
        let mut piece = batch.unsent.pop_front()?;
        if let Some(rest) = pace.and_then(|it| piece.shorten(it.piece_bytes)) {
            batch.unsent.push_front(rest);
            batch.unacknowledged += 1;
        }
        if let Some(regions) = regions {
            let queued = batch.unsent.len();
            scatter::combine(&mut piece, &mut batch.unsent, content, regions);
            batch.unacknowledged -= queued - batch.unsent.len();
        }
        Some((batch.mark.writes, piece))
    }

    pub(super) fn acknowledged(&mut self, batch: u64) {
        if let Some(batch) = self.batches.iter_mut().find(|it| it.mark.writes == batch) {
            batch.unacknowledged -= 1;
        }
    }

    /// The next metadata operation. None may be in flight.
    pub(super) fn next_change(&mut self, content: &Content) -> Option<ContentOp> {
        let change = match self.allocated_last {
            true => self.commit().or_else(|| self.allocation(content)),
            false => self.allocation(content).or_else(|| self.commit()),
        }?;
        self.allocated_last = self.committing.is_none();
        Some(change)
    }

    /// The metadata operation has succeeded. Returns its watermark if it was a commit.
    pub(super) const fn change_applied(&mut self) -> Option<Watermark> {
        self.committing.take()
    }

    pub(in crate::content) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    fn allocation(&mut self, content: &Content) -> Option<ContentOp> {
        if self.allocations.is_empty() {
            let mut chunks = Vec::new();
            for batch in self.batches.iter_mut().filter(|batch| !batch.is_planned) {
                append_runs(&mut chunks, &batch.chunks);
                batch.is_planned = true;
            }
            plan::allocate(content, &chunks, &mut self.allocations);
            plan::merge_allocations(&mut self.allocations);
        }
        match self.allocations.pop_front()? {
            Step::Content(change) => Some(change),
            Step::Data(_) | Step::Overwrite(..) => unreachable!("an allocation has no data"),
        }
    }

    /// One commit for all leading batches whose data is acknowledged.
    fn commit(&mut self) -> Option<ContentOp> {
        let is_written = |batch: &mut Batch| batch.unacknowledged == 0;
        let mut written = Vec::new();
        while let Some(batch) = self.batches.pop_front_if(is_written) {
            append_runs(&mut written, &batch.chunks);
            self.committing = Some(batch.mark);
        }
        if self.batches.is_empty() {
            // An allocation ahead has covered them.
            self.allocations.clear();
        }
        let Watermark { size, mtime, .. } = self.committing?;
        Some(ContentOp::Commit {
            written,
            size,
            mtime,
        })
    }
}
