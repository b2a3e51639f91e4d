//! The write-back of a growing file, as batches whose stages overlap.
//!
//! Each batch is allocated, written and committed, in that order (P9). While one commits, the next is being written, so the
//! round trips to the metadata region leave no link idle. A later batch lies wholly beyond the size that the earlier ones
//! commit, and batches commit in order: the committed size never covers an unwritten byte.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use polyfs_schema::planted;
use polyfs_schema::request::ContentOp;
use polyfs_schema::time::Timestamp;

use super::inode::Content;
use super::plan;
use super::plan::{Piece, Plan, Step};

const BATCHES_MAX: usize = 16;

/// How far a commit takes the file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Watermark {
    /// The number of writes that it covers. Also identifies the batch.
    pub(super) writes: u64,
    pub(super) size: u64,
    pub(super) mtime: Timestamp,
}

#[derive(Debug)]
struct Batch {
    mark: Watermark,
    /// The chunks that it writes, as (first, count).
    chunks: Vec<(u64, u64)>,
    is_allocated: bool,
    unsent: VecDeque<Piece>,
    unacknowledged: usize,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    batches: VecDeque<Batch>,
    committing: Option<Watermark>,
    /// Allocations and commits take turns.
    allocated_last: bool,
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

    pub(super) fn push(&mut self, mark: Watermark, pieces: VecDeque<Piece>) {
        self.batches.push_back(Batch {
            mark,
            chunks: plan::chunks_touched(&pieces),
            is_allocated: false,
            unacknowledged: pieces.len(),
            unsent: pieces,
        });
    }

    /// The next piece to send, and its batch.
    pub(super) fn next_piece(&mut self, content: &Content) -> Option<(u64, Piece)> {
        let batch = self.batches.iter_mut().find(|it| !it.unsent.is_empty())?;
        let piece = batch
            .unsent
            .pop_front_if(|it| content.map.find(it.chunk).is_some())?;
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

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    fn allocation(&mut self, content: &Content) -> Option<ContentOp> {
        let mut chunks = Vec::new();
        for batch in self.batches.iter().filter(|batch| !batch.is_allocated) {
            append_runs(&mut chunks, &batch.chunks);
        }
        let mut steps = Plan::new();
        plan::allocate(content, &chunks, &mut steps);
        if let Some(Step::Content(change)) = steps.pop_front() {
            return Some(change);
        }
        for batch in &mut self.batches {
            batch.is_allocated = true;
        }
        None
    }

    /// One commit for all leading batches whose data is acknowledged.
    fn commit(&mut self) -> Option<ContentOp> {
        let is_written = |batch: &mut Batch| {
            batch.unacknowledged == 0
                || planted!("batch_committed_early") && batch.unsent.is_empty()
        };
        let mut written = Vec::new();
        while let Some(batch) = self.batches.pop_front_if(is_written) {
            append_runs(&mut written, &batch.chunks);
            self.committing = Some(batch.mark);
        }
        let Watermark { size, mtime, .. } = self.committing?;
        Some(ContentOp::Commit {
            written,
            size,
            mtime,
        })
    }
}

/// Appends ascending runs, merging those that touch.
fn append_runs(runs: &mut Vec<(u64, u64)>, later: &[(u64, u64)]) {
    for &(first, count) in later {
        match runs.last_mut() {
            Some((start, len)) if first <= *start + *len => *len = first + count - *start,
            Some(_) | None => runs.push((first, count)),
        }
    }
}
