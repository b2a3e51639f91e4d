//! Tracks what the kernel may cache of each open file, and the direct writes that bypass that cache.
//!
//! Decides which pages a direct write makes stale and which attribute replies must wait for it. Sends nothing to the
//! kernel: [`crate::writes`] does.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fuser::{FileHandle, INodeNo};
use parking_lot::{Condvar, Mutex};
use polyfs_collections::SortedMap;
use polyfs_schema::attr::{Attr, FileKind};

use crate::kernel_size::KernelSize;
use crate::racing_reads::RacingReads;
use crate::worker::record::CachedHandle;

/// The largest page size of supported machines. Rounding to it is safe on all of them.
const PAGE_BYTES_MAX: u64 = 64 << 10;
/// A thread counts as a reader for this many invalidations after its last request: it may get its page during the first.
const READER_LIFETIME: u8 = 3;
/// Readers tracked per file.
const READERS_MAX: usize = 64;
/// The sizes of closed files are forgotten beyond this many. Such a file counts as new to the kernel until its next reply.
const CLOSED_MAX: usize = 1 << 16;

type HeldReply = Box<dyn FnOnce() + Send>;

/// A WRITE request's byte range, as the kernel computed it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteRange {
    pub(crate) offset: u64,
    pub(crate) end: u64,
    /// The bytes go to the real end of the file, which another machine may have moved away from `offset`.
    pub(crate) append: bool,
}

impl WriteRange {
    /// Whether a file of this size may already include the write.
    const fn is_included_in(self, size: u64) -> bool {
        size == self.end || (self.append && size != self.offset)
    }
}

#[derive(Default)]
struct File {
    /// Open handles, and whether each was opened for synchronous writes.
    handles: HashMap<FileHandle, bool>,
    /// Handles that read through the page cache.
    cache_users: BTreeSet<u64>,
    has_direct_writer: bool,
    /// No page at or beyond this offset is cached.
    cached_end: u64,
    /// Counts the requests that filled pages.
    fills: u64,
    /// Page reads in flight, by their `fills` number, with their end offsets.
    reads: SortedMap<u64, u64>,
    /// Threads that may be inside read(2), with their remaining lifetimes.
    readers: SortedMap<u32, u8>,
    last_write: u64,
    /// Direct writes in flight, and the attribute replies held for each.
    writes: SortedMap<u64, (WriteRange, Vec<HeldReply>)>,
    racing_reads: RacingReads,
    size: KernelSize,
    /// Invalidations of pages that raced with a buffered write, and the attribute replies held for each.
    repairs: SortedMap<u64, Vec<HeldReply>>,
}

impl File {
    fn fill(&mut self, end: u64) {
        self.fills += 1;
        self.cached_end = self.cached_end.max(end.next_multiple_of(PAGE_BYTES_MAX));
    }

    fn is_unused(&self) -> bool {
        self.handles.is_empty() && self.repairs.is_empty()
    }

    fn is_mixed(&self) -> bool {
        self.has_direct_writer && !self.cache_users.is_empty()
    }
}

/// The open files, and the sizes of the closed files that the kernel knows.
#[derive(Default)]
struct Files {
    open: HashMap<INodeNo, File>,
    closed: HashMap<INodeNo, KernelSize>,
}

impl Files {
    fn size(&mut self, ino: INodeNo) -> &mut KernelSize {
        if let Some(file) = self.open.get_mut(&ino) {
            return &mut file.size;
        }
        if self.closed.len() >= CLOSED_MAX {
            self.closed.clear();
        }
        self.closed.entry(ino).or_default()
    }

    fn close_if_unused(&mut self, ino: INodeNo) {
        if self.open.get(&ino).is_some_and(File::is_unused)
            && let Some(file) = self.open.remove(&ino)
        {
            *self.size(ino) = file.size;
        }
    }
}

/// What the kernel may cache of files.
#[derive(Default)]
pub(crate) struct PageCache {
    files: Mutex<Files>,
    read_finished: Condvar,
    last_repair: AtomicU64,
}

/// How a file was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OpenMode {
    /// With `FOPEN_DIRECT_IO`.
    pub(crate) direct: bool,
    pub(crate) readable: bool,
    /// The client already makes each write durable.
    pub(crate) synchronous: bool,
}

impl PageCache {
    fn with<T: Default>(&self, ino: INodeNo, action: impl FnOnce(&mut File) -> T) -> T {
        let mut files = self.files.lock();
        files.open.get_mut(&ino).map(action).unwrap_or_default()
    }

    /// Call before the kernel receives the handle.
    pub(crate) fn opened(&self, ino: INodeNo, fh: FileHandle, mode: OpenMode) {
        let mut files = self.files.lock();
        // Pages outlive handles, so any of them may be cached.
        let Files { open, closed } = &mut *files;
        let file = open.entry(ino).or_insert_with(|| File {
            cached_end: u64::MAX,
            size: closed.remove(&ino).unwrap_or_default(),
            ..File::default()
        });
        file.handles.insert(fh, mode.synchronous);
        file.has_direct_writer |= mode.direct;
        if mode.readable && !mode.direct {
            file.cache_users.insert(fh.0);
        }
    }

    /// The open handles, for the next worker. No request may be in progress.
    #[expect(clippy::iter_over_hash_type, reason = "the import ignores the order")]
    pub(crate) fn export(&self) -> Vec<CachedHandle> {
        let mut all = Vec::new();
        for (ino, file) in &self.files.lock().open {
            for (fh, &synchronous) in &file.handles {
                all.push(CachedHandle {
                    ino: ino.0,
                    handle: fh.0,
                    synchronous,
                    uses_cache: file.cache_users.contains(&fh.0),
                    has_direct_writer: file.has_direct_writer,
                });
            }
        }
        all
    }

    pub(crate) fn import(&self, handles: &[CachedHandle]) {
        for open in handles {
            let mode = OpenMode {
                readable: open.uses_cache,
                synchronous: open.synchronous,
                direct: false,
            };
            self.opened(INodeNo(open.ino), FileHandle(open.handle), mode);
            self.with(INodeNo(open.ino), |file| {
                file.has_direct_writer = open.has_direct_writer;
                // The kernel has some size, which may be smaller than the next one.
                file.size.set(0);
            });
        }
    }

    pub(crate) fn released(&self, ino: INodeNo, fh: FileHandle) {
        let mut files = self.files.lock();
        if let Some(file) = files.open.get_mut(&ino) {
            file.handles.remove(&fh);
            file.cache_users.remove(&fh.0);
            files.close_if_unused(ino);
        }
    }

    /// The kernel has evicted the inode.
    pub(crate) fn forgotten(&self, ino: INodeNo) {
        self.files.lock().closed.remove(&ino);
    }

    pub(crate) fn is_open(&self, ino: INodeNo) -> bool {
        self.with(ino, |file| !file.handles.is_empty())
    }

    /// Whether the handle was opened for synchronous writes.
    pub(crate) fn is_synchronous(&self, ino: INodeNo, fh: FileHandle) -> bool {
        self.with(ino, |file| file.handles.get(&fh) == Some(&true))
    }

    /// Whether the file is both written directly and read through the cache.
    pub(crate) fn is_mixed(&self, ino: INodeNo) -> bool {
        self.with(ino, |file| file.is_mixed())
    }

    /// Whether the page of `offset`, or a later one, may be cached.
    pub(crate) fn may_cache(&self, ino: INodeNo, offset: u64) -> bool {
        self.with(ino, |file| offset < file.cached_end)
    }

    /// Updates what is known about the kernel's size of a file.
    pub(crate) fn size<T>(&self, ino: INodeNo, update: impl FnOnce(&mut KernelSize) -> T) -> T {
        update(self.files.lock().size(ino))
    }

    /// A reply carries these attributes. Returns whether the kernel may be left with a smaller size.
    pub(crate) fn report_size(&self, ino: INodeNo, attr: &Attr) -> bool {
        attr.kind == FileKind::Regular && self.size(ino, |size| size.report(attr.size))
    }

    /// A buffered write has filled pages up to `end`.
    pub(crate) fn filled(&self, ino: INodeNo, end: u64) {
        self.with(ino, |file| file.fill(end));
    }

    /// A thread's buffered write has been applied. Returns whether the cache may hold the bytes that it replaced.
    pub(crate) fn has_raced(&self, ino: INodeNo, tid: u32, written: &Range<u64>) -> bool {
        self.with(ino, |file| file.racing_reads.finish_write(tid, written))
    }

    /// Call before the reply to such a write. Returns the ID for [`Self::finish_repair`].
    pub(crate) fn start_repair(&self, ino: INodeNo) -> u64 {
        // Under the lock, so that a repair finds all earlier ones.
        let mut files = self.files.lock();
        let id = self.last_repair.fetch_add(1, Ordering::Relaxed) + 1;
        if let Some(file) = files.open.get_mut(&ino) {
            file.repairs.insert(id, Vec::new());
        }
        id
    }

    /// The write's pages have been dropped.
    pub(crate) fn finish_repair(&self, ino: INodeNo, id: u64) {
        let mut files = self.files.lock();
        let Some(file) = files.open.get_mut(&ino) else {
            return;
        };
        let held = file.repairs.remove(&id);
        files.close_if_unused(ino);
        drop(files);
        held.into_iter().flatten().for_each(|reply| reply());
    }

    /// Calls `reply` once the repairs that have started so far are finished.
    pub(crate) fn when_repaired(
        self: Arc<Self>,
        ino: INodeNo,
        reply: impl FnOnce() + Send + 'static,
    ) {
        let last = self.last_repair.load(Ordering::Relaxed);
        self.when_repaired_to(ino, last, Box::new(reply));
    }

    /// Starts a repair, and calls `repair` with its ID once all earlier ones are finished.
    pub(crate) fn queue_repair(
        self: Arc<Self>,
        ino: INodeNo,
        repair: impl FnOnce(u64) + Send + 'static,
    ) {
        let id = self.start_repair(ino);
        self.when_repaired_to(ino, id - 1, Box::new(move || repair(id)));
    }

    fn when_repaired_to(self: Arc<Self>, ino: INodeNo, last: u64, reply: HeldReply) {
        let mut files = self.files.lock();
        let file = files.open.get_mut(&ino);
        if let Some((_, held)) = file.and_then(|file| file.repairs.range_mut(..=last).next()) {
            let this = Arc::clone(&self);
            return held.push(Box::new(move || this.when_repaired_to(ino, last, reply)));
        }
        drop(files);
        reply();
    }

    /// A thread reads pages. Returns the ID for [`Self::finish_read`].
    pub(crate) fn start_read(
        &self,
        ino: INodeNo,
        fh: FileHandle,
        tid: u32,
        range: Range<u64>,
    ) -> u64 {
        let end = range.end;
        self.with(ino, |file| {
            file.racing_reads.record(tid, range);
            // A direct handle uses the cache too once it is mapped.
            file.cache_users.insert(fh.0);
            file.fill(end);
            file.reads.insert(file.fills, end);
            file.fills
        })
    }

    /// Call before the reply, after which the handle may be released.
    pub(crate) fn finish_read(&self, ino: INodeNo, id: u64) {
        self.with(ino, |file| file.reads.remove(&id));
        self.read_finished.notify_all();
    }

    /// A thread is about to copy from cached pages.
    pub(crate) fn note_reader(&self, ino: INodeNo, tid: u32) {
        self.with(ino, |file| {
            if file.readers.len() >= READERS_MAX {
                file.readers.pop_first();
            }
            file.readers.insert(tid, READER_LIFETIME);
        });
    }

    /// Returns the ID for [`Self::finish_write`].
    pub(crate) fn start_write(&self, ino: INodeNo, range: WriteRange) -> u64 {
        self.with(ino, |file| {
            file.has_direct_writer = true;
            file.last_write += 1;
            file.writes.insert(file.last_write, (range, Vec::new()));
            file.last_write
        })
    }

    /// Sends the attribute replies that waited for a direct write.
    pub(crate) fn finish_write(&self, ino: INodeNo, id: u64) {
        if let Some((_, held)) = self.with(ino, |file| file.writes.remove(&id)) {
            held.into_iter().for_each(|reply| reply());
        }
    }

    /// Calls `reply` once the kernel may learn `size`. Any earlier, it would expose the zero padding of a stale page.
    pub(crate) fn when_size_is_safe(
        &self,
        ino: INodeNo,
        size: u64,
        reply: impl FnOnce() + Send + 'static,
    ) {
        let mut files = self.files.lock();
        if let Some(file) = files.open.get_mut(&ino).filter(|file| file.is_mixed())
            && let Some((_, held)) = file
                .writes
                .values_mut()
                .find(|(range, _)| range.is_included_in(size))
        {
            return held.push(Box::new(reply));
        }
        drop(files);
        reply();
    }

    /// Has `drop_pages` invalidate everything from `offset`, rounded down, to the end. Blocks for page reads in flight.
    /// Returns the threads that may still hold a dropped page.
    pub(crate) fn invalidate(
        &self,
        ino: INodeNo,
        offset: u64,
        drop_pages: impl FnOnce(u64),
    ) -> Vec<u32> {
        let from = offset - offset % PAGE_BYTES_MAX;
        let fills = self.with(ino, |file| file.fills);
        // The kernel would wait for these reads too, but uninterruptibly.
        self.read_finished
            .wait_while(&mut self.files.lock(), |files| {
                files
                    .open
                    .get(&ino)
                    .is_some_and(|file| file.reads.range(..=fills).any(|(_, end)| *end > from))
            });
        drop_pages(from);
        self.with(ino, |file| {
            if file.fills == fills {
                file.cached_end = file.cached_end.min(from);
            }
            let readers = file.readers.keys().copied().collect();
            file.readers.retain(|_, lifetime| {
                *lifetime -= 1;
                *lifetime > 0
            });
            readers
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: INodeNo = INodeNo(7);
    const READER: FileHandle = FileHandle(1);
    const APPEND: WriteRange = WriteRange {
        offset: 100,
        end: 180,
        append: true,
    };

    fn followed_log() -> PageCache {
        let (cache, mode) = (PageCache::default(), OpenMode::default());
        cache.opened(
            INO,
            READER,
            OpenMode {
                readable: true,
                ..mode
            },
        );
        cache.opened(
            INO,
            FileHandle(2),
            OpenMode {
                direct: true,
                ..mode
            },
        );
        cache
    }

    #[test]
    fn only_refilled_pages_need_another_invalidation() {
        let cache = followed_log();
        assert!(cache.may_cache(INO, 100), "pages of an earlier open");
        cache.invalidate(INO, 100, |from| assert_eq!(from, 0));
        assert!(!cache.may_cache(INO, 100));
        cache.invalidate(INO, 100, |_| cache.filled(INO, 50));
        assert!(cache.may_cache(INO, 100), "filled during the invalidation");
        assert!(!cache.may_cache(INO, PAGE_BYTES_MAX));
    }

    #[test]
    fn a_new_size_waits_for_its_write_only_while_the_cache_is_in_use() {
        let cache = followed_log();
        let (sender, sizes) = std::sync::mpsc::channel();
        let stat = |size| {
            let sender = sender.clone();
            cache.when_size_is_safe(INO, size, move || sender.send(size).unwrap());
            sizes.try_recv().ok()
        };
        let write = cache.start_write(INO, APPEND);
        assert_eq!((stat(100), stat(180)), (Some(100), None));
        cache.finish_write(INO, write);
        assert_eq!(sizes.try_recv(), Ok(180));
        cache.released(INO, READER);
        cache.start_write(INO, APPEND);
        assert_eq!(stat(180), Some(180));
    }

    #[test]
    fn a_read_waits_for_the_repairs_that_preceded_it() {
        let cache = Arc::new(followed_log());
        let [first, second] = [(); 2].map(|()| cache.start_repair(INO));
        let (sender, replies) = std::sync::mpsc::channel();
        Arc::clone(&cache).when_repaired(INO, move || sender.send(()).unwrap());
        cache.start_repair(INO);
        cache.finish_repair(INO, first);
        assert!(replies.try_recv().is_err());
        cache.finish_repair(INO, second);
        assert_eq!(replies.try_recv(), Ok(()));
    }

    #[test]
    fn queued_repairs_run_one_at_a_time() {
        let cache = Arc::new(followed_log());
        let (sender, started) = std::sync::mpsc::channel();
        for sender in [sender.clone(), sender] {
            Arc::clone(&cache).queue_repair(INO, move |id| sender.send(id).unwrap());
        }
        let first = started.try_recv().unwrap();
        assert!(started.try_recv().is_err());
        cache.finish_repair(INO, first);
        assert!(started.try_recv().is_ok());
    }

    #[test]
    fn a_size_is_tracked_until_the_kernel_forgets_the_file() {
        let cache = PageCache::default();
        let report = |bytes| cache.size(INO, |size| size.report(bytes));
        assert!(!report(10));
        cache.opened(INO, READER, OpenMode::default());
        cache.released(INO, READER);
        assert!(report(20));
        cache.opened(INO, READER, OpenMode::default());
        assert!(report(20));
        cache.released(INO, READER);
        cache.forgotten(INO);
        assert!(!report(30));
    }

    #[test]
    fn the_next_worker_knows_how_files_are_cached() {
        let next = PageCache::default();
        next.import(&followed_log().export());
        assert!(next.is_mixed(INO) && next.may_cache(INO, 100));
        next.released(INO, READER);
        assert!(!next.is_mixed(INO));
    }

    #[test]
    fn idle_readers_expire() {
        let cache = followed_log();
        cache.note_reader(INO, 42);
        for _ in 0..READER_LIFETIME {
            assert_eq!(cache.invalidate(INO, 0, |_| {}), [42]);
        }
        assert!(cache.invalidate(INO, 0, |_| {}).is_empty());
    }
}
