//! The state machine of one file that is open, or has requests in progress.

use alloc::vec::Vec;
use core::ops::Range;

use polyfs_collections::SortedMap;
use polyfs_schema::planted;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Handle;

use crate::accesses::{Accesses, Entry};
use crate::mask::Mask;
use crate::pages::{Job, Pages};
use crate::port::{
    Access, Action, Caller, Config, Content, Event, JobId, OpenMode, Outcome, Permit, Report,
    RequestId, Rollback,
};
use crate::purge::{Progress, Purge, SLOT_TIME, Step};
use crate::ranges::{ALL, Ranges, overlap};
use crate::rollback::FailedWrites;
use crate::size::{Bounds, Effect, KernelSize};
use crate::stale::stale_bytes;
use crate::waiter::{Needs, Then, Waiter};

/// A busy writer makes the kernel ignore each refresh, so a reply waits for this many at most.
const REFRESHES_MAX: u8 = 16;

/// What is remembered of a file that is not in use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Closed {
    pub(crate) size: Bounds,
    pub(crate) has_pages: bool,
}

/// The circumstances of one event.
pub(crate) struct Context<'a, T> {
    pub(crate) now: Instant,
    pub(crate) config: &'a Config,
    /// See [`Config::waiting_writes_max`].
    pub(crate) may_delay_write: bool,
    pub(crate) out: Vec<Action<T>>,
}

/// What the kernel may hold of one file.
#[derive(Debug)]
pub(crate) struct Inode<T> {
    content: Option<Content>,
    /// The size has changed without a local request, and no notification has started since.
    is_unannounced: bool,
    /// The permissions in the latest reply that the kernel had no reason to ignore.
    permissions: Option<(u16, u32, u32)>,
    handles: SortedMap<Handle, OpenMode>,
    size: KernelSize,
    pages: Pages,
    /// The kernel's size when it requested a page that reached beyond it. A write that had read that size zeroes the page
    /// from there to its own offset (`fuse_perform_write`).
    outdated_end: Option<u64>,
    /// A mapping has been written back since the file was opened.
    has_stores: bool,
    accesses: Accesses<T>,
    waiters: Vec<Waiter<T>>,
    purge: Purge,
    failed_writes: FailedWrites,
}

impl<T> Inode<T> {
    pub(crate) fn new(config: &Config, closed: Closed) -> Self {
        let mut pages = Pages::new(config.page_bytes);
        if closed.has_pages {
            pages.add(ALL);
        }
        Self {
            content: None,
            is_unannounced: false,
            permissions: None,
            handles: SortedMap::new(),
            size: KernelSize::new(closed.size),
            pages,
            outdated_end: None,
            has_stores: false,
            accesses: Accesses::new(config.request_bytes),
            waiters: Vec::new(),
            purge: Purge::default(),
            failed_writes: FailedWrites::default(),
        }
    }

    /// What remains of the file, if it is no longer in use.
    pub(crate) fn closed(&self) -> Option<Closed> {
        let is_idle = !self.is_open()
            && self.accesses.is_idle()
            && self.waiters.is_empty()
            && self.pages.is_idle()
            && !self.purge.is_active()
            && !self.size.is_raising()
            && !self.size.is_refreshing();
        is_idle.then(|| Closed {
            size: self.size.settled(),
            has_pages: !self.pages.is_empty(),
        })
    }

    pub(crate) const fn handles(&self) -> &SortedMap<Handle, OpenMode> {
        &self.handles
    }

    pub(crate) const fn is_open(&self) -> bool {
        !self.handles.is_empty()
    }

    pub(crate) fn is_leased(&self) -> bool {
        self.content.is_some_and(|content| content.is_leased)
    }

    /// Whether a mapping may have dirtied a page in this range.
    fn may_be_dirty(&self, bytes: &Range<u64>) -> bool {
        self.pages.may_cache(bytes) && self.can_dirty()
    }

    pub(crate) const fn has_stores(&self) -> bool {
        self.has_stores
    }

    /// Whether a page may be written back after it has been dropped.
    fn may_have_copies(&self, cx: &Context<'_, T>) -> bool {
        !cx.config.awaits_write_back && self.can_dirty()
    }

    fn can_dirty(&self) -> bool {
        self.handles.values().any(|mode| mode.can_dirty)
    }

    /// Whether attributes with this size change nothing in the kernel.
    pub(crate) fn has_size(&self, size: u64) -> bool {
        self.size.settled() == Bounds::exactly(size) && self.size.low_for_attributes() == size
    }

    pub(crate) fn waiting_writes(&self) -> usize {
        self.waiters.iter().filter(|it| it.is_direct_io()).count()
    }

    pub(crate) fn rollback(&self, now: Instant, caller: Caller, size: u64) -> Rollback {
        match caller.handle.and_then(|handle| self.handles.get(&handle)) {
            Some(_) if self.failed_writes.explain(now, caller, size) => {
                match size <= self.size.settled().high {
                    true => Rollback::Likely,
                    false => Rollback::Possible,
                }
            }
            Some(mode) if mode.writes_directly => Rollback::Possible,
            Some(_) if (self.size.visible()..=self.size.settled().high).contains(&size) => {
                Rollback::Possible
            }
            Some(_) | None => Rollback::No,
        }
    }

    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let accesses = self.accesses.deadline(now, self.size.settled(), SLOT_TIME);
        accesses.into_iter().chain(self.purge.deadline(now)).min()
    }

    /// The size that the kernel should have.
    fn file_size(&self) -> u64 {
        self.content
            .map_or(self.size.settled().low, |content| content.size)
    }

    pub(crate) fn handle(
        &mut self,
        cx: &mut Context<'_, T>,
        content: Option<Content>,
        event: Event<T>,
    ) {
        if let Some(content) = content {
            self.observe(cx, content);
        }
        match event {
            Event::Opened {
                handle,
                mode,
                keeps_pages,
            } => {
                if !keeps_pages && !self.is_open() {
                    self.pages.remove(&ALL);
                } else if !self.is_open() && content.is_none_or(|it| !it.is_leased) {
                    self.drop_all(cx);
                }
                self.handles.insert(handle, mode);
            }
            Event::Inherited(handle, mode) => {
                self.size.include(0);
                self.size.include(u64::MAX);
                self.pages.on_filled(0, ALL);
                self.handles.insert(handle, mode);
            }
            Event::Released(handle) => {
                self.handles.remove(&handle);
                let (thread, handle) = (0, Some(handle));
                self.size
                    .confirm_by_caller(cx.now, Caller { thread, handle });
            }
            Event::Begin(id, caller, access, token) => self.begin(cx, id, caller, access, token),
            Event::Finish(id, outcome, token) => self.finish(cx, id, outcome, token),
            Event::Report(caller, report, token) => self.report(cx, caller, report, token),
            Event::Purge => self.purge.request(),
            Event::PurgeAcknowledged => self.purge.acknowledge(),
            Event::Stalled(job) => self.on_repaired(job, false),
            Event::Dropped(job) => {
                self.pages.finish(job, self.may_have_copies(cx));
                self.purge.on_dropped(job);
                self.on_repaired(job, true);
            }
            Event::Raised => self.on_raised(),
            Event::Refreshed(found) => self.on_refreshed(found),
            Event::Tick => {
                // O_TRUNC empties the kernel's file late, even if another thread has written since.
                self.size.expire(cx.now);
                // The client may have inherited an outdated size too.
                let is_inherited = self.size.settled().high == u64::MAX;
                self.is_unannounced |=
                    !is_inherited && self.accesses.is_idle() && self.lagging().is_some();
            }
            Event::Forgotten | Event::Polled => {}
        }
        self.resume_waiters(cx);
        self.start_accesses(cx);
        self.resume_waiters(cx);
        self.update_size(cx);
        self.advance_purge(cx);
    }

    /// Drops the pages if the content has changed elsewhere.
    fn observe(&mut self, cx: &mut Context<'_, T>, content: Content) {
        self.permissions.get_or_insert(content.permissions);
        if let Some(before) = self.content {
            let is_stale = before.generation != content.generation
                || (before.change != content.change && !content.is_leased);
            let is_foreign = is_stale || !self.accesses.running().any(Access::is_change);
            if is_foreign && before.size != content.size {
                self.is_unannounced = true;
                self.await_setters(cx);
                for waiter in self.waiters.iter_mut().filter(|it| it.needs.follows_growth) {
                    waiter.needs.size = Some(content.size);
                }
            }
            if content.size < before.size {
                self.accesses.on_shrunk(before.size);
            }
            if is_stale {
                self.drop_all(cx);
            }
        }
        self.content = Some(content);
    }

    /// A thread that wakes up late from a SETATTR would undo a raise or a refresh.
    fn await_setters(&mut self, cx: &mut Context<'_, T>) {
        let job = Job {
            threads: self.size.setters(),
            ..Job::default()
        };
        if !job.threads.is_empty() {
            self.pages.start(job, self.file_size(), &mut cx.out);
        }
    }

    fn drop_all(&mut self, cx: &mut Context<'_, T>) {
        let job = Job {
            ranges: self.pages.cached(&ALL),
            ..Job::default()
        };
        self.start_repair(cx, job);
    }

    fn start_repair(&mut self, cx: &mut Context<'_, T>, mut job: Job) -> Option<JobId> {
        for locked in self.accesses.locked_pages() {
            job.ranges.remove(locked);
            job.tail.take_if(|tail| locked.contains(&tail.start));
        }
        let size = self.file_size();
        (!job.ranges.is_empty() || job.tail.is_some() || job.awaits_readers)
            .then(|| self.pages.start(job, size, &mut cx.out))
    }

    /// Drops the pages whose `stale` bytes a change has made wrong.
    fn repair(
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
                let tail = self.pages.tail(range);
                job.tail = job.ranges.overlaps(&tail).then(|| tail.clone());
                job.ranges.remove(&tail);
            }
            // This spares the following random writes an invalidation each.
            Access::Write {
                range,
                is_append: false,
                ..
            } if range.end <= self.file_size() => job.ranges = self.pages.cached(&ALL),
            _ => {}
        }
        job.masks = stale;
        self.start_repair(cx, job)
    }

    fn is_last_page_locked(&self) -> bool {
        let last = self.pages.around(self.file_size());
        self.accesses.locked_pages().any(|it| overlap(it, &last))
    }

    fn on_repaired(&mut self, job: JobId, is_complete: bool) {
        self.accesses.on_repaired(job);
        for waiter in &mut self.waiters {
            let may_lock_tail = matches!(waiter.then, Then::Apply(Effect::GuardedExtend, _));
            if is_complete || may_lock_tail {
                waiter.needs.jobs.retain(|own| *own != job);
            }
        }
    }

    fn begin(
        &mut self,
        cx: &Context<'_, T>,
        id: RequestId,
        caller: Caller,
        access: Access,
        token: T,
    ) {
        if let Access::Fill(range) = &access {
            self.pages.on_fill_requested(range);
            self.pages.note_reader(caller.thread);
        } else if access.is_change() {
            self.failed_writes.on_change(caller, &access);
            self.size.confirm_by_change(caller);
        }
        let entry = Entry {
            id,
            caller,
            access,
            arrived: cx.now,
            size: self.file_size(),
            repair: None,
        };
        self.accesses.enqueue(entry, token);
    }

    fn start_accesses(&mut self, cx: &mut Context<'_, T>) {
        loop {
            let (now, is_filling) = (cx.now, self.accesses.is_filling());
            // Without a lease, another mount may have truncated the file.
            let size = if self.is_leased() {
                self.file_size()
            } else {
                0
            };
            let kernel = self.size.settled();
            let is_held = |entry: &Entry| match &entry.access {
                Access::Fill(range) => self.purge.holds(now, range, is_filling),
                Access::Write {
                    range,
                    is_direct: false,
                    ..
                } => self.purge.holds(now, &self.pages.tail(range), is_filling),
                // Their completion would make the kernel ignore the refresh.
                Access::DirectRead(_) | Access::Write { .. } => {
                    self.size.is_refreshing() && now < entry.arrived + SLOT_TIME
                }
                Access::WriteBack(_) | Access::Allocate { .. } | Access::Truncate(_) => false,
            };
            let Some((entry, token)) = self.accesses.next(now, size, kernel, is_held) else {
                return;
            };
            self.start(cx, entry, token);
        }
    }

    fn start(&mut self, cx: &mut Context<'_, T>, mut entry: Entry, token: T) {
        let mut permit = Permit::default();
        match &entry.access {
            Access::DirectRead(range)
                if !cx.config.flushes_before_direct_io
                    && cx.may_delay_write
                    && self.may_be_dirty(range) =>
            {
                let job = Job {
                    ranges: self.pages.cached(&self.pages.covering(range)),
                    drains: true,
                    ..Job::default()
                };
                let needs = Needs {
                    jobs: Vec::from_iter(self.start_repair(cx, job)),
                    written: range.clone(),
                    ..Needs::default()
                };
                self.wait(entry.caller, needs, Then::Nothing, token);
                return self.accesses.start(entry);
            }
            Access::Fill(_) | Access::DirectRead(_) => {}
            Access::WriteBack(range) => {
                self.has_stores = true;
                permit.masks = self.pages.masks(range);
                // The kernel's size may be too large, and a mapping never extends a file.
                let end = self
                    .is_leased()
                    .then(|| Mask::always(self.file_size()..u64::MAX));
                permit.masks.extend(end);
            }
            change @ (Access::Write { .. } | Access::Allocate { .. } | Access::Truncate(_)) => {
                let (size, end) = (self.file_size(), &mut self.outdated_end);
                let stale = stale_bytes(&mut self.pages, end, size, entry.caller, change);
                entry.repair = self.repair(cx, change, stale);
            }
        }
        self.accesses.start(entry);
        cx.out.push(Action::Resume(token, permit));
    }

    fn finish(&mut self, cx: &mut Context<'_, T>, id: RequestId, outcome: Outcome, token: T) {
        let entry = self.accesses.finish(id);
        let (caller, size) = (entry.caller, self.file_size());
        let bytes = match outcome {
            Outcome::Done(bytes) => Some(bytes),
            Outcome::Failed | Outcome::Opened(_) => None,
        };
        let mut needs = Needs {
            jobs: Vec::from_iter(entry.repair),
            ..Needs::default()
        };
        if let Access::Write {
            range,
            is_append: true,
            ..
        } = &entry.access
        {
            // The kernel's size lags for as long as its appends land elsewhere.
            self.is_unannounced |= range.end != size;
        }
        let then = match &entry.access {
            Access::Fill(range) => {
                // The kernel would zero the bytes beyond its size, or omit them from a write-back.
                let low = self.size.settled().low;
                if bytes.is_some_and(|bytes| bytes > 0 && range.start + bytes > low) {
                    (needs.size, self.outdated_end) = (Some(size), Some(low));
                }
                // The kernel ignores a short read that a notification has overtaken, and returns zeros for the rest.
                needs.lowering = bytes.is_some_and(|bytes| range.start + bytes < range.end)
                    && self.is_too_large()
                    && !self.size.is_lowering();
                self.accesses.start(entry);
                Then::Fill(id, bytes)
            }
            Access::DirectRead(_) => Then::Nothing,
            Access::WriteBack(_) => {
                self.purge.on_written_back(cx.now);
                Then::Nothing
            }
            Access::Write {
                range,
                is_append,
                is_direct: false,
            } => {
                if bytes.is_none() || (*is_append && range.end != size) {
                    let stale = alloc::vec![Mask::always(range.clone())];
                    needs.jobs.extend(self.repair(cx, &entry.access, stale));
                }
                let end = bytes.map_or(0, |bytes| range.start + bytes);
                Then::Apply(Effect::GuardedExtend, end)
            }
            Access::Write {
                range, is_append, ..
            } => {
                if bytes.is_none() {
                    self.accesses.restart_appends();
                }
                needs.jobs = self.pages.repairs().collect();
                // After this, the kernel's rollback differs from a program's.
                let may_roll_back = bytes.is_none() || self.failed_writes.contains(caller);
                let is_misplaced = *is_append && range.end < size;
                let must_raise = (may_roll_back || is_misplaced) && self.size.visible() < size;
                needs.size = must_raise.then_some(size);
                if !cx.may_delay_write {
                    needs = Needs::default();
                }
                bytes.map_or(Then::Fail(range.start), |bytes| match is_append {
                    true => Then::Apply(Effect::Extend, range.start + bytes),
                    false => Then::Apply(Effect::SharedExtend, range.start + bytes),
                })
            }
            Access::Allocate { range, extends, .. } => {
                needs.size = self.lagging_behind_reads();
                let end = bytes.filter(|bytes| *extends && *bytes > 0);
                end.map_or(Then::Nothing, |bytes| {
                    Then::Apply(Effect::GuardedExtend, range.start + bytes)
                })
            }
            Access::Truncate(new) => {
                // The kernel sends no write-back until it has the reply, so an invalidation may not end before.
                needs.jobs.clear();
                needs.size = bytes.and(self.lagging_behind_reads());
                match outcome {
                    Outcome::Done(_) => Then::Set(Effect::Set, *new),
                    Outcome::Opened(handle) => Then::Apply(Effect::SetOnOpen(handle), 0),
                    Outcome::Failed => Then::Nothing,
                }
            }
        };
        self.wait(caller, needs, then, token);
    }

    /// The file's size, if the kernel's may stay below it.
    fn lagging(&self) -> Option<u64> {
        Some(self.file_size()).filter(|size| self.is_open() && self.size.settled().low < *size)
    }

    /// The same if pages are being read: when it extends a file, the kernel zeroes them from its old size on.
    fn lagging_behind_reads(&self) -> Option<u64> {
        self.lagging()
            .filter(|_| self.accesses.locked_pages().next().is_some())
    }

    fn report(&mut self, cx: &mut Context<'_, T>, caller: Caller, report: Report, token: T) {
        self.size.confirm_by_caller(cx.now, caller);
        self.failed_writes.on_report(caller, report);
        let (needs, then) = match report {
            Report::Set(size) => {
                // If this reply extended the file, the kernel would zero pages that are read right after it.
                let needs = Needs {
                    size: self.lagging(),
                    // A rollback has a handle, and blocks write-back.
                    follows_growth: caller.handle.is_none(),
                    ..Needs::default()
                };
                (needs, Then::Set(Effect::Set, size))
            }
            Report::Created(size) => {
                let effect = caller.handle.map_or(Effect::Set, Effect::SetOnOpen);
                (Needs::default(), Then::Set(effect, size))
            }
            Report::Refresh(size) => return self.answer_refresh(cx, caller, size, token),
            Report::Stat(size) => (self.needs(self.size.visible()), Then::Report(size)),
            Report::Read(size) | Report::Entry(size) => {
                if caller.handle.is_some() {
                    self.pages.note_reader(caller.thread);
                }
                let low = self.size.low_for_attributes();
                (self.needs(low), Then::Report(size))
            }
            Report::Opened | Report::Locked => {
                self.outdated_end.take_if(|_| report == Report::Locked);
                (self.needs(self.size.settled().low), Then::Nothing)
            }
        };
        self.wait(caller, needs, then, token);
    }

    fn answer_refresh(&mut self, cx: &mut Context<'_, T>, caller: Caller, size: u64, token: T) {
        let size = self.content.map_or(size, |content| content.size);
        self.permissions = self.content.map(|content| content.permissions);
        let permit = Permit {
            size: Some(self.size.lower(size)),
            ..Permit::default()
        };
        cx.out.push(Action::Resume(token, permit));
        for waiter in self.waiters.iter_mut().filter(|it| it.needs.lowering) {
            let job = Job {
                threads: alloc::vec![caller.thread],
                ..Job::default()
            };
            waiter.needs.lowering = false;
            waiter
                .needs
                .jobs
                .push(self.pages.start(job, size, &mut cx.out));
        }
    }

    /// What brings the kernel up to date, if its size is at least `low`.
    fn needs(&self, low: u64) -> Needs {
        let Some(content) = self.content.filter(|_| self.is_open()) else {
            return Needs::default();
        };
        let mut needs = Needs {
            jobs: self.pages.repairs().collect(),
            size: Some(content.size).filter(|size| low < *size && !planted!("report_before_raise")),
            ..Needs::default()
        };
        // A notification makes the kernel ignore the waiting reply, with its permissions.
        let hides_permissions = !needs.are_met() && self.permissions != Some(content.permissions);
        if self.is_too_large() || self.size.is_refreshing() || hides_permissions {
            (needs.refreshes, needs.lacks_refresh) = (REFRESHES_MAX, true);
        }
        needs
    }

    /// Whether only a refresh can lower the kernel's size to the file's.
    fn is_too_large(&self) -> bool {
        self.size.settled().high > self.file_size() && !self.accesses.is_truncating()
    }

    fn wait(&mut self, caller: Caller, needs: Needs, then: Then, token: T) {
        self.waiters.push(Waiter {
            caller,
            needs,
            then,
            token,
        });
    }

    fn on_raised(&mut self) {
        let size = self.file_size();
        let raised = self.size.finish_raise(size);
        for waiter in &mut self.waiters {
            waiter.needs.size.take_if(|own| size.min(*own) <= raised);
        }
    }

    fn on_refreshed(&mut self, found: Option<u64>) {
        self.size.finish_refresh(found);
        let has_succeeded = found.is_none_or(|found| found <= self.file_size());
        let is_current = !self.is_too_large();
        for Waiter { needs, .. } in &mut self.waiters {
            needs.lowering = false;
            needs.refreshes = match is_current || (has_succeeded && !needs.lacks_refresh) {
                true => 0,
                false => needs.refreshes.saturating_sub(1),
            };
        }
    }

    fn may_raise(&self) -> bool {
        self.pages.repairs().next().is_none() || planted!("raise_over_stale_pages")
    }

    fn resume_waiters(&mut self, cx: &mut Context<'_, T>) {
        let mut index = 0;
        while index < self.waiters.len() {
            let is_blocked = self.pages.is_dropping_stale() && !self.size.is_raising();
            let is_empty = self.file_size() == 0;
            let Waiter { needs, then, .. } = &mut self.waiters[index];
            let sets = matches!(then, Then::Set(..) | Then::Apply(Effect::SetOnOpen(_), _));
            // The invalidation that delays the raise may be waiting for these replies.
            if is_empty
                || (is_blocked && !needs.follows_growth && (sets || matches!(then, Then::Fill(..))))
            {
                self.is_unannounced |= needs.size.take().is_some();
            }
            needs.lowering &= !is_blocked;
            let is_written =
                needs.written.is_empty() || !self.accesses.is_writing_back(&needs.written);
            // A late raise would undo a truncation.
            if needs.are_met() && is_written && !(sets && self.size.is_raising()) {
                let waiter = self.waiters.remove(index);
                let permit = self.proceed(cx.now, waiter.caller, waiter.then);
                cx.out.push(Action::Resume(waiter.token, permit));
            } else {
                index += 1;
            }
        }
    }

    /// Records what a reply does to the kernel.
    fn proceed(&mut self, now: Instant, caller: Caller, then: Then) -> Permit {
        let mut permit = Permit::default();
        let content = self.content.filter(|_| self.is_open());
        match (then, content) {
            (Then::Nothing, _) => {}
            (Then::Report(size) | Then::Set(_, size), None) => self.size.include(size),
            (Then::Report(size), Some(content)) => {
                permit.is_outdated = size != content.size;
                if !permit.is_outdated {
                    self.size.include(size);
                    self.permissions = Some(content.permissions);
                    // Beside a direct writer, every read(2) must announce its thread.
                    permit.is_cacheable = self.has_size(size)
                        && (self.pages.is_empty() && caller.handle.is_none()
                            || !self.handles.values().any(|mode| mode.writes_directly));
                }
            }
            (Then::Set(effect, _), Some(content)) => {
                self.size.apply(now, caller.thread, effect, content.size);
                permit.size = Some(content.size);
            }
            (Then::Apply(effect, size), _) => {
                self.failed_writes
                    .on_succeeded(now, caller, self.size.visible());
                self.size.apply(now, caller.thread, effect, size);
                permit.size = effect.sets().then_some(size);
            }
            (Then::Fill(id, bytes), _) => {
                if let (Access::Fill(range), Some(bytes)) = (self.accesses.finish(id).access, bytes)
                {
                    if range.start + bytes < range.end {
                        // `fuse_short_read`
                        self.size.may_fall_to(range.start + bytes);
                    }
                    self.pages.on_filled(caller.thread, range);
                }
                self.purge.on_filled(now);
            }
            (Then::Fail(offset), _) => {
                self.failed_writes
                    .on_failed(now, caller, offset, self.size.visible());
            }
        }
        permit
    }

    /// Starts the notifications that waiters need, or that announce another mount's change.
    fn update_size(&mut self, cx: &mut Context<'_, T>) {
        let announces = self.is_unannounced && self.is_open() && !planted!("growth_not_pushed");
        let mut needs = self.waiters.iter().map(|waiter| &waiter.needs);
        let wants_refresh = needs.clone().any(|it| it.refreshes > 0 || it.lowering);
        let wants_raise = needs.any(|it| it.size.is_some());
        let is_free = !self.size.is_raising() && self.may_raise();
        self.is_unannounced &= !is_free || self.size.is_refreshing();
        if is_free && (wants_raise || (announces && self.lagging().is_some())) {
            self.accesses.on_raise(self.size.settled().low);
            self.size.start_raise(self.file_size());
            cx.out.push(Action::RaiseSize(self.file_size()));
        } else if is_free
            && !self.size.is_refreshing()
            && (wants_refresh || (announces && self.is_too_large()))
        {
            for waiter in &mut self.waiters {
                waiter.needs.lacks_refresh = false;
            }
            self.size.start_refresh();
            cx.out.push(Action::Refresh);
        }
    }

    fn advance_purge(&mut self, cx: &mut Context<'_, T>) {
        if !self.purge.is_active() {
            return;
        }
        let mut ranges = self.pages.cached(&ALL);
        let mut unlocked = Ranges::of(ALL);
        for locked in self.accesses.locked_pages() {
            ranges.remove(locked);
            unlocked.remove(locked);
        }
        let progress = Progress {
            is_leased: self.is_leased(),
            is_filling: self.accesses.is_filling(),
            is_writing_back: self.accesses.is_writing_back(&ALL),
            is_truncating: self.accesses.is_truncating(),
            may_have_copies: self.may_have_copies(cx),
            is_empty: ranges.is_empty(),
        };
        let step = self.purge.step(cx.now, progress);
        let generation = self.content.map_or(0, |content| content.generation);
        let drop = |dropped| Job {
            ranges: dropped,
            masks: Mask::after(generation, &ranges),
            awaits_readers: self.is_last_page_locked(),
            ..Job::default()
        };
        let mut job = match step {
            Step::Wait => return,
            Step::Finish(requests) => {
                let is_empty = progress.is_empty && !progress.is_filling;
                return cx.out.push(Action::Purged { requests, is_empty });
            }
            Step::DropAll => drop(unlocked),
            Step::DropAdded => drop(ranges.clone()),
            Step::Drain => Job {
                threads: self.size.setters(),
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
