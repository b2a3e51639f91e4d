//! Guards that keep blocks of the data files from being reused (P10, rule 3).

use std::sync::{Arc, Mutex, MutexGuard};

use super::allocator::Allocator;
use super::run::BlockRun;
use crate::aligned::BLOCK_BYTES;
use crate::extent_ref::ExtentRef;

const BLOCK: u64 = BLOCK_BYTES as u64;

pub(super) type Space = Arc<Mutex<Allocator>>;

pub(super) fn lock(space: &Space) -> MutexGuard<'_, Allocator> {
    space
        .lock()
        .expect("allocator invariants hold, so nothing panics under this lock")
}

/// The blocks that an extent occupies; `None` if the reference is invalid.
pub(super) fn run_of(extent: &ExtentRef) -> Option<BlockRun> {
    let first = u32::try_from(extent.offset / BLOCK).ok()?;
    let end = extent
        .offset
        .checked_add(u64::from(extent.bytes))?
        .div_ceil(BLOCK);
    let count = u32::try_from(end).ok()?.checked_sub(first)?;
    (count > 0).then_some(BlockRun {
        file: extent.file,
        first,
        count,
    })
}

/// Holds the space of an extent for a log record or a read of it.
#[derive(Debug)]
pub struct Pin {
    pub(super) space: Space,
    pub(super) extent: ExtentRef,
}

impl Pin {
    /// The pinned extent.
    #[must_use]
    pub fn extent(&self) -> ExtentRef {
        self.extent
    }
}

impl Clone for Pin {
    fn clone(&self) -> Self {
        lock(&self.space).pin(run_of(&self.extent).expect("a pinned extent is valid"));
        Self {
            space: Arc::clone(&self.space),
            extent: self.extent,
        }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // An assertion has failed, and the process is ending.
            return;
        }
        lock(&self.space).unpin(run_of(&self.extent).expect("a pinned extent is valid"));
    }
}

/// Keeps everything that is visible now from being reused until dropped.
#[derive(Debug)]
pub(crate) struct ReadGuard {
    pub(super) space: Space,
    pub(super) epoch: u64,
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        lock(&self.space).leave(self.epoch);
    }
}
