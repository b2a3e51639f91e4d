//! Follows the writes that may be appends.
//!
//! FUSE does not pass `RWF_APPEND` on: such a write looks like one at the kernel's size. And the kernel may divide an append
//! into several requests, none of which says that it is the last.

use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use polyfs_schema::time::Instant;

use crate::port::Caller;
use crate::size::Bounds;

/// A lease waits this long for the end of a system call.
pub(crate) const CALL_TIME_MAX: Duration = Duration::from_secs(1);
/// The kernel ends a direct request after this many pages or writev(2) buffers, so a shorter one is the last.
const SEGMENTS_MAX: u64 = 256;
const ENDS_MAX: usize = 8;

/// One file's appends.
#[derive(Debug, Default)]
pub(crate) struct Appends {
    /// The offsets at which the kernel may start an append: its sizes since the inode's lock was last known to be held.
    ends: Vec<u64>,
    /// The end of a request that another of its system call may follow, and its thread.
    unfinished: Option<(Instant, u32)>,
}

impl Appends {
    pub(crate) fn may_start_at(&self, offset: u64) -> bool {
        self.ends.contains(&offset)
    }

    /// The kernel has one of these sizes, or is about to.
    pub(crate) fn note_size(&mut self, size: Bounds) {
        self.note_end(size.low);
        self.note_end(size.high);
    }

    pub(crate) fn note_end(&mut self, end: u64) {
        if !self.may_start_at(end) {
            self.ends.push(end);
        }
        // The oldest stays, because a write may have been waiting since then.
        if self.ends.len() > ENDS_MAX {
            self.ends.remove(1);
        }
    }

    /// No write has read an earlier size than the current one.
    pub(crate) fn forget_ends(&mut self) {
        self.ends.clear();
    }

    /// A request at the end has succeeded. The kernel divides a direct write at `request_bytes` or later.
    pub(crate) fn on_written(
        &mut self,
        now: Instant,
        thread: u32,
        bytes: &Range<u64>,
        is_direct: bool,
        request_bytes: u64,
    ) {
        let is_last = is_direct && bytes.end - bytes.start < SEGMENTS_MAX.min(request_bytes);
        self.unfinished = (!is_last).then_some((now, thread));
    }

    /// The latest write's system call has returned, or the mount cannot find out.
    pub(crate) const fn on_returned(&mut self) {
        self.unfinished = None;
    }

    /// A thread has begun a system call that is no write.
    pub(crate) fn on_call_by(&mut self, caller: Caller) {
        self.unfinished.take_if(|(_, own)| caller.is_thread(*own));
    }

    pub(crate) fn may_continue(&self, now: Instant) -> bool {
        self.unfinished
            .is_some_and(|(at, _)| now < at + CALL_TIME_MAX)
    }
}
