//! Returns the database's free pages to the filesystem, by punching holes.
//!
//! redb shrinks its file only at the end, and its compaction excludes all readers. Punching moves nothing and needs no
//! space. It is safe at a power cut, because redb's next transaction could overwrite the same pages.

use std::ops::Range;

use redb::StorageBackend as _;

use super::db::{Inner, StateDb};
use super::error::StoreError;
use super::free_list::FreeList;
use super::holes::KEPT_BLOCKS_MIN;
use crate::aligned::BLOCK_BYTES;
use crate::disk::{Dir, DiskError};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The longest punch. It blocks uncached reads of the file.
const PUNCH_BLOCKS_MAX: u64 = 1024;
/// The work of one step, in blocks. Checkpoints wait meanwhile.
const STEP_BLOCKS: u64 = 64 << 10;
/// The fixed cost of a punch, in blocks.
const CALL_BLOCKS: u64 = 32;

/// What remains after a step of [`StateDb::trim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trim {
    /// Nothing, until the next checkpoint.
    Done,
    /// Recent writes or a reader keep pages allocated for now.
    Later,
    /// More pages can be punched at once.
    More,
    /// The next checkpoint frees more pages, even if it is empty.
    NeedsCheckpoint,
}

impl<D: Dir> StateDb<D> {
    /// Punches a bounded number of the database's free pages. Batches and views continue meanwhile.
    ///
    /// # Errors
    /// `CorruptDatabase` and I/O errors, which poison the store.
    pub fn trim(&self) -> Result<Trim, StoreError> {
        let inner = &*self.inner;
        let _turn = inner.committing.take();
        inner.poison.check()?;
        let Some(free) = inner.free_list()? else {
            return Ok(Trim::Done);
        };
        let written = std::mem::take(&mut inner.backend.holes().written_blocks);
        let kept = KEPT_BLOCKS_MIN.max(2 * written);
        Ok(if inner.punch_free(&free, kept)? {
            Trim::More
        } else if free.has_deferred && !inner.stack().has_views() {
            Trim::NeedsCheckpoint
        } else if free.has_deferred || kept > KEPT_BLOCKS_MIN {
            Trim::Later
        } else {
            Trim::Done
        })
    }

    /// Whether the database has been written since the last [`Self::trim`], and is large enough for one.
    #[must_use]
    pub fn may_need_trim(&self) -> bool {
        let is_written = self.inner.backend.holes().written_blocks > 0;
        is_written
            && self
                .inner
                .backend
                .len()
                .is_ok_and(|len| len > 2 * KEPT_BLOCKS_MIN * BLOCK)
    }

    /// The disk space of the database file. It is too high after a start, until the file has been trimmed.
    ///
    /// # Errors
    /// I/O errors.
    pub fn database_bytes(&self) -> Result<u64, StoreError> {
        let blocks = 0..self.inner.file_blocks()?;
        Ok(self.inner.backend.holes().allocated(&blocks) * BLOCK)
    }
}

impl<D: Dir> Inner<D> {
    fn file_blocks(&self) -> Result<u64, StoreError> {
        Ok(self.backend.len().map_err(|error| self.failed(error))? / BLOCK)
    }

    pub(super) fn free_list(&self) -> Result<Option<FreeList>, StoreError> {
        let header = self.backend.holes().header.clone();
        let mut failure = None;
        let list = FreeList::parse(&header, &mut |offset, page| {
            failure = self.backend.read(offset, page).err();
            failure.is_none().then_some(())
        });
        failure.map_or(Ok(list), |error| Err(self.failed(error)))
    }

    /// Punches free blocks, except the `kept` that redb allocates next. Returns whether more remain.
    pub(super) fn punch_free(&self, free: &FreeList, mut kept: u64) -> Result<bool, StoreError> {
        let (end, mut work) = (self.file_blocks()?, 0);
        for piece in free
            .runs()
            .flat_map(|run| pieces(run.start..run.end.min(end)))
        {
            let allocated = self.backend.holes().allocated(&piece);
            if kept > 0 || allocated == 0 {
                kept = kept.saturating_sub(allocated);
                continue;
            }
            if work >= STEP_BLOCKS {
                return Ok(true);
            }
            match self.backend.punch(&piece) {
                Ok(()) => work += CALL_BLOCKS + allocated,
                // The filesystem cannot punch holes, or has no space to split this extent.
                Err(DiskError::Full)
                    if self
                        .database_reserve
                        .as_ref()
                        .unwrap_or(&self.reserve)
                        .can_reclaim() =>
                {
                    work += CALL_BLOCKS
                }
                Err(DiskError::Full) => break,
                Err(error) => return Err(self.poison.disk("punching the state database", error)),
            }
        }
        Ok(false)
    }
}

fn pieces(mut run: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let piece = run.start..run.end.min(run.start + PUNCH_BLOCKS_MAX);
        run.start = piece.end;
        (!piece.is_empty()).then_some(piece)
    })
}
