//! The kernel's pages of the file: reading, faults, write-back, invalidation and truncation.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use polyfs_page_cache::{Access, Caller};

use crate::index;
use crate::inode::Linux;
use crate::marks::{Mark, ReadRace};
use crate::world::World;

pub(crate) const PAGE_BYTES: u64 = 4;
pub(crate) const ALL: Range<u64> = 0..u64::MAX;

const fn page_start(offset: u64) -> u64 {
    offset - offset % PAGE_BYTES
}

#[derive(Default)]
pub(crate) struct Page {
    start: u64,
    bytes: [Cell<u8>; 4],
    lock: Cell<bool>,
    pub(crate) is_uptodate: Cell<bool>,
    /// A buffered write keeps it locked until the reply.
    pub(crate) is_locked_for_write: Cell<bool>,
    /// Where a buffered append that has yet to return has copied its first byte.
    pub(crate) appended_at: Cell<Option<u64>>,
    is_dirty: Cell<bool>,
    is_mapped: Cell<bool>,
    /// A buffered write has changed its successor.
    has_missed_write: Cell<bool>,
    pub(crate) is_dropped: Cell<bool>,
}

impl Page {
    pub(crate) const fn range(&self) -> Range<u64> {
        self.start..self.start + PAGE_BYTES
    }

    pub(crate) fn byte(&self, offset: u64) -> &Cell<u8> {
        &self.bytes[index(offset - self.start)]
    }

    pub(crate) fn unlock(&self) {
        self.lock.set(false);
    }
}

/// The file's `address_space`. Pages are keyed by their offsets.
#[derive(Default)]
pub(crate) struct Mapping {
    pages: RefCell<BTreeMap<u64, Rc<Page>>>,
    /// The pages whose write-back is queued or sent.
    writing: RefCell<BTreeSet<u64>>,
    sent_writes: Cell<u32>,
    /// `FUSE_NOWRITE`
    is_write_back_blocked: Cell<bool>,
    /// The threads that have taken a page, and have yet to read the size.
    copying: RefCell<BTreeMap<u32, Rc<Page>>>,
    /// The write-backs that are sent, and have yet to reach the mount.
    unseen: RefCell<BTreeSet<u64>>,
    /// The mount can reach its own mount point.
    can_drain: bool,
    /// The origins of the running read-aheads, which keep their handles open.
    pub(crate) reading_ahead: RefCell<BTreeMap<u64, Caller>>,
}

impl Mapping {
    pub(crate) fn new(can_drain: bool) -> Self {
        Self {
            can_drain,
            ..Self::default()
        }
    }

    fn find(&self, offset: u64) -> Option<Rc<Page>> {
        self.pages.borrow().get(&page_start(offset)).cloned()
    }

    pub(crate) fn within(&self, range: &Range<u64>) -> Vec<Rc<Page>> {
        let pages = self.pages.borrow();
        pages
            .range(page_start(range.start)..range.end)
            .map(|(_, page)| page.clone())
            .collect()
    }

    fn add_locked(&self, offset: u64) -> Rc<Page> {
        let page = Rc::new(Page {
            start: page_start(offset),
            lock: Cell::new(true),
            ..Page::default()
        });
        self.pages.borrow_mut().insert(page.start, page.clone());
        page
    }

    fn remove(&self, page: &Page) {
        page.is_dropped.set(true);
        self.pages.borrow_mut().remove(&page.start);
    }

    pub(crate) fn is_writing(&self, range: &Range<u64>) -> bool {
        let writing = self.writing.borrow();
        writing
            .range(page_start(range.start)..range.end)
            .next()
            .is_some()
    }

    /// Whether a write-back of this range has yet to arrive, and the mount cannot drain the queue.
    pub(crate) fn hides_write_back(&self, range: &Range<u64>) -> bool {
        let unseen = self.unseen.borrow();
        let mut within = unseen.range(page_start(range.start)..range.end);
        !self.can_drain && within.next().is_some()
    }

    pub(crate) fn is_copying(&self, thread: u32) -> bool {
        self.copying.borrow().contains_key(&thread)
    }

    pub(crate) fn note_buffered_write(&self, page: &Page) {
        for held in self.copying.borrow().values() {
            held.has_missed_write
                .update(|it| it || (held.start == page.start && held.is_dropped.get()));
        }
    }

    pub(crate) fn is_locked_for_write(&self, offset: u64) -> bool {
        self.find(offset)
            .is_some_and(|page| page.is_locked_for_write.get())
    }

    pub(crate) fn unblock_write_back(&self) {
        self.is_write_back_blocked.set(false);
    }
}

impl World {
    /// Locks a page, unless it is dropped first.
    async fn lock_page(&self, page: &Page) -> bool {
        self.tasks.lock(&page.lock).await;
        page.lock.set(!page.is_dropped.get());
        page.lock.get()
    }

    /// Finds or creates a page, and locks it.
    pub(crate) async fn grab_page(&self, offset: u64) -> Rc<Page> {
        while let Some(page) = self.mapping.find(offset) {
            if self.lock_page(&page).await {
                return page;
            }
        }
        self.mapping.add_locked(offset)
    }

    pub(crate) async fn await_write_back(&self, range: &Range<u64>) {
        self.tasks.until(|| !self.mapping.is_writing(range)).await;
    }

    /// Reads adjacent locked pages, and unlocks them.
    async fn fill(&self, caller: Caller, pages: &[Rc<Page>]) {
        let range = pages[0].start..pages[pages.len() - 1].range().end;
        self.await_write_back(&range).await;
        let version = self.inode.version.get();
        let data = self.serve_read(caller, Access::Fill, range.clone()).await;
        let end = range.start + data.len() as u64;
        if end < range.end.min(self.inode.size.get()) {
            let truncated_to = self.inode.truncated_to.get();
            // The mount cannot hold a reply for a truncation that arrives after it.
            self.check(
                truncated_to.is_none_or(|new| new >= self.inode.size.get())
                    || self.adapter.is_reply_overtaken.get(),
                format_args!("a short read precedes its truncation, and is padded with zeros"),
            );
            self.mark_if(self.inode.accept(version, end), Mark::ShortReadLoweredSize);
        }
        self.trace(format_args!("filled {range:?} with {data:?}"));
        let mut data = data.into_iter();
        for page in pages {
            page.bytes
                .iter()
                .for_each(|byte| byte.set(data.next().unwrap_or(0)));
            page.is_uptodate.set(true);
            page.unlock();
        }
    }

    fn read_ahead(&self, caller: Caller, offset: u64) {
        let starts = (0..self.tasks.draw(1..4)).map(|it| page_start(offset) + it * PAGE_BYTES);
        let missing =
            starts.take_while(|at| *at < self.inode.size.get() && self.mapping.find(*at).is_none());
        let pages = Vec::from_iter(missing.map(|at| self.mapping.add_locked(at)));
        if !pages.is_empty() {
            let id = self.next_id();
            self.mapping.reading_ahead.borrow_mut().insert(id, caller);
            self.spawn("read-ahead", async move |world| {
                world.fill(caller, &pages).await;
                world.mapping.reading_ahead.borrow_mut().remove(&id);
            });
        }
    }

    async fn valid_page(&self, caller: Caller, offset: u64) -> Rc<Page> {
        self.read_ahead(caller, offset);
        if let Some(page) = self.mapping.find(offset).filter(|it| it.is_uptodate.get()) {
            return page;
        }
        let page = self.grab_page(offset).await;
        match page.is_uptodate.get() {
            true => page.unlock(),
            false => self.fill(caller, std::slice::from_ref(&page)).await,
        }
        page
    }

    /// `filemap_read` and `filemap_splice_read`, which take a page without its lock, and then read the size.
    pub(crate) async fn copy_pages(
        &self,
        caller: Caller,
        mut range: Range<u64>,
        is_announced: bool,
    ) -> Vec<u8> {
        let mut data = Vec::new();
        while range.start < range.end.min(self.inode.size.get()) {
            let page = self.valid_page(caller, range.start).await;
            let size = self.inode.size.get();
            self.mapping
                .copying
                .borrow_mut()
                .insert(caller.thread, page.clone());
            self.tasks.pause().await;
            self.mapping.copying.borrow_mut().remove(&caller.thread);
            let end = range.end.min(page.range().end).min(self.inode.size.get());
            let exposes_padding = page.is_dropped.get() && end > size;
            self.excuse_read_if(
                exposes_padding && (!is_announced || self.hides_callers),
                caller.thread,
                ReadRace::UnannouncedReader,
            );
            self.excuse_read_if(
                exposes_padding && page.has_missed_write.get(),
                caller.thread,
                ReadRace::ExtensionOfHeldPage,
            );
            data.extend((range.start..end).map(|at| self.load(caller, &page, at)));
            range.start = range.start.max(end);
        }
        data
    }

    pub(crate) fn load(&self, caller: Caller, page: &Page, offset: u64) -> u8 {
        let byte = page.byte(offset).get();
        let is_appended = page.appended_at.get().is_some_and(|at| at <= offset);
        let differs = self
            .client
            .borrow()
            .file
            .get(index(offset))
            .is_some_and(|it| *it != byte);
        self.excuse_read_if(
            is_appended && differs,
            caller.thread,
            ReadRace::MisplacedAppend,
        );
        byte
    }

    /// Makes a page accessible through a shared mapping. `None` is SIGBUS.
    pub(crate) async fn fault(
        &self,
        caller: Caller,
        offset: u64,
        writes: bool,
    ) -> Option<Rc<Page>> {
        let is_accessible =
            |page: &Rc<Page>| page.is_mapped.get() && (!writes || page.is_dirty.get());
        let exists = || page_start(offset) < self.inode.size.get();
        loop {
            let found = self.mapping.find(offset).filter(is_accessible);
            if found.is_some() || !exists() {
                return found;
            }
            let page = self.valid_page(caller, offset).await;
            if self.lock_page(&page).await {
                if exists() && page.is_uptodate.get() {
                    if writes {
                        self.await_write_back(&page.range()).await;
                        page.is_dirty.set(true);
                    }
                    page.is_mapped.set(true);
                }
                page.unlock();
            }
        }
    }

    /// Queues a locked page if it is dirty. The request is cropped to the size at the time when it is sent.
    fn start_write_back(&self, page: &Page) -> bool {
        if !page.is_dirty.take() {
            return false;
        }
        if self.linux >= Linux::V7_3 && page.start < self.inode.size.get() {
            // `iomap_writeback_handle_eof`
            (self.inode.size.get()..page.range().end).for_each(|at| page.byte(at).set(0));
        }
        let (start, mut data) = (page.start, Vec::from_iter(page.bytes.iter().map(Cell::get)));
        self.trace(format_args!("writing back {data:?} at {start}"));
        self.mapping.writing.borrow_mut().insert(start);
        let send = move |world: &Self| {
            world.mapping.unseen.borrow_mut().insert(start);
            world.mapping.sent_writes.update(|it| it + 1);
            world.inode.size.get()
        };
        let sent = (!self.mapping.is_write_back_blocked.get()).then(|| send(self));
        self.mark_if(sent.is_none(), Mark::WriteBackHeldByTruncation);
        self.spawn("write-back", async move |world| {
            let mapping = &world.mapping;
            world
                .tasks
                .until(|| sent.is_some() || !mapping.is_write_back_blocked.get())
                .await;
            data.truncate(index(
                sent.unwrap_or_else(|| send(&world)).saturating_sub(start),
            ));
            world.tasks.pause().await;
            // Other files use all background slots.
            if world.tasks.one_in(4) {
                world
                    .tasks
                    .sleep(Duration::from_millis(world.tasks.draw(1..30)))
                    .await;
            }
            mapping.unseen.borrow_mut().remove(&start);
            if !data.is_empty() {
                let is_drainable = mapping.can_drain && sent.is_some();
                world.serve_write_back(start, &data, is_drainable).await;
            }
            mapping.sent_writes.update(|it| it - 1);
            mapping.writing.borrow_mut().remove(&start);
        });
        true
    }

    /// Follows a RELEASEDIR through the queue of background requests.
    pub(crate) async fn drain_write_backs(&self) {
        let mapping = &self.mapping;
        if mapping.can_drain {
            self.mark_if(!mapping.unseen.borrow().is_empty(), Mark::WriteBackDrained);
            // Unblocking sends the held ones at once.
            let are_sent = || {
                mapping.is_write_back_blocked.get()
                    || mapping.writing.borrow().len() == mapping.sent_writes.get() as usize
            };
            self.tasks
                .until(|| are_sent() && mapping.unseen.borrow().is_empty())
                .await;
        }
    }

    /// `fuse_set_nowrite`, under the inode's lock.
    pub(crate) async fn block_write_back(&self) {
        // Releasing the previous block has sent everything that was queued.
        let mapping = &self.mapping;
        self.tasks
            .until(|| mapping.writing.borrow().len() == mapping.sent_writes.get() as usize)
            .await;
        mapping.is_write_back_blocked.set(true);
        self.tasks.until(|| mapping.sent_writes.get() == 0).await;
    }

    /// `fuse_sync_writes`, under the inode's lock.
    pub(crate) async fn sync_writes(&self) {
        self.block_write_back().await;
        self.mapping.unblock_write_back();
    }

    /// `folio_wait_writeback`. Older kernels write a copy, and consider the page written at once.
    async fn await_page_written(&self, page: &Page) {
        if self.linux >= Linux::V7_3 {
            self.await_write_back(&page.range()).await;
        }
    }

    /// `filemap_write_and_wait_range`
    pub(crate) async fn flush_pages(&self, range: &Range<u64>) {
        for page in self.mapping.within(range) {
            if page.is_dirty.get() && self.lock_page(&page).await {
                self.start_write_back(&page);
                page.unlock();
            }
        }
        for page in self.mapping.within(range) {
            self.await_page_written(&page).await;
        }
    }

    /// `invalidate_inode_pages2_range`
    pub(crate) async fn invalidate_pages(&self, mut range: Range<u64>) {
        self.tasks.pause().await;
        while !range.is_empty()
            && let batch @ [.., last] = &self.mapping.within(&range)[..]
        {
            range.start = last.range().end;
            for page in batch {
                if !self.lock_page(page).await {
                    continue;
                }
                self.await_page_written(page).await;
                page.is_mapped.set(false);
                let is_laundered = self.start_write_back(page);
                self.mark_if(is_laundered, Mark::PageLaundered);
                if is_laundered {
                    self.await_write_back(&page.range()).await;
                }
                self.trace(format_args!("dropped {:?}", page.range()));
                self.mapping.remove(page);
                page.unlock();
            }
        }
    }

    /// `truncate_pagecache_range`: discards whole pages even if they are dirty, and zeroes parts of the others.
    pub(crate) async fn truncate_pages(&self, range: Range<u64>) {
        self.tasks.pause().await;
        for page in self.mapping.within(&range) {
            if !self.lock_page(&page).await {
                continue;
            }
            self.await_page_written(&page).await;
            let part = range.start.max(page.start)..range.end.min(page.range().end);
            self.trace(format_args!("truncated {part:?} of {range:?}"));
            match part == page.range() {
                true => self.mapping.remove(&page),
                false => part.for_each(|at| page.byte(at).set(0)),
            }
            page.unlock();
        }
    }
}
