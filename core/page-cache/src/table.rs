//! All files of a mount: those in use with their timers, and what the kernel remembers of the others.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Handle;

use crate::inode::{Closed, Context, Inode};
use crate::port::{Action, Caller, Config, Content, Event, OpenMode, Permit, Rollback};
use crate::size::Bounds;

/// Closed files are forgotten beyond this many. The kernel is assumed to accept the next reply for such a file.
const CLOSED_MAX: usize = 1 << 16;
/// An open file without a lease is polled after the first time, which doubles up to the second.
const POLL_INTERVAL: Range<Duration> = Duration::from_millis(25)..Duration::from_millis(400);
/// The average time between a mount's polls is at least this.
const POLL_SPACING: Duration = Duration::from_millis(5);
/// An open file's lease is checked at multiples of this, so that all files share a wake-up.
const LEASE_CHECK_NANOS: u64 = 1_000_000_000;

/// A file in use.
#[derive(Debug)]
struct Active<T> {
    inode: Inode<T>,
    /// Its key in `timers`.
    timer: Option<Instant>,
    /// When its lease is checked next. `None` during a poll.
    check_at: Option<Instant>,
    poll_interval: Duration,
    /// The kernel is known to have the inode.
    is_known: bool,
}

/// What the kernel may hold of a mount's regular files.
#[derive(Debug)]
pub struct PageCache<T> {
    config: Config,
    write_back_zeroes: bool,
    active: SortedMap<Ino, Box<Active<T>>>,
    closed: SortedMap<Ino, Closed>,
    timers: SortedSet<(Instant, Ino)>,
    last_poll: Instant,
    waiting_writes: usize,
}

impl<T> PageCache<T> {
    /// Creates the state of a kernel that caches nothing.
    #[must_use]
    pub const fn new(config: Config) -> Self {
        Self {
            config,
            write_back_zeroes: false,
            active: SortedMap::new(),
            closed: SortedMap::new(),
            timers: SortedSet::new(),
            last_poll: Instant(0),
            waiting_writes: 0,
        }
    }

    /// The kernel's properties, some of which are known only after INIT.
    pub const fn config_mut(&mut self) -> &mut Config {
        &mut self.config
    }

    /// Sets whether the kernel zeroes the cached bytes beyond its size when it writes back their page (Linux 6.17).
    pub const fn set_write_back_zeroes(&mut self, zeroes: bool) {
        self.write_back_zeroes = zeroes;
    }

    /// Handles an event. `content` must return the client's current knowledge, so that events see it in their own order.
    ///
    /// # Panics
    /// If the event ends an access or an action that is not running.
    pub fn handle(
        &mut self,
        now: Instant,
        ino: Ino,
        content: impl FnOnce() -> Option<Content>,
        event: Event<T>,
    ) -> Vec<Action<T>> {
        if self.active.contains_key(&ino) {
            return self.handle_active(now, ino, content(), event);
        }
        match event {
            Event::Report(_, report, token) => {
                if let Some(size) = report.size() {
                    self.report_closed(ino, size);
                }
                let permit = Permit {
                    is_cacheable: true,
                    ..Permit::default()
                };
                alloc::vec![Action::Resume(token, permit)]
            }
            Event::Forgotten => {
                self.closed.remove(&ino);
                Vec::new()
            }
            Event::Released(_)
            | Event::Synced
            | Event::Locking(_)
            | Event::PrivilegesChecked
            | Event::InodeUnlocked
            | Event::Polled
            | Event::Tick => Vec::new(),
            event => {
                let content = content();
                self.activate(now, ino, content);
                self.handle_active(now, ino, content, event)
            }
        }
    }

    fn activate(&mut self, now: Instant, ino: Ino, content: Option<Content>) {
        let known = self.closed.remove(&ino);
        let closed = known.unwrap_or(Closed {
            size: Bounds::at_most(content.map_or(0, |content| content.size)),
            has_pages: true,
        });
        let file = Active {
            inode: Inode::new(&self.config, closed),
            timer: None,
            check_at: Some(match content.is_some_and(|content| content.is_leased) {
                true => next_lease_check(now),
                false => now + POLL_INTERVAL.start,
            }),
            poll_interval: POLL_INTERVAL.start,
            is_known: known.is_some(),
        };
        self.active.insert(ino, Box::new(file));
    }

    fn handle_active(
        &mut self,
        now: Instant,
        ino: Ino,
        content: Option<Content>,
        event: Event<T>,
    ) -> Vec<Action<T>> {
        let file = self.active.get_mut(&ino).expect("the file is in use");
        match event {
            Event::PurgeAcknowledged => {
                file.poll_interval = POLL_INTERVAL.start;
                file.check_at = file.check_at.map(|at| at.min(now + POLL_INTERVAL.start));
            }
            Event::Polled => {
                self.last_poll = self.last_poll.max(now) + POLL_SPACING;
                file.check_at = Some(self.last_poll.max(now + file.poll_interval));
                file.poll_interval = POLL_INTERVAL.end.min(file.poll_interval * 2);
            }
            Event::Opened { .. } | Event::Inherited(..) | Event::Report(..) => file.is_known = true,
            _ => {}
        }
        let mut cx = Context {
            now,
            config: &self.config,
            write_back_zeroes: self.write_back_zeroes,
            may_delay_write: self.waiting_writes < self.config.waiting_writes_max,
            out: Vec::new(),
        };
        self.waiting_writes -= file.inode.waiting_writes();
        file.inode.handle(&mut cx, content, event);
        self.waiting_writes += file.inode.waiting_writes();
        let mut out = cx.out;
        if file.check_at.is_some_and(|at| at <= now) {
            let polls = file.inode.is_open() && !file.inode.is_leased();
            file.check_at = (!polls).then(|| next_lease_check(now));
            out.extend(polls.then_some(Action::Poll));
        }
        let closed = file.inode.closed();
        let deadlines = file.inode.deadline(now).into_iter().chain(file.check_at);
        let timer = deadlines.min().filter(|_| closed.is_none());
        if timer != file.timer {
            if let Some(at) = core::mem::replace(&mut file.timer, timer) {
                self.timers.remove(&(at, ino));
            }
            self.timers.extend(timer.map(|at| (at, ino)));
        }
        if let Some(closed) = closed
            && self.active.remove(&ino).is_some_and(|file| file.is_known)
        {
            self.remember(ino, closed);
        }
        out
    }

    fn remember(&mut self, ino: Ino, closed: Closed) {
        if self.closed.len() >= CLOSED_MAX {
            self.closed.pop_first();
        }
        self.closed.insert(ino, closed);
    }

    fn report_closed(&mut self, ino: Ino, size: u64) {
        if let Some(closed) = self.closed.get_mut(&ino) {
            return closed.size.include(size);
        }
        let closed = Closed {
            size: Bounds::exactly(size),
            has_pages: true,
        };
        self.remember(ino, closed);
    }

    /// A READDIRPLUS, which cannot wait for one file, is about to report this size. Returns whether it may.
    pub fn may_list(&mut self, ino: Ino, size: u64) -> bool {
        let file = self.inode(ino).map(|inode| inode.has_size(size));
        file.unwrap_or_else(|| {
            self.report_closed(ino, size);
            true
        })
    }

    /// Whether the adapter must now make a system call that sends a request under the kernel's lock of this inode. Call it
    /// after each event. The request is a [`crate::Report::InodeLocked`], and [`Event::InodeUnlocked`] follows in any case.
    pub fn poll_inode_lock(&mut self, ino: Ino) -> bool {
        let file = self.active.get_mut(&ino);
        file.is_some_and(|file| file.inode.poll_lock())
    }

    /// Whether a reply with this size would wait for the inode's lock, so that [`crate::Report::End`] makes a difference.
    #[must_use]
    pub fn needs_inode_lock(&self, ino: Ino, size: u64) -> bool {
        self.inode(ino).is_some_and(|inode| inode.needs_lock(size))
    }

    /// When the next [`Event::Tick`] is due, and for which file.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, Ino)> {
        self.timers.first().copied()
    }

    fn inode(&self, ino: Ino) -> Option<&Inode<T>> {
        self.active.get(&ino).map(|file| &file.inode)
    }

    /// Whether the kernel has a handle of the file.
    #[must_use]
    pub fn is_open(&self, ino: Ino) -> bool {
        self.inode(ino).is_some_and(Inode::is_open)
    }

    /// How a handle was opened.
    #[must_use]
    pub fn mode(&self, ino: Ino, handle: Handle) -> Option<OpenMode> {
        self.inode(ino)?.handles().get(&handle).copied()
    }

    /// All open handles.
    pub fn handles(&self) -> impl Iterator<Item = (Ino, Handle, OpenMode)> {
        self.active.iter().flat_map(|(ino, file)| {
            let handles = file.inode.handles().iter();
            handles.map(|(handle, mode)| (*ino, *handle, *mode))
        })
    }

    /// Whether pages may still be in the kernel's queue when it regards their write-back as ended.
    #[must_use]
    pub fn may_queue_write_backs(&self) -> bool {
        !self.config.awaits_write_back && self.active.values().any(|it| it.inode.can_dirty())
    }

    /// Whether COPY_FILE_RANGE may write this range. The kernel then discards the pages at both its ends, even if a mapping
    /// has dirtied their other bytes (`__fuse_copy_file_range`). FUSE does not report mappings, so any read-write handle counts.
    #[must_use]
    pub fn may_copy_to(&self, ino: Ino, range: &Range<u64>) -> bool {
        self.inode(ino)
            .is_none_or(|inode| !inode.can_dirty() || !inode.discards_others(range))
    }

    /// Whether the kernel may send an append, or its next request, with this offset.
    #[must_use]
    pub fn may_append_at(&self, ino: Ino, offset: u64) -> bool {
        self.inode(ino).is_none_or(|it| it.may_append_at(offset))
    }

    /// Whether a successor needs [`Event::InheritedZeroedEnd`].
    #[must_use]
    pub fn was_end_zeroed(&self, now: Instant, ino: Ino) -> bool {
        self.inode(ino).is_some_and(|it| it.was_end_zeroed(now))
    }

    /// Classifies a SETATTR that sets only this size. The adapter answers a rollback with [`crate::Report::Set`].
    #[must_use]
    pub fn rollback(&self, now: Instant, ino: Ino, caller: Caller, size: u64) -> Rollback {
        self.inode(ino)
            .map_or(Rollback::No, |inode| inode.rollback(now, caller, size))
    }
}

const fn next_lease_check(now: Instant) -> Instant {
    Instant((now.0 + 1).next_multiple_of(LEASE_CHECK_NANOS))
}
