//! COPY_FILE_RANGE. After EOPNOTSUPP the kernel copies through the page cache; after ENOSYS it would never ask again.
//!
//! The kernel writes back the dirty pages of both ranges first, and drops the destination's afterwards.

use std::sync::Arc;

use fuser::{Errno, ReplyCopyFileRange};
use polyfs_client::port::Signal;
use polyfs_page_cache::{Access, Event, Outcome};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{AllocateMode, Call, CopySource, Handle, Reply};

use crate::caches::page_cache::Running;
use crate::calls::requests::Requests;
use crate::context::Context;
use crate::process::caller::Caller;
use crate::process::signals::StopSignals;
use crate::process::{privileges, signals};
use crate::protocol::errno::failure;

/// Smaller ranges and files are faster through write-back, which awaits no commit.
const RANGE_BYTES_MIN: u64 = 1 << 20;
const FILE_BYTES_MIN: u64 = 4 << 20;
/// The most that Linux transfers in one system call.
const BYTES_MAX: u64 = 0x7fff_f000;

/// One request.
pub(crate) struct RangeCopy {
    pub(crate) caller: Caller,
    pub(crate) source: CopySource,
    pub(crate) ino: Ino,
    pub(crate) handle: Handle,
    pub(crate) offset: u64,
    /// The kernel has limited it to the source's size.
    pub(crate) len: u64,
}

impl RangeCopy {
    pub(crate) fn start(mut self, cx: &Context, reply: ReplyCopyFileRange) {
        // Otherwise the kernel's fallback would look zeroed by the write-back that has just ended, and fail with EINTR.
        cx.pages.handle(self.ino, Event::Synced);
        let size = || {
            cx.client
                .cached_size(self.source.ino)
                .unwrap_or(0)
                .max(self.len)
        };
        let is_small = self.len < RANGE_BYTES_MIN || size() < FILE_BYTES_MIN;
        self.len = self.len.min(BYTES_MAX);
        let range = self.offset..self.offset + self.len;
        if is_small || !cx.pages.may_copy_to(self.ino, &range) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        self.caller = self
            .caller
            .keeping_set_id(privileges::is_privileged(self.caller));
        let access = Access::Allocate {
            range: range.clone(),
            overwrites: true,
            extends: true,
        };
        let (requests, file) = (Arc::clone(&cx.requests), (self.ino, Some(self.handle)));
        let pages = Arc::clone(&cx.pages);
        cx.pages
            .begin(self.caller, file, access, move |running, _| {
                // A handle may have been opened meanwhile. Later opens wait for the copy.
                match pages.may_copy_to(self.ino, &range) {
                    true => self.resume(requests, running, 0, reply),
                    false => running.finish(Outcome::Failed, |_| reply.error(Errno::EOPNOTSUPP)),
                }
            });
    }

    /// The client copies in steps. The result is short only after an error, a signal or the start of an upgrade.
    fn resume(
        mut self,
        requests: Arc<Requests>,
        running: Running,
        copied: u32,
        reply: ReplyCopyFileRange,
    ) {
        let done = u64::from(copied);
        self.caller.context.copy_from = Some(CopySource {
            offset: self.source.offset + done,
            ..self.source
        });
        let call = Call::Allocate {
            ino: self.ino,
            handle: self.handle,
            offset: self.offset + done,
            len: self.len - done,
            mode: AllocateMode::Extend,
        };
        Arc::clone(&requests).call(self.caller, call, move |outcome| match outcome {
            Ok(Reply::Written(bytes)) => {
                let copied = copied + bytes;
                let is_complete = bytes == 0 || u64::from(copied) == self.len;
                if is_complete
                    || requests.is_upgrading()
                    || signals::pending(self.caller.tid, StopSignals::ALL) != Signal::Routine
                {
                    finish(running, copied, reply);
                } else {
                    self.resume(requests, running, copied, reply);
                }
            }
            _ if copied > 0 => finish(running, copied, reply),
            other => running.finish(Outcome::Failed, |_| reply.error(failure(other))),
        });
    }
}

fn finish(running: Running, copied: u32, reply: ReplyCopyFileRange) {
    running.finish(Outcome::Done(copied.into()), move |_| {
        reply.copied(copied.into())
    });
}
