//! Drops pages: the stale ones after a change, and all of them for a purge.

use alloc::vec::Vec;

use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use super::{Context, Inode};
use crate::mask::Mask;
use crate::pages::Job;
use crate::port::{Access, Action, Content, JobId};
use crate::purge::{Progress, Step};
use crate::ranges::{ALL, Ranges, overlap};

impl<T> Inode<T> {
    /// Drops the pages if the content has changed elsewhere.
    pub(super) fn observe(&mut self, cx: &mut Context<'_, T>, content: Content) {
        self.permissions.get_or_insert(content.permissions);
        if let Some(before) = self.content {
            let is_stale = before.generation != content.generation
                || (before.change != content.change && !content.is_leased);
            let is_foreign = is_stale || !self.accesses.running().any(Access::is_change);
            if is_foreign && before.size != content.size {
                (self.is_unannounced, self.foreign_size) = (true, content.size);
                for waiter in self.waiters.iter_mut().filter(|it| it.needs.follows_growth) {
                    waiter.needs.size = Some(content.size);
                }
            }
            if content.size < before.size {
                self.accesses.on_shrunk(before.size);
            }
            if is_stale {
                // Another mount may have written below the end of a local write that has yet to return.
                self.foreign_size = content.size;
                self.drop_all(cx);
            }
        }
        self.content = Some(content);
    }

    pub(super) fn drop_all(&mut self, cx: &mut Context<'_, T>) {
        let job = Job {
            ranges: self.pages.cached(&ALL),
            ..Job::default()
        };
        self.start_repair(cx, job);
    }

    pub(super) fn start_repair(&mut self, cx: &mut Context<'_, T>, mut job: Job) -> Option<JobId> {
        for locked in self.accesses.locked_pages() {
            job.ranges.remove(locked);
            job.tail.take_if(|tail| locked.contains(&tail.start));
        }
        let size = self.file_size();
        (!job.ranges.is_empty() || job.tail.is_some() || job.awaits_readers)
            .then(|| self.pages.start(job, size, &mut cx.out))
    }

    /// Drops the pages whose `stale` bytes a change has made wrong.
    pub(super) fn repair(
        &mut self,
        cx: &mut Context<'_, T>,
        access: &Access,
        stale: Vec<Mask>,
    ) -> Option<JobId> {
        let mut job = Job {
            awaits_readers: self.is_last_page_locked()
                && stale.iter().any(|it| it.range.end > self.file_size()),
            ..Job::default()
        };
        for mask in &stale {
            self.pages.mask_copies(mask);
            let cached = self.pages.cached(&self.pages.covering(&mask.range));
            cached.iter().for_each(|it| job.ranges.insert(it.clone()));
        }
        match access {
            _ if job.ranges.is_empty() && !job.awaits_readers => return None,
            Access::Write {
                range,
                is_direct: false,
                ..
            } => {
                // This spares the following appends an invalidation each, if all pages count as cached.
                if cx.write_back_zeroes && range.end > self.file_size() {
                    self.add_pages_from(range.end, &mut job);
                }
                let tail = self.pages.tail(range);
                job.tail = job.ranges.overlaps(&tail).then(|| tail.clone());
                job.ranges.remove(&tail);
            }
            // These spare the following writes an invalidation each.
            Access::Write { range, .. } if range.end > self.file_size() => {
                self.add_pages_from(range.end, &mut job);
            }
            Access::Write {
                is_append: false, ..
            } if self.handles.values().all(|mode| mode.writes_directly) => {
                self.add_pages_from(0, &mut job);
            }
            _ => {}
        }
        job.masks = stale;
        // A later purge no longer knows these pages, but a copy of one may outlive it.
        if self.may_have_copies(cx) {
            let mut pages = job.ranges.clone();
            pages.insert(job.tail.clone().unwrap_or_default());
            job.masks.extend(Mask::after(self.generation(), &pages));
        }
        self.start_repair(cx, job)
    }

    fn add_pages_from(&self, offset: u64, job: &mut Job) {
        let pages = self
            .pages
            .cached(&(self.pages.round_down(offset)..u64::MAX));
        pages.iter().for_each(|it| job.ranges.insert(it.clone()));
    }

    fn is_last_page_locked(&self) -> bool {
        let last = self.pages.around(self.file_size());
        self.accesses.locked_pages().any(|it| overlap(it, &last))
    }

    pub(super) fn on_repaired(&mut self, job: JobId, is_complete: bool) {
        self.accesses.on_repaired(job);
        for waiter in &mut self.waiters {
            if is_complete || waiter.is_guarded() {
                waiter.needs.jobs.retain(|own| *own != job);
            }
        }
    }

    fn generation(&self) -> u64 {
        self.content.map_or(0, |content| content.generation)
    }

    pub(super) fn accepts_writes(&self) -> bool {
        self.content.is_some_and(|content| content.accepts_writes)
    }

    /// Whether a purge waits for the end of an append, into which another mount's could fall once the lease is returned.
    fn awaits_appends(&self, now: Instant) -> bool {
        self.purge.is_requested()
            && self.purge.is_patient(now)
            && self.accepts_writes()
            && !planted!("purge_inside_append")
    }

    /// Whether it waits for a system call that may send another request.
    pub(super) fn is_inside_append(&self, now: Instant) -> bool {
        self.awaits_appends(now) && self.appends.may_continue(now)
    }

    /// Whether a purge needs the inode's lock, to see that a truncation has released the write-back.
    pub(super) fn purge_awaits_lock(&self, cx: &Context<'_, T>) -> bool {
        self.may_have_copies(cx) && self.size.hides_truncation() && !self.lock.has_failed()
    }

    pub(super) fn advance_purge(&mut self, cx: &mut Context<'_, T>) {
        if self.is_inside_append(cx.now) {
            // The append holds the inode's lock until it returns.
            return self.lock.request();
        }
        if !self.purge.is_active() || (self.awaits_appends(cx.now) && self.accesses.is_appending())
        {
            return;
        }
        let mut ranges = self.pages.unpurged();
        let mut unlocked = Ranges::of(ALL);
        for locked in self.accesses.locked_pages() {
            ranges.remove(locked);
            unlocked.remove(locked);
        }
        // A truncation releases the write-back that it holds when it sets the size.
        let awaits_size = self.may_have_copies(cx) && self.size.watch.is_waiting();
        let awaits_lock = self.purge_awaits_lock(cx);
        let progress = Progress {
            is_leased: self.is_leased(),
            is_filling: self.accesses.is_filling(),
            is_writing_back: self.accesses.is_writing_back(&ALL),
            is_truncating: self.accesses.is_truncating() || awaits_size || awaits_lock,
            may_have_copies: self.may_have_copies(cx),
            is_empty: ranges.is_empty(),
        };
        let step = self.purge.step(cx.now, progress);
        let generation = self.generation();
        let drop = |dropped| Job {
            ranges: dropped,
            masks: Mask::after(generation, &ranges),
            awaits_readers: self.is_last_page_locked(),
            ..Job::default()
        };
        let mut job = match step {
            Step::Wait if awaits_size => return self.measure(cx),
            Step::Wait if awaits_lock => return self.lock.request(),
            Step::Wait => return,
            Step::Finish(requests) => {
                let is_empty = progress.is_empty && !progress.is_filling;
                return cx.out.push(Action::Purged { requests, is_empty });
            }
            Step::DropAll => drop(unlocked),
            Step::DropAdded => drop(ranges.clone()),
            Step::Drain => Job {
                drains: true,
                ..Job::default()
            },
        };
        job.is_purge = true;
        let ranges = job.ranges.clone();
        let job = self.pages.start(job, self.file_size(), &mut cx.out);
        self.purge.on_started(cx.now, job, ranges);
    }
}
