//! FALLOCATE requests.

use std::sync::Arc;
use std::time::Duration;

use fuser::ReplyEmpty;
use polyfs_page_cache::{Access, Outcome};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{AllocateMode, Call, FsStats, Handle, Reply};

use crate::context::Context;
use crate::handlers::space;
use crate::process::caller::Caller;
use crate::protocol::errno::{errno, failure};

/// The free space is as old as the nodes' last heartbeats, so a refusal first waits for newer figures, this often.
const RECHECKS: u32 = 8;
const RECHECK_PAUSE: Duration = Duration::from_millis(250);

/// One request.
pub(crate) struct Allocation {
    pub(crate) cx: Arc<Context>,
    pub(crate) caller: Caller,
    pub(crate) ino: Ino,
    pub(crate) handle: Handle,
    pub(crate) offset: u64,
    pub(crate) len: u64,
    pub(crate) mode: AllocateMode,
    pub(crate) reply: ReplyEmpty,
}

impl Allocation {
    pub(crate) fn start(self) {
        if self.mode == AllocateMode::Punch {
            return self.apply();
        }
        let call = Call::GetAttr { ino: self.ino };
        Arc::clone(&self.cx).call(self.caller, call, |outcome| match outcome {
            Ok(Reply::Attr(attr)) => self.check_space(attr.allocated, RECHECKS),
            other => self.reply.error(failure(other)),
        });
    }

    /// An allocation only names chunks, so nothing else would report a lack of space before the writes.
    fn check_space(self, allocated: u64, rechecks: u32) {
        Arc::clone(&self.cx).call(self.caller, Call::StatFs, move |outcome| {
            let Ok(Reply::Stats(stats)) = outcome else {
                return self.reply.error(failure(outcome));
            };
            let volume = self.cx.client.volume_stats();
            let (mut stats, error) = space::for_allocation(self.len, stats, volume);
            // One full disk of three leaves statfs no free space, but fails no write.
            if let Some(bytes) = self.cx.client.writable_bytes()
                && error == FsError::NoSpace
            {
                stats.bytes_free = bytes;
            }
            if !lacks(self.len, allocated, stats) {
                self.apply();
            } else if error == FsError::NoSpace && rechecks > 0 {
                let client = self.cx.client.clone();
                let recheck = move || self.check_space(allocated, rechecks - 1);
                client.after(RECHECK_PAUSE, Box::new(recheck));
            } else {
                self.reply.error(errno(error));
            }
        });
    }

    fn apply(self) {
        let Self {
            cx,
            caller,
            ino,
            handle,
            offset,
            len,
            mode,
            reply,
        } = self;
        let access = Access::Allocate {
            range: offset..offset + len,
            overwrites: !matches!(mode, AllocateMode::Extend | AllocateMode::KeepSize),
            extends: matches!(mode, AllocateMode::Extend | AllocateMode::Zero),
        };
        let call = Call::Allocate {
            ino,
            handle,
            offset,
            len,
            mode,
        };
        Arc::clone(&cx.pages).begin(caller, (ino, Some(handle)), access, move |running, _| {
            cx.call(caller, call, move |outcome| match outcome {
                Ok(_) => running.finish(Outcome::Done(len), |_| reply.ok()),
                Err(error) => running.finish(Outcome::Failed, move |_| reply.error(errno(error))),
            });
        });
    }
}

/// Whether `len` bytes cannot fit, even if they include all that the file has `allocated`.
fn lacks(len: u64, allocated: u64, stats: FsStats) -> bool {
    len.saturating_sub(allocated) > stats.bytes_free
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_bytes_need_no_free_space() {
        let stats = FsStats {
            bytes_total: 100,
            bytes_free: 10,
            inodes_used: 0,
        };
        assert!(!lacks(10, 0, stats));
        assert!(lacks(11, 0, stats));
        assert!(!lacks(60, 50, stats));
        assert!(!lacks(5, 50, stats));
        assert!(lacks(u64::MAX, 0, stats));
    }
}
