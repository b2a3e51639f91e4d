//! Places a write that may have `RWF_APPEND`, which FUSE does not pass on.

use std::ops::Range;
use std::sync::Arc;

use polyfs_page_cache as cache;
use polyfs_schema::vfs::{Call, Reply};

use super::Write;
use crate::caches::page_cache::Running;
use crate::process::write_flags;

impl Write {
    /// The write starts at the kernel's size, which another mount has made outdated. With `RWF_APPEND`, it belongs elsewhere.
    pub(super) fn place(mut self, running: Running, part: Range<usize>) {
        self.caller.context.expects_end = false;
        match write_flags::appends(self.caller.tid, false) {
            Some(true) => {
                self.flags.append = true;
                running.finish(cache::Outcome::Failed, |_| self.resume());
            }
            Some(false) => self.apply(running, vec![part]),
            None => self.apply_to_hole(running, part),
        }
    }

    /// Refuses a write that may be an append if it would replace any bytes but zeros. Its repetition finds the size raised.
    fn apply_to_hole(self, running: Running, part: Range<usize>) {
        let read = Call::Read {
            ino: self.ino,
            handle: self.handle,
            offset: self.offset,
            size: u32::try_from(self.data.len()).expect("a request is small"),
        };
        Arc::clone(&self.cx.requests).call(self.caller, read, move |outcome| match outcome {
            Ok(Reply::Data(old)) if old.iter().all(|byte| *byte == 0) => {
                self.apply(running, vec![part]);
            }
            Ok(_) => {
                let path = self.cx.client.last_path(self.ino);
                let path = String::from_utf8_lossy(&path);
                tracing::info!(?path, "write failed with EINTR: it may be an append, and would replace another mount's bytes");
                running.finish(cache::Outcome::Failed, |_| {
                    self.reply.error(fuser::Errno::EINTR);
                });
            }
            Err(_) => self.finish(running, outcome),
        });
    }
}
