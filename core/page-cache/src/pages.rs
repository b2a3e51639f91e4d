//! The pages that the kernel may hold of one file, and the invalidations that are dropping them.

use alloc::vec::Vec;
use core::ops::Range;

use crate::mask::{Condition, Mask, unmask};
use crate::port::{Action, Caller, JobId};
use crate::ranges::{Ranges, intersection, overlap};

/// Beyond this many ranges, the gaps between them count as cached.
const RANGES_MAX: usize = 16;
/// A thread counts as a reader for this many invalidations after its last request: it may get its page during the first.
const READER_LIFETIME: u8 = 3;
const READERS_MAX: usize = 64;
/// Beyond this many masks of dropped pages, the oldest are forgotten.
const COPIES_MAX: usize = 1024;

/// What an invalidation has revealed about the last page of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TailState {
    /// It is being written back, so the write does not have it locked.
    WrittenBack,
    /// The write has it locked, so it is not valid.
    Locked,
}

/// A running invalidation.
#[derive(Debug, Default)]
pub(crate) struct Job {
    pub(crate) ranges: Ranges,
    /// See [`Action::DropPages`].
    pub(crate) tail: Option<Range<u64>>,
    pub(crate) tail_state: Option<TailState>,
    /// The bytes that are stale in pages that it has yet to drop.
    pub(crate) masks: Vec<Mask>,
    /// The pages are current, so that no reply waits for it.
    pub(crate) is_purge: bool,
    /// The last page is being read again, and a reader may still hold its predecessor.
    pub(crate) awaits_readers: bool,
    /// See [`Action::DropPages`].
    pub(crate) drains: bool,
    /// The pages with which it has started. It waits for any of them that a request has locked.
    pub(crate) visits: Ranges,
}

impl Job {
    /// Its masks, within the pages that it drops.
    fn masks(&self) -> impl Iterator<Item = Mask> {
        self.ranges.iter().chain(&self.tail).flat_map(|pages| {
            let masks = self.masks.iter().filter(|mask| overlap(&mask.range, pages));
            masks.map(|mask| Mask {
                range: intersection(&mask.range, pages),
                condition: mask.condition,
            })
        })
    }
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
    /// The masks of dropped pages, of which an older kernel may still write back a copy. It waits for that before it
    /// reads or writes the page again (`fuse_wait_on_page_writeback`).
    copies: Vec<Mask>,
    last_job: JobId,
    /// The latest job of a purge that has ended. It has dropped the pages of all earlier ones.
    last_pass: JobId,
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
            copies: Vec::new(),
            last_job: JobId::default(),
            last_pass: JobId::default(),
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

    /// The pages that may be cached. The ranges can overlap.
    fn ranges(&self) -> impl Iterator<Item = &Range<u64>> {
        let jobs = self.jobs.iter();
        let dropping = jobs.flat_map(|(_, job)| job.ranges.iter().chain(&job.tail));
        self.cached.iter().chain(dropping)
    }

    /// The pages in `within` that may be cached.
    pub(crate) fn cached(&self, within: &Range<u64>) -> Ranges {
        let mut found = Ranges::default();
        for range in self.ranges() {
            found.insert(intersection(range, within));
        }
        found
    }

    /// The pages that a purge has yet to drop. An earlier job may never get to its own, if a held request blocks it.
    pub(crate) fn unpurged(&self) -> Ranges {
        let mut found = self.cached.clone();
        for (_, job) in self.jobs.iter().filter(|(id, _)| *id > self.last_pass) {
            let pages = job.ranges.iter().chain(&job.tail);
            pages.for_each(|it| found.insert(it.clone()));
        }
        found
    }

    pub(crate) fn may_cache(&self, bytes: &Range<u64>) -> bool {
        let pages = self.covering(bytes);
        self.ranges().any(|range| overlap(range, &pages))
    }

    /// The kernel has requested these pages, so it has no earlier copy of them.
    pub(crate) fn on_fill_requested(&mut self, pages: &Range<u64>) {
        self.cached.remove(pages);
        self.on_written_back(pages);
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
            unmask(&mut job.masks, bytes, None);
        }
        self.on_overwritten(bytes);
        self.add(self.within(bytes));
        has_raced
    }

    /// A buffered write of these bytes was not applied. The kernel has copied it over any stores to them, so a write-back
    /// that omitted them would bring back bytes from before those stores. Not for an append, which may lie over another
    /// mount's bytes.
    pub(crate) fn on_unapplied(&mut self, bytes: &Range<u64>) {
        let jobs = self.jobs.iter_mut().map(|(_, job)| &mut job.masks);
        for masks in jobs.chain([&mut self.copies]) {
            unmask(masks, bytes, Some(Condition::Always));
        }
    }

    /// The pages that a buffered write of these bytes makes valid.
    const fn within(&self, bytes: &Range<u64>) -> Range<u64> {
        bytes.start.next_multiple_of(self.page_bytes)..self.round_down(bytes.end)
    }

    /// A buffered write has replaced whole pages. A copy of any other may have been made after the kernel's wait for copies.
    pub(crate) fn on_overwritten(&mut self, bytes: &Range<u64>) {
        self.on_written_back(&self.within(bytes));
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
    pub(crate) fn start<T>(&mut self, mut job: Job, size: u64, out: &mut Vec<Action<T>>) -> JobId {
        job.visits = job.ranges.clone();
        job.visits.insert(job.tail.clone().unwrap_or_default());
        let mut has_padding = job.awaits_readers;
        for range in job.ranges.iter().chain(&job.tail) {
            has_padding |= range.contains(&size);
            self.cached.remove(range);
        }
        if !job.is_purge {
            self.cached.coarsen(RANGES_MAX);
        }
        let mut readers = Vec::new();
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
            drains: job.drains,
        });
        self.jobs.push((self.last_job, job));
        self.last_job
    }

    /// A job has ended. If it `leaves_copies`, its pages may still be written back.
    pub(crate) fn finish(&mut self, id: JobId, leaves_copies: bool) {
        for (_, job) in self.jobs.extract_if(.., |(own, _)| *own == id) {
            self.copies.extend(job.masks().filter(|_| leaves_copies));
            if job.is_purge && !job.drains {
                self.last_pass = id;
            }
        }
        self.limit_copies();
    }

    /// Masks the stale bytes in the copies of pages that are gone already.
    pub(crate) fn mask_copies(&mut self, stale: &Mask) {
        let mut pages = Ranges::default();
        for copy in &self.copies {
            pages.insert(intersection(&self.covering(&copy.range), &stale.range));
        }
        self.ranges().for_each(|cached| pages.remove(cached));
        let condition = stale.condition;
        let masks = pages.iter().cloned().map(|range| Mask { range, condition });
        self.copies.extend(masks);
        self.limit_copies();
    }

    /// A job that waits for this write-back looks stalled, but ends without a write's reply.
    pub(crate) fn on_writing_back(&mut self, bytes: &Range<u64>) {
        for (_, job) in &mut self.jobs {
            if job.tail.iter().any(|tail| overlap(tail, bytes)) {
                job.tail_state = Some(TailState::WrittenBack);
            }
        }
    }

    /// Returns whether the job waits for a write's reply.
    pub(crate) fn on_stalled(&mut self, id: JobId) -> bool {
        let mut own = self.jobs.iter_mut().filter(|(own, _)| *own == id);
        own.all(|(_, job)| *job.tail_state.get_or_insert(TailState::Locked) == TailState::Locked)
    }

    /// As [`Self::may_cache`], without the pages that are being dropped.
    pub(crate) fn is_kept(&self, bytes: &Range<u64>) -> bool {
        self.cached.overlaps(&self.covering(bytes))
    }

    /// As [`Self::may_cache`], without the pages that a write was found to have locked.
    pub(crate) fn may_be_valid(&self, bytes: &Range<u64>) -> bool {
        let pages = self.covering(bytes);
        self.is_kept(bytes)
            || self.jobs.iter().any(|(_, job)| {
                let tail = (job.tail.iter()).filter(|_| job.tail_state != Some(TailState::Locked));
                job.ranges.iter().chain(tail).any(|it| overlap(it, &pages))
            })
    }

    /// The kernel has waited for the write-back of these pages.
    fn on_written_back(&mut self, pages: &Range<u64>) {
        unmask(&mut self.copies, pages, None);
        self.limit_copies();
    }

    fn limit_copies(&mut self) {
        self.copies
            .drain(..self.copies.len().saturating_sub(COPIES_MAX));
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges().all(Range::is_empty)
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
            .any(|(_, job)| !job.is_purge && (job.drains || !job.visits.is_empty()))
    }

    /// Whether one of those may wait for the lock of one of these pages.
    pub(crate) fn may_wait_for(&self, pages: &Range<u64>) -> bool {
        let mut jobs = self.jobs.iter();
        jobs.any(|(_, job)| !job.is_purge && job.visits.overlaps(pages))
    }

    /// Whether one of those has yet to drop a page with these bytes.
    pub(crate) fn is_repairing(&self, bytes: &Range<u64>) -> bool {
        let repairs = self.jobs.iter().filter(|(_, job)| !job.is_purge);
        let mut pages = repairs.flat_map(|(_, job)| job.ranges.iter().chain(&job.tail));
        pages.any(|pages| overlap(pages, bytes))
    }

    /// The stale bytes in the pages that are being dropped.
    pub(crate) fn stale(&self) -> impl Iterator<Item = Mask> {
        let repairs = self.jobs.iter().filter(|(_, job)| !job.is_purge);
        let masks = repairs.flat_map(|(_, job)| job.masks());
        masks.filter(|mask| !matches!(mask.condition, Condition::ChangedSince(_)))
    }

    /// The masks for a write-back of these bytes.
    pub(crate) fn masks(&self, bytes: &Range<u64>) -> Vec<Mask> {
        let all = self.stale().chain(self.copies.iter().cloned());
        all.filter(|mask| overlap(&mask.range, bytes)).collect()
    }
}
