//! Recognises the truncation with which the kernel follows a failed asynchronous write.
//!
//! It restores the kernel's own size (`fuse_direct_IO`), and so would remove whatever other mounts have added. On the wire it
//! is identical to ftruncate(2).

use core::ops::Range;
use core::time::Duration;

use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use crate::port::Caller;

/// The truncation follows the last reply to the write within this time.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// A direct write of which one request has failed.
#[derive(Debug)]
pub(crate) struct FailedWrite {
    pub(crate) caller: Caller,
    /// The kernel's size was at least this when a request of the write was last answered.
    pub(crate) size: u64,
    /// The start of the failed request.
    pub(crate) offset: u64,
    /// When a request of the write was last answered.
    pub(crate) answered: Instant,
}

impl FailedWrite {
    /// Whether a request that has just arrived can belong to the same system call.
    pub(crate) fn is_continued_by(&self, caller: Caller, range: &Range<u64>) -> bool {
        caller == self.caller && range.start != self.offset
    }

    pub(crate) fn explains(&self, now: Instant, caller: Caller, size: u64) -> bool {
        caller == self.caller
            && self.size <= size
            && now <= self.answered + DELAY_MAX
            && !planted!("rollback_truncates")
    }
}
