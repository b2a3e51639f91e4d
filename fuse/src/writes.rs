//! WRITE requests: per-write sync flags, and page cache coherence for writes that bypass the cache.
//!
//! A direct write (O_DIRECT, and O_APPEND: see [`crate::convert::past_the_cache`]) does not update cached pages. Before
//! Linux 6.6 the kernel does not drop them either; later kernels do, but a reader can refill them before the write arrives.
//! The old last page is padded with zeros, which become visible, and are written back through a mapping, once the kernel's
//! file size grows. So the order is: apply the write, drop the pages, and only then let the kernel learn the new size.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use fuser::{FileHandle, INodeNo, ReplyWrite, WriteFlags};
use polyfs_driver::ClientHandle;
use polyfs_schema::vfs::{Call, OpenFlags, Outcome, Reply};

use crate::calls::{failure, handle};
use crate::capabilities::BACKGROUND_MAX;
use crate::convert::Numbers;
use crate::invalidator::Invalidator;
use crate::notifier::Notifier;
use crate::page_cache::{PageCache, WriteRange};
use crate::preempted;
use crate::requests::{Caller, Requests};

/// Asynchronous writes share the kernel's background slots with the read-ahead and write-back that an invalidation waits
/// for. If they all waited for invalidations, the mount would deadlock.
const WAITING_WRITES_MAX: usize = BACKGROUND_MAX as usize * 3 / 4;

/// One WRITE request.
pub(crate) struct Write {
    pub(crate) caller: Caller,
    pub(crate) tid: u32,
    pub(crate) ino: INodeNo,
    pub(crate) fh: FileHandle,
    pub(crate) offset: u64,
    pub(crate) data: Bytes,
    pub(crate) origin: WriteFlags,
    /// The descriptor's current flags, plus this write's `RWF_SYNC` or `RWF_DSYNC`.
    pub(crate) flags: OpenFlags,
}

impl Write {
    fn is_mapped(&self) -> bool {
        self.origin.contains(WriteFlags::FUSE_WRITE_CACHE)
    }

    /// Only `fuse_direct_io` names a lock owner.
    fn is_direct(&self) -> bool {
        self.origin.contains(WriteFlags::FUSE_WRITE_LOCKOWNER)
    }

    /// The kernel follows a buffered synchronous write with FSYNC, but not a direct one.
    fn must_be_durable(&self) -> bool {
        !self.is_mapped() && (self.flags.direct || (self.flags.sync && self.is_direct()))
    }

    fn range(&self) -> WriteRange {
        WriteRange {
            offset: self.offset,
            end: self.offset + self.data.len() as u64,
            // A dirty page has its offset, whichever descriptor the kernel names with it.
            append: self.flags.append && !self.is_mapped(),
        }
    }
}

/// Serves WRITE requests.
pub(crate) struct Writes {
    pub(crate) client: ClientHandle,
    pub(crate) requests: Arc<Requests>,
    pub(crate) numbers: Numbers,
    pub(crate) pages: Arc<PageCache>,
    pub(crate) invalidator: Invalidator,
}

impl Writes {
    /// `kernel_flushes`: the kernel writes dirty pages back before a direct write (Linux 6.6).
    pub(crate) fn write(self: Arc<Self>, write: Write, kernel_flushes: bool, reply: ReplyWrite) {
        if !write.is_direct() {
            return self.write_buffered(write, reply);
        }
        // A dirty page written back later would undo an overwrite. An append is safe: write-back stops at the old size.
        if kernel_flushes
            || write.range().append
            || !self.pages.may_cache(write.ino, write.offset)
            || !self.may_wait()
        {
            return self.write_direct(write, reply);
        }
        self.invalidator.clone().run(move |kernel| {
            drop_pages(kernel, write.ino, write.offset, write.data.len() as u64);
            self.write_direct(write, reply);
        });
    }

    fn may_wait(&self) -> bool {
        self.invalidator.backlog() < WAITING_WRITES_MAX
    }

    fn apply(
        self: Arc<Self>,
        write: Write,
        then: impl FnOnce(Arc<Self>, Write, Outcome) + Send + 'static,
    ) {
        let call = Call::Write {
            ino: self.numbers.ino(write.ino),
            handle: handle(write.fh),
            offset: (!write.range().append).then_some(write.offset),
            data: write.data.clone(),
            mapped: write.is_mapped(),
        };
        Arc::clone(&self.requests).call(write.caller, call, move |outcome| {
            then(self, write, outcome)
        });
    }

    /// Whether the file now ends where the kernel expects this write to end.
    fn ends_file(&self, write: &Write) -> bool {
        self.client.cached_size(self.numbers.ino(write.ino)) == Some(write.range().end)
    }

    fn write_buffered(self: Arc<Self>, write: Write, reply: ReplyWrite) {
        if !write.is_mapped() {
            self.pages.filled(write.ino, write.range().end);
        }
        // An append may be cached at an outdated end of file. The next GETATTR corrects the size and drops those pages; an
        // invalidation from here could make the kernel ignore that reply.
        self.apply(write, |this, write, outcome| {
            if !write.is_mapped() {
                this.repair_if_raced(&write);
            }
            this.finish(&write, outcome, reply);
        });
    }

    /// Drops a write's pages if they may be stale, and no new mtime will. The write may keep them locked until its reply, so
    /// the next read(2) waits for that instead.
    fn repair_if_raced(&self, write: &Write) {
        let (ino, range) = (write.ino, write.offset..write.range().end);
        if self.pages.has_raced(ino, write.tid, &range)
            && self.client.holds_mtime(self.numbers.ino(ino))
        {
            let (pages, id) = (Arc::clone(&self.pages), self.pages.start_repair(ino));
            self.invalidator.run(move |kernel| {
                drop_pages(kernel, ino, range.start, range.end - range.start);
                pages.finish_repair(ino, id);
            });
        }
    }

    /// Raises the kernel's size of a file to `size`, which no race can undo, then calls `reply`. This makes the kernel ignore
    /// that reply, so all pages are dropped in its place unless they `are_current`.
    pub(crate) fn publish_size(
        self: Arc<Self>,
        ino: INodeNo,
        size: u64,
        are_current: bool,
        reply: impl FnOnce() + Send + 'static,
    ) {
        // One at a time, so that the readers of one growth share a notification.
        Arc::clone(&self.pages).queue_repair(ino, move |repair| {
            self.invalidator.clone().run(move |kernel| {
                if self.pages.size(ino, |known| known.may_lag()) {
                    self.raise_size(kernel, ino, size, are_current);
                }
                self.pages.finish_repair(ino, repair);
                reply();
            });
        });
    }

    fn raise_size(&self, kernel: &Notifier, ino: INodeNo, size: u64, are_current: bool) {
        let from = if are_current { size - 1 } else { 0 };
        // The old last page is padded with zeros.
        drop_pages(kernel, ino, from, 0);
        if let Some(size) = self.pages.size(ino, |known| known.lagging_up_to(size)) {
            log_failure(ino, kernel.raise_size(ino, size));
            self.pages.size(ino, |known| known.confirm(size));
        }
        self.pages
            .invalidate(ino, from, |from| drop_pages(kernel, ino, from, 0));
    }

    fn write_direct(self: Arc<Self>, write: Write, reply: ReplyWrite) {
        let id = self.pages.start_write(write.ino, write.range());
        self.apply(write, move |this, write, outcome| {
            let is_stale = this.pages.may_cache(write.ino, write.offset)
                || (this.pages.is_mixed(write.ino)
                    && (write.range().append || this.ends_file(&write)));
            if is_stale && outcome.is_ok() && this.may_wait() {
                return this.invalidator.clone().run(move |kernel| {
                    this.update_kernel(kernel, &write);
                    this.pages.finish_write(write.ino, id);
                    this.finish(&write, outcome, reply);
                });
            }
            let (ino, offset) = (write.ino, write.offset);
            if is_stale {
                this.invalidator
                    .run(move |kernel| drop_pages(kernel, ino, offset, 0));
            }
            this.pages.finish_write(ino, id);
            this.finish(&write, outcome, reply);
        });
    }

    /// Drops the pages that an applied write made stale, then publishes the new size.
    fn update_kernel(&self, kernel: &Notifier, write: &Write) {
        let (ino, range, ends_file) = (write.ino, write.range(), self.ends_file(write));
        // Dropping everything spares the following random writes an invalidation each.
        let from = if ends_file { range.offset } else { 0 };
        if self.pages.may_cache(ino, from) {
            let readers = self
                .pages
                .invalidate(ino, from, |from| drop_pages(kernel, ino, from, 0));
            if ends_file || range.append {
                preempted::wait_for(&readers);
            }
        }
        if ends_file && self.pages.is_mixed(ino) && !write.data.is_empty() {
            // A thread that learns a new size from attributes zeroes the rest of the last page, without a lock and possibly
            // after the next write (`truncate_pagecache`). So raise the size first. That may add a page.
            log_failure(ino, kernel.raise_size(ino, range.end));
            drop_pages(kernel, ino, range.end - 1, 1);
        }
    }

    fn finish(&self, write: &Write, outcome: Outcome, reply: ReplyWrite) {
        let Ok(Reply::Written(bytes)) = outcome else {
            return reply.error(failure(outcome));
        };
        let end = write.offset + u64::from(bytes);
        self.pages.size(write.ino, |size| size.finish_write(end));
        if !write.must_be_durable() || self.pages.is_synchronous(write.ino, write.fh) {
            return reply.written(bytes);
        }
        let sync = Call::Sync {
            ino: self.numbers.ino(write.ino),
            handle: Some(handle(write.fh)),
            data_only: false,
        };
        self.requests
            .call(write.caller, sync, move |outcome| match outcome {
                Ok(_) => reply.written(bytes),
                Err(_) => reply.error(failure(outcome)),
            });
    }
}

/// Writes dirty pages back and drops them. A `len` of 0 extends to the end of the file.
fn drop_pages(kernel: &Notifier, ino: INodeNo, offset: u64, len: u64) {
    log_failure(
        ino,
        kernel.inval_inode(ino, offset.cast_signed(), len.cast_signed()),
    );
}

fn log_failure(ino: INodeNo, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::info!(?ino, %error, "cannot update the page cache");
    }
}
