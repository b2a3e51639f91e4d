//! Restores the bytes that the kernel has zeroed in a buffered write's request. Only a cached read-write handle sends those.

use std::ops::Range;
use std::time::Duration;

use polyfs_page_cache as cache;

use super::Write;
use crate::caches::page_cache::Running;
use crate::notify::notifier::Notifier;
use crate::process::write_buffer::{self, WriteCall};

/// Reading a caller's memory can wait for a page fault that waits for the write.
const RESTORE_LIMIT: Duration = Duration::from_secs(5);

impl Write {
    pub(super) fn indices(&self, bytes: &Range<u64>) -> Range<usize> {
        let index = |at| usize::try_from(at - self.offset).expect("a request is small");
        index(bytes.start)..index(bytes.end)
    }

    /// Finds out whether a write-back may have caused the zeros among the `exposed` bytes, and then starts again.
    pub(super) fn verify(self, running: Running, exposed: Range<u64>) {
        running.finish(cache::Outcome::Postponed, move |permit| {
            if permit.was_end_zeroed {
                let invalidator = self.cx.invalidator.clone();
                invalidator.run(move |kernel| self.restore(kernel, &exposed));
            } else {
                self.resume();
            }
        });
    }

    /// Takes the `exposed` bytes from the caller's memory. If that is impossible and they look zeroed, the caller must repeat
    /// the write, which then finds no dirty page.
    fn restore(mut self, kernel: &Notifier, exposed: &Range<u64>) {
        let indices = self.indices(exposed);
        let call = WriteCall {
            tid: self.caller.tid,
            inode: self.cx.numbers.number(self.ino).0,
            is_append: self.is_append(),
        };
        let (received, offset) = (self.data.slice(indices.clone()), exposed.start);
        let original = move || call.original(offset, &received);
        match kernel.call_mount(RESTORE_LIMIT, original) {
            Ok(original) => {
                let mut data = self.data.to_vec();
                data[indices].copy_from_slice(&original);
                self.data = data.into();
            }
            Err(error) if write_buffer::looks_zeroed(offset, &self.data[indices]) => {
                let path = self.cx.client.last_path(self.ino);
                let path = String::from_utf8_lossy(&path);
                tracing::info!(?path, %error, "write failed with EINTR: the kernel may have zeroed its bytes");
                return self.reply.error(fuser::Errno::EINTR);
            }
            Err(_) => {}
        }
        self.resume();
    }
}
