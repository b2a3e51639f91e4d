//! The kernel's size and attributes of the file, and the rules by which replies and notifications change them.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use polyfs_page_cache::{Caller, Report};

use crate::marks::Mark;
use crate::pages::ALL;
use crate::world::World;

/// The modelled kernels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Linux {
    /// Direct I/O ignores the page cache, and direct handles cannot be mapped.
    V6_1,
    /// Direct I/O flushes and drops its range. An extension zeroes the cache from the old size on.
    V6_12,
    /// Write-back uses the page itself, so an invalidation waits for it. Direct overwrites run in parallel.
    V7_3,
}

pub(crate) struct Attributes {
    pub(crate) size: u64,
    pub(crate) mtime: u64,
    pub(crate) is_cacheable: bool,
}

#[derive(Default)]
pub(crate) struct Inode {
    /// `i_size`
    pub(crate) size: Cell<u64>,
    /// `attr_version`
    pub(crate) version: Cell<u64>,
    /// `FUSE_I_SIZE_UNSTABLE`
    pub(crate) is_unstable: Cell<bool>,
    /// The end of the bytes that the running buffered write has copied into the cache, or 0.
    pub(crate) copied_to: Cell<u64>,
    /// `i_rwsem`
    pub(crate) lock: Cell<bool>,
    /// The direct writes that share that lock.
    pub(crate) parallel_writes: Cell<u32>,
    /// The handles that prevent such writes (`iocachectr`). Readers do not count, because they also stand for splice and
    /// private mappings, which fill the cache through a direct handle.
    pub(crate) caching_handles: Cell<u32>,
    /// The size in the reply to a truncation, while its thread waits for a CPU.
    pub(crate) truncated_to: Cell<Option<u64>>,
    has_attributes: Cell<bool>,
    mtime: Cell<u64>,
}

impl Inode {
    pub(crate) fn invalidate_attributes(&self) {
        self.version.update(|it| it + 1);
        self.has_attributes.set(false);
    }

    /// `fuse_write_update_attr`
    pub(crate) fn extend(&self, end: u64) {
        self.invalidate_attributes();
        self.size.update(|it| it.max(end));
    }

    /// Takes the size from the reply to a request that was sent at `version`, unless the inode has changed since.
    pub(crate) fn accept(&self, version: u64, size: u64) -> bool {
        let accepts = self.version.get() == version && !self.is_unstable.get();
        if accepts {
            self.version.set(version + 1);
            self.size.set(size);
        }
        accepts
    }
}

impl World {
    /// `fuse_do_getattr`, or a LOOKUP. Returns the size in the reply, even if the kernel ignores it.
    pub(crate) async fn getattr(&self, caller: Caller, kind: fn(u64) -> Report) -> u64 {
        let (inode, version) = (&self.inode, self.inode.version.get());
        let reply = self.serve_attributes(caller, kind).await;
        self.tasks.pause().await;
        let is_resized = inode.size.get() != reply.size;
        if !inode.accept(version, reply.size) {
            self.mark_if(is_resized, Mark::AttributesIgnored);
            return reply.size;
        }
        inode.has_attributes.set(reply.is_cacheable);
        let is_modified = inode.mtime.replace(reply.mtime) != reply.mtime;
        if is_resized {
            self.trace(format_args!("t{} takes the size", caller.thread));
            self.truncate_pages(reply.size..u64::MAX).await;
        }
        if is_resized || is_modified {
            self.invalidate_pages(ALL).await;
        }
        reply.size
    }

    /// `fuse_update_get_attr`. Returns the size in the reply, if it needs a request.
    pub(crate) async fn update_attributes(
        &self,
        caller: Caller,
        kind: fn(u64) -> Report,
    ) -> Option<u64> {
        let has_expired = self.tasks.one_in(8);
        match self.inode.has_attributes.get() && !has_expired {
            true => None,
            false => Some(self.getattr(caller, kind).await),
        }
    }

    /// `fuse_do_setattr`, under the inode's lock.
    pub(crate) async fn setattr(&self, caller: Caller, size: Option<u64>, is_rollback: bool) {
        if size.is_some() {
            self.block_write_back().await;
            self.inode.is_unstable.set(true);
        }
        let new = self.serve_setattr(caller, size, is_rollback).await;
        self.inode.truncated_to.set(size.map(|_| new));
        self.tasks.pause().await;
        // The thread has its reply, and waits for a CPU.
        if self.tasks.one_in(8) {
            let micros = self.tasks.draw(1..20_000);
            self.tasks.sleep(Duration::from_micros(micros)).await;
        }
        self.inode.truncated_to.set(None);
        self.inode.invalidate_attributes();
        let old = self.inode.size.replace(new);
        self.trace(format_args!("t{} sets the size", caller.thread));
        self.mapping.unblock_write_back();
        if old != new {
            self.zero_extension(old..new).await;
            self.truncate_pages(new..u64::MAX).await;
            self.invalidate_pages(ALL).await;
        }
        self.inode.is_unstable.set(false);
    }

    pub(crate) async fn zero_extension(&self, hole: Range<u64>) {
        if self.linux > Linux::V6_1 && !hole.is_empty() {
            self.truncate_pages(hole).await;
        }
    }

    /// `fuse_reverse_inval_inode`
    pub(crate) async fn notify_invalidate(&self, range: Range<u64>) {
        self.inode.invalidate_attributes();
        self.invalidate_pages(range).await;
    }

    /// `fuse_notify_store` of an unreadable last byte. It changes the size first, and then leaves an invalid page.
    pub(crate) fn notify_store(&self, size: u64) {
        self.mark_if(size > self.inode.size.get(), Mark::SizeRaised);
        if size > self.inode.size.get() {
            self.inode.extend(size);
        }
        self.spawn("STORE", async move |world| {
            world.grab_page(size - 1).await.unlock()
        });
    }
}
