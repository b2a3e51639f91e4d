//! The pages that the kernel may hold of one file, and the invalidations that are dropping them.

use alloc::vec::Vec;
use core::ops::Range;

use crate::port::{Action, Caller, JobId, Mask};
use crate::ranges::{ALL, Ranges, intersection, overlap};

/// Beyond this many ranges, the gaps between them count as cached.
const RANGES_MAX: usize = 16;
/// A thread counts as a reader for this many invalidations after its last request: it may get its page during the first.
const READER_LIFETIME: u8 = 3;
const READERS_MAX: usize = 64;

/// A running invalidation.
#[derive(Debug, Default)]
pub(crate) struct Job {
    pub(crate) ranges: Ranges,
    /// See [`Action::DropPages`].
    pub(crate) tail: Option<Range<u64>>,
    /// The bytes that are stale in pages that it has yet to drop.
    pub(crate) masks: Vec<Mask>,
    /// The pages are current, so that no reply waits for it.
    pub(crate) is_purge: bool,
    /// Threads that must run before it ends, in addition to the readers.
    pub(crate) threads: Vec<u32>,
    /// The last page is being read again, and a reader may still hold its predecessor.
    pub(crate) awaits_readers: bool,
}

/// One file's pages.
#[derive(Debug)]
pub(crate) struct Pages {
    page_bytes: u64,
    /// May be cached, in addition to the ranges of the jobs.
    cached: Ranges,
    /// The pages that were read since the last buffered write.
    recent: Ranges,
    /// The thread that read all of those, or 0.
    recent_thread: u32,
    /// Threads that may be inside read(2), with their remaining lifetimes.
    readers: Vec<(u32, u8)>,
    jobs: Vec<(JobId, Job)>,
    last_job: JobId,
}

impl Pages {
    pub(crate) fn new(page_bytes: u64) -> Self {
        Self {
            page_bytes,
            cached: Ranges::default(),
            recent: Ranges::default(),
            recent_thread: 0,
            readers: Vec::new(),
            jobs: Vec::new(),
            last_job: JobId::default(),
        }
    }

    pub(crate) const fn round_down(&self, offset: u64) -> u64 {
        offset - offset % self.page_bytes
    }

    pub(crate) fn round_up(&self, offset: u64) -> u64 {
        let rounded = offset.checked_next_multiple_of(self.page_bytes);
        rounded.unwrap_or(u64::MAX)
    }

    /// The pages that contain these bytes.
    pub(crate) fn covering(&self, bytes: &Range<u64>) -> Range<u64> {
        match bytes.is_empty() {
            true => 0..0,
            false => self.round_down(bytes.start)..self.round_up(bytes.end),
        }
    }

    /// The page in which `offset` lies, unless it is a page boundary.
    pub(crate) fn around(&self, offset: u64) -> Range<u64> {
        self.round_down(offset)..self.round_up(offset)
    }

    /// The page that a buffered write may keep locked until its reply: its last, unless it fills that page.
    pub(crate) fn tail(&self, bytes: &Range<u64>) -> Range<u64> {
        match bytes.end - bytes.start < self.page_bytes {
            true => self.covering(&(bytes.end.saturating_sub(1)..bytes.end)),
            false => self.around(bytes.end),
        }
    }

    pub(crate) fn add(&mut self, pages: Range<u64>) {
        self.cached.insert(pages);
        self.cached.coarsen(RANGES_MAX);
    }

    pub(crate) fn remove(&mut self, pages: &Range<u64>) {
        self.cached.remove(pages);
    }

    /// The pages in `within` that may be cached.
    pub(crate) fn cached(&self, within: &Range<u64>) -> Ranges {
        let jobs = self.jobs.iter();
        let dropping = jobs.flat_map(|(_, job)| job.ranges.iter().chain(&job.tail));
        let mut found = Ranges::default();
        for range in self.cached.iter().chain(dropping) {
            found.insert(intersection(range, within));
        }
        found
    }

    pub(crate) fn may_cache(&self, bytes: &Range<u64>) -> bool {
        !self.cached(&self.covering(bytes)).is_empty()
    }

    /// The kernel has requested these pages, so it has no earlier copy of them.
    pub(crate) fn on_fill_requested(&mut self, pages: &Range<u64>) {
        self.cached.remove(pages);
        for (_, job) in &mut self.jobs {
            job.ranges.remove(pages);
            job.tail.take_if(|tail| overlap(tail, pages));
        }
    }

    pub(crate) fn on_filled(&mut self, thread: u32, pages: Range<u64>) {
        let is_only = self.recent.is_empty() || self.recent_thread == thread;
        self.recent_thread = if is_only { thread } else { 0 };
        self.recent.insert(pages.clone());
        self.recent.coarsen(RANGES_MAX * 2);
        self.add(pages);
    }

    /// The kernel unlocks the pages of a buffered write before it sends WRITE (`fuse_fill_write_pages`). Returns whether one
    /// may have been invalidated since, and read back by another thread.
    pub(crate) fn on_buffered_write(&mut self, caller: Caller, bytes: &Range<u64>) -> bool {
        let recent = core::mem::take(&mut self.recent);
        let has_raced = !caller.is_thread(self.recent_thread)
            && recent
                .iter()
                .any(|read| self.may_cache(&intersection(read, bytes)));
        // These bytes are current again, so an earlier invalidation must not hide later stores to them.
        for (_, job) in &mut self.jobs {
            for Mask { range, only_zeros } in core::mem::take(&mut job.masks) {
                let mut rest = Ranges::of(range);
                rest.remove(bytes);
                job.masks
                    .extend(rest.iter().cloned().map(|range| Mask { range, only_zeros }));
            }
        }
        // A page that is partly written does not become valid.
        self.add(self.round_up(bytes.start)..self.round_down(bytes.end));
        has_raced
    }

    /// A thread is about to copy from cached pages.
    pub(crate) fn note_reader(&mut self, thread: u32) {
        self.readers.retain(|(known, _)| *known != thread);
        if self.readers.len() >= READERS_MAX {
            self.readers.remove(0);
        }
        self.readers
            .extend((thread != 0).then_some((thread, READER_LIFETIME)));
    }

    /// Starts an invalidation in a file of `size` bytes.
    pub(crate) fn start<T>(&mut self, job: Job, size: u64, out: &mut Vec<Action<T>>) -> JobId {
        let mut has_padding = job.awaits_readers;
        for range in job.ranges.iter().chain(&job.tail) {
            has_padding |= overlap(range, &self.around(size));
            self.cached.remove(range);
        }
        let mut readers = job.threads.clone();
        if has_padding {
            self.readers.retain_mut(|(thread, lifetime)| {
                readers.push(*thread);
                *lifetime -= 1;
                *lifetime > 0
            });
        }
        self.last_job.0 += 1;
        out.push(Action::DropPages {
            job: self.last_job,
            ranges: job.ranges.iter().cloned().collect(),
            tail: job.tail.clone(),
            readers,
        });
        self.jobs.push((self.last_job, job));
        self.last_job
    }

    pub(crate) fn finish(&mut self, id: JobId) {
        self.jobs.retain(|(own, _)| *own != id);
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.cached(&ALL).is_empty()
    }

    /// The running invalidations of stale pages.
    pub(crate) fn repairs(&self) -> impl Iterator<Item = JobId> {
        let repairs = self.jobs.iter().filter(|(_, job)| !job.is_purge);
        repairs.map(|(id, _)| *id)
    }

    /// Whether one of those may wait for a page, and not just for threads.
    pub(crate) fn is_dropping_stale(&self) -> bool {
        self.jobs
            .iter()
            .any(|(_, job)| !job.is_purge && job.threads.is_empty())
    }

    /// The bytes that a write-back must omit now.
    pub(crate) fn masks(&self) -> Vec<Mask> {
        let mut all = Vec::new();
        for (_, job) in &self.jobs {
            for pages in job.ranges.iter().chain(&job.tail) {
                let masks = job.masks.iter().filter(|mask| overlap(&mask.range, pages));
                all.extend(masks.map(|mask| Mask {
                    range: intersection(&mask.range, pages),
                    only_zeros: mask.only_zeros,
                }));
            }
        }
        all
    }
}
