//! Recognises the truncation with which the kernel follows a failed asynchronous write.
//!
//! It restores the kernel's own size (`fuse_direct_IO`), and so would remove whatever other mounts have added. On the wire it
//! is identical to ftruncate(2).

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use crate::port::{Access, Caller};

/// The truncation follows the last reply to the write within this time.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// A direct write of which one request has failed.
#[derive(Debug)]
struct FailedWrite {
    caller: Caller,
    /// The kernel's size was at least this at the latest reply.
    size: u64,
    /// The start of the failed request.
    offset: u64,
    /// When a request of the write was last answered.
    answered: Instant,
}

/// The writes to one file that a rollback may follow, at most one for each caller.
#[derive(Debug, Default)]
pub(crate) struct FailedWrites(Vec<FailedWrite>);

impl FailedWrites {
    pub(crate) fn contains(&self, caller: Caller) -> bool {
        self.0.iter().any(|it| it.caller == caller)
    }

    pub(crate) fn explain(&self, now: Instant, caller: Caller, size: u64) -> bool {
        !planted!("rollback_truncates")
            && self
                .0
                .iter()
                .any(|it| it.caller == caller && it.size <= size && now <= it.answered + DELAY_MAX)
    }

    /// A request fails while the kernel's size is at least `size`.
    pub(crate) fn on_failed(&mut self, answered: Instant, caller: Caller, offset: u64, size: u64) {
        self.0
            .retain(|it| it.caller != caller && answered <= it.answered + DELAY_MAX);
        self.0.push(FailedWrite {
            caller,
            size,
            offset,
            answered,
        });
    }

    /// A request succeeds. It may be a further part of a failed write.
    pub(crate) fn on_succeeded(&mut self, now: Instant, caller: Caller, size: u64) {
        for write in self.0.iter_mut().filter(|it| it.caller == caller) {
            (write.size, write.answered) = (size, now);
        }
    }

    /// A change has arrived. Only a write at another offset can belong to the same system call.
    pub(crate) fn on_change(&mut self, caller: Caller, change: &Access) {
        let continues =
            |offset| matches!(change, Access::Write { range, .. } if range.start != offset);
        self.0
            .retain(|it| it.caller != caller || continues(it.offset));
    }

    /// A thread has begun another system call.
    pub(crate) fn on_call_by(&mut self, caller: Caller) {
        self.0.retain(|it| !caller.is_thread(it.caller.thread));
    }

    /// Another request holds the inode's lock, which a write keeps until its rollback has been answered.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::vfs::Handle;

    use super::*;

    #[test]
    fn a_failure_on_another_handle_does_not_hide_a_rollback() {
        let [first, second] = [1, 2].map(|handle| Caller {
            thread: 0,
            handle: Some(Handle(handle)),
        });
        let (mut writes, now) = (FailedWrites::default(), Instant(0));
        writes.on_failed(now, first, 100, 100);
        writes.on_failed(now, second, 0, 100);
        assert!(writes.explain(now, first, 100));
        assert!(!writes.explain(now, first, 99));
        assert!(writes.contains(second));
    }
}
