//! The state machine of one file that is open, or has requests in progress.

mod access;
mod cached_writes;
mod invalidation;
mod replies;
mod resize;
mod rules;

use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Handle;

use self::cached_writes::LastPage;
use crate::accesses::Accesses;
use crate::appends::Appends;
use crate::inode_lock::InodeLock;
use crate::pages::Pages;
use crate::port::{Action, Caller, Config, Content, Event, OpenMode, Rollback};
use crate::purge::{Purge, SLOT_TIME};
use crate::ranges::ALL;
use crate::rollback::FailedWrites;
use crate::size::{Bounds, KernelSize};
use crate::waiter::Waiter;

/// A program's truncation follows its check of privileges within this time. Any program may make that check too.
const CHECK_TIME: Duration = Duration::from_millis(100);

/// A copy after which the kernel discards bytes outside its range (`__fuse_copy_file_range`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Discard {
    None,
    Running,
    /// Its caller keeps the inode's lock until it has discarded them.
    Answered,
}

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
    /// See [`crate::PageCache::set_write_back_zeroes`].
    pub(crate) write_back_zeroes: bool,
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
    /// The size after the latest such change, or after another mount's write.
    foreign_size: u64,
    /// The permissions in the latest reply that the kernel had no reason to ignore.
    permissions: Option<(u16, u32, u32)>,
    handles: SortedMap<Handle, OpenMode>,
    /// The writable handles that [rely on the size](OpenMode::relies_on_size).
    writers: SortedSet<Handle>,
    size: KernelSize,
    lock: InodeLock,
    pages: Pages,
    last_page: LastPage,
    discard: Discard,
    /// The latest [`Event::PrivilegesChecked`], unless a request under the inode's lock has followed.
    privileges_checked: Option<Instant>,
    appends: Appends,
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
            foreign_size: 0,
            permissions: None,
            handles: SortedMap::new(),
            writers: SortedSet::new(),
            size: KernelSize::new(closed.size),
            lock: InodeLock::default(),
            pages,
            last_page: LastPage::default(),
            discard: Discard::None,
            privileges_checked: None,
            appends: Appends::default(),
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
            && !self.size.is_busy();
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

    /// Whether a copy to this range covers only a part of a page that has other bytes.
    pub(crate) fn discards_others(&self, range: &Range<u64>) -> bool {
        let is_inside = |at| !self.pages.around(at).is_empty();
        is_inside(range.start)
            || (is_inside(range.end) && (!self.is_leased() || range.end < self.file_size()))
    }

    pub(crate) fn may_append_at(&self, offset: u64) -> bool {
        self.appends.may_start_at(offset)
    }

    /// The kernel's size. For an inherited file it is assumed to be the client's.
    fn assumed_size(&self) -> Bounds {
        match self.size.settled() {
            Bounds { high: u64::MAX, .. } => Bounds::exactly(self.file_size()),
            known => known,
        }
    }

    /// A request has arrived that holds the inode's lock, and is no write.
    fn on_other_call(&mut self) {
        self.appends.on_returned();
        self.privileges_checked = None;
    }

    /// The earlier holders of the inode's lock have returned, or the mount cannot find out.
    fn on_inode_locked(&mut self) {
        self.size.on_locked();
        self.appends.on_returned();
        if self.discard == Discard::Answered {
            self.discard = Discard::None;
        }
    }

    /// Whether a page may be written back after it has been dropped.
    fn may_have_copies(&self, cx: &Context<'_, T>) -> bool {
        !cx.config.awaits_write_back && self.can_dirty()
    }

    pub(crate) fn can_dirty(&self) -> bool {
        self.handles.values().any(|mode| mode.can_dirty)
    }

    fn has_other_direct_writer(&self, own: Handle) -> bool {
        let mut handles = self.handles.iter();
        handles.any(|(handle, mode)| *handle != own && mode.writes_directly)
    }

    /// Whether attributes with this size change nothing in the kernel.
    pub(crate) fn has_size(&self, size: u64) -> bool {
        self.size.settled() == Bounds::exactly(size) && self.size.low_for_attributes() == size
    }

    pub(crate) fn waiting_writes(&self) -> usize {
        self.waiters.iter().filter(|it| it.is_direct_io()).count()
    }

    pub(crate) fn rollback(&self, now: Instant, caller: Caller, size: u64) -> Rollback {
        let Some(mode) = caller.handle.and_then(|handle| self.handles.get(&handle)) else {
            return Rollback::No;
        };
        let (has_failed, high) = (
            self.failed_writes.explain(now, caller, size),
            self.size.settled().high,
        );
        let is_unchecked = self
            .privileges_checked
            .is_none_or(|at| at + CHECK_TIME <= now);
        let follows_failure = has_failed && size <= high;
        if follows_failure && self.privileges_checked.is_none() {
            Rollback::Likely
        } else if follows_failure || is_unchecked && self.may_append_at(size) {
            // Any program may have read the attribute, so that alone must not remove another mount's bytes.
            Rollback::Possible
        } else if has_failed || mode.writes_directly || (self.size.visible()..=high).contains(&size)
        {
            Rollback::Unlikely
        } else {
            Rollback::No
        }
    }

    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let accesses = self.accesses.deadline(now, self.size.settled(), SLOT_TIME);
        let deadlines = [accesses, self.purge.deadline(now), self.lock_deadline(now)];
        deadlines.into_iter().flatten().min()
    }

    /// The size that the kernel should have.
    fn file_size(&self) -> u64 {
        self.content
            .map_or(self.size.settled().low, |content| content.size)
    }

    /// Records an event, and takes every step that it allows. `content` is what the client knows of the file now.
    pub(crate) fn handle(
        &mut self,
        cx: &mut Context<'_, T>,
        content: Option<Content>,
        event: Event<T>,
    ) {
        let first_action = cx.out.len();

        // Another mount's change comes first, so that the event's reply waits for its invalidation.
        if let Some(content) = content {
            self.observe(cx, content);
        }
        self.on_event(cx, content, event);

        // A fill runs until its reply, so replies unblock the changes that are queued behind it.
        self.resume_waiters(cx);
        self.start_accesses(cx);
        self.drop_beyond_end(cx);
        // Those changes may have started an invalidation that needs a waiting reply, and a direct read may have become
        // a waiter that is ready. No later event is certain to resume either.
        self.resume_waiters(cx);

        // Only now have all invalidations of stale pages started, which a raise must wait for (rule 2).
        self.update_size(cx);
        self.request_proof();
        // The purge comes last, to see the pages that the steps above have added (rule 4).
        self.advance_purge(cx);

        self.appends.note_size(self.assumed_size());
        self.check_actions(cx.now, &cx.out[first_action..]);
    }

    fn on_event(&mut self, cx: &mut Context<'_, T>, content: Option<Content>, event: Event<T>) {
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
            Event::Writable(handle) => {
                if self.writers.is_empty() && !self.has_other_direct_writer(handle) {
                    self.appends.forget_ends();
                }
                if self
                    .handles
                    .get(&handle)
                    .is_some_and(|it| it.relies_on_size())
                {
                    self.writers.insert(handle);
                }
            }
            Event::InheritedZeroedEnd => self.last_page.on_inherited(cx.now),
            Event::Locking(caller) => self.appends.on_call_by(caller),
            Event::PrivilegesChecked => self.privileges_checked = Some(cx.now),
            Event::Inherited(handle, mode) => {
                self.writers.extend(mode.relies_on_size().then_some(handle));
                self.size.include(0);
                self.size.include(u64::MAX);
                self.pages.on_filled(0, ALL);
                self.handles.insert(handle, mode);
            }
            Event::Released(handle) => {
                self.handles.remove(&handle);
                self.writers.remove(&handle);
                if self.writers.is_empty() && !self.has_other_direct_writer(handle) {
                    self.appends.on_returned();
                }
                let (thread, handle) = (0, Some(handle));
                self.size.on_call(cx.now, Caller { thread, handle });
            }
            Event::Begin(id, caller, access, token) => self.begin(cx, id, caller, access, token),
            Event::Finish(id, outcome, token) => self.finish(cx, id, outcome, token),
            Event::Report(caller, report, token) => self.report(cx, caller, report, token),
            Event::Purge => self.purge.request(cx.now, true),
            Event::PurgeForUpgrade => self.purge.request(cx.now, false),
            Event::PurgeAcknowledged => self.purge.acknowledge(),
            Event::Synced => {
                self.forget_zeroed_end();
                self.on_other_call();
                self.on_inode_locked();
                self.failed_writes.clear();
                self.appends.forget_ends();
            }
            Event::Stalled(job) => {
                if self.pages.on_stalled(job) {
                    self.on_repaired(job, false);
                }
            }
            Event::Dropped(job) => {
                self.pages.finish(job, self.may_have_copies(cx));
                self.purge.on_dropped(job);
                self.on_repaired(job, true);
            }
            Event::Raised => self.on_raised(),
            Event::Refreshed(found) => self.on_refreshed(cx.now, found),
            Event::Measured(found) => self.size.watch.finish(cx.now, found),
            Event::InodeUnlocked => {
                self.lock.on_ended();
                if self.lock.has_failed() {
                    self.on_inode_locked();
                }
            }
            Event::Tick => {
                // With `FUSE_ATOMIC_O_TRUNC`, an open empties the kernel's file late, even if another thread has written since.
                let (thread, handle) = (0, None);
                self.size.on_call(cx.now, Caller { thread, handle });
                // The client may have inherited an outdated size too.
                let is_inherited = self.size.settled().high == u64::MAX;
                self.is_unannounced |=
                    !is_inherited && self.accesses.is_idle() && self.lagging().is_some();
            }
            Event::Forgotten | Event::Polled => {}
        }
    }
}
