//! Drives the state machine of the kernel's sizes and pages: gives it events and time, and performs its actions.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fuser::INodeNo;
use parking_lot::Mutex;
use polyfs_driver::ClientHandle;
use polyfs_page_cache::{
    Access, Action, Caller, Config, Content, Event, OpenMode, Outcome, Permit, Report, RequestId,
    Rollback,
};
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Handle};

use crate::calls::requests::Requests;
use crate::notify::barrier::Barrier;
use crate::notify::invalidator::Invalidator;
use crate::notify::notifier::Notifier;
use crate::notify::refresh::OwnMount;
use crate::process::preempted;
use crate::protocol::capabilities::{Features, WRITE_BYTES_MAX};
use crate::protocol::convert::Numbers;

/// A refresh that goes by path can wait for a lock that a request holds while it waits for the refresh.
const REFRESH_LIMIT: Duration = Duration::from_secs(5);
/// A request that completes at once resumes the next. Beyond this depth, another thread continues.
const NESTING_MAX: u32 = 6;
/// The executor's timers are a millisecond late, which would slow down a recall. A thread waits for delays up to this.
const PRECISE_MAX: Duration = Duration::from_millis(2);
/// After so many timeouts in a row, the executor's other tasks get a turn.
const TICKS_MAX: usize = 256;

thread_local! {
    static NESTING: Cell<u32> = const { Cell::new(0) };
}

type Continuation = Box<dyn FnOnce(Permit) + Send>;

/// Why a thread of the mount uses the mount.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Refresh,
    /// It measures a size or locks an inode, and must change nothing.
    Probe,
}

struct State {
    machine: polyfs_page_cache::PageCache<Continuation>,
    /// When the earliest timer fires. It stays armed, or a program that opens and closes files would start one for each.
    armed: Option<Instant>,
}

/// The write-backs that began between two calls of [`PageCache::after_write_backs`]. Each holds a reference.
#[derive(Default)]
struct WriteBacks {
    /// Runs when they have ended. It holds the next set, which therefore ends later.
    then: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Drop for WriteBacks {
    fn drop(&mut self) {
        if let Some(then) = self.then.get_mut().take() {
            then();
        }
    }
}

/// What the kernel may hold of a mount's regular files.
pub(crate) struct PageCache {
    /// Taken before the client's lock.
    state: Mutex<State>,
    client: ClientHandle,
    requests: Arc<Requests>,
    numbers: Numbers,
    invalidator: Invalidator,
    mount: OnceLock<Arc<OwnMount>>,
    /// The threads that are inside [`Self::call_mount`].
    own_threads: Arc<Mutex<Vec<(u32, Purpose)>>>,
    write_back_zeroes: AtomicBool,
    write_backs: Mutex<Arc<WriteBacks>>,
    pub(crate) barrier: Arc<Barrier>,
}

/// An access that has begun. It blocks others until it is finished.
#[must_use]
pub(crate) struct Running {
    cache: Arc<PageCache>,
    ino: Ino,
    id: RequestId,
    _write_backs: Option<Arc<WriteBacks>>,
}

impl Running {
    /// The client's call has ended. Calls `reply` once the kernel may learn that.
    pub(crate) fn finish(self, outcome: Outcome, reply: impl FnOnce(Permit) + Send + 'static) {
        let event = Event::Finish(self.id, outcome, self.cache.continuation(reply));
        self.cache.handle(self.ino, event);
    }
}

impl PageCache {
    pub(crate) fn new(
        client: ClientHandle,
        requests: Arc<Requests>,
        numbers: Numbers,
        invalidator: Invalidator,
    ) -> Arc<Self> {
        let machine = polyfs_page_cache::PageCache::new(Config {
            page_bytes: procfs::page_size(),
            request_bytes: u64::from(WRITE_BYTES_MAX) / 2,
            flushes_before_direct_io: false,
            awaits_write_back: false,
            waiting_writes_max: 0,
        });
        Arc::new(Self {
            state: Mutex::new(State {
                machine,
                armed: None,
            }),
            client,
            requests,
            numbers,
            invalidator,
            mount: OnceLock::new(),
            own_threads: Arc::default(),
            write_back_zeroes: AtomicBool::new(false),
            write_backs: Mutex::default(),
            barrier: Arc::default(),
        })
    }

    /// Starts the timers, and takes over the client's invalidations.
    pub(crate) fn start(self: &Arc<Self>, mount: OwnMount) {
        self.mount.get_or_init(|| Arc::new(mount));
        self.arm(&mut self.state.lock());
        let cache = Arc::clone(self);
        let purge = move |ino| match cache.requests.is_upgrading() {
            true => cache.handle(ino, Event::PurgeForUpgrade),
            false => cache.handle(ino, Event::Purge),
        };
        self.client.on_invalidate(Box::new(purge));
    }

    fn arm(self: &Arc<Self>, state: &mut State) {
        if let Some((due, _)) = state.machine.poll_timeout()
            && state.armed.is_none_or(|armed| due < armed)
            && self.mount.get().is_some()
        {
            state.armed = Some(due);
            let (this, delay) = (Arc::clone(self), due.since(self.client.now()));
            let fire = move || this.run_timers(due);
            let precise = fire.clone();
            let sleep = move || {
                std::thread::sleep(delay);
                precise();
            };
            if delay > PRECISE_MAX || !polyfs_threads::SHARED.run(Box::new(sleep)) {
                self.client.after(delay, Box::new(fire));
            }
        }
    }

    fn run_timers(self: &Arc<Self>, armed: Instant) {
        let now = self.client.now();
        let next = || {
            self.state
                .lock()
                .machine
                .poll_timeout()
                .filter(|(due, _)| *due <= now)
        };
        for (_, ino) in std::iter::from_fn(next).take(TICKS_MAX) {
            self.handle(ino, Event::Tick);
        }
        let mut state = self.state.lock();
        state.armed.take_if(|it| *it == armed);
        self.arm(&mut state);
    }

    pub(crate) fn set_features(&self, features: Features) {
        let mut state = self.state.lock();
        let config = state.machine.config_mut();
        config.flushes_before_direct_io = features.maps_direct_files;
        config.awaits_write_back = features.awaits_write_back;
        config.waiting_writes_max = usize::from(features.background_max) * 3 / 4;
        (state.machine).set_write_back_zeroes(features.write_back_zeroes);
        self.write_back_zeroes
            .store(features.write_back_zeroes, Ordering::Relaxed);
    }

    pub(crate) fn is_open(&self, ino: Ino) -> bool {
        self.state.lock().machine.is_open(ino)
    }

    pub(crate) fn mode(&self, ino: Ino, handle: Handle) -> OpenMode {
        let mode = self.state.lock().machine.mode(ino, handle);
        mode.unwrap_or_default()
    }

    pub(crate) fn handles(&self) -> Vec<(Ino, Handle, OpenMode)> {
        self.state.lock().machine.handles().collect()
    }

    /// Whether a listing may carry these attributes.
    pub(crate) fn may_list(&self, attr: &Attr) -> bool {
        attr.kind != FileKind::Regular || self.state.lock().machine.may_list(attr.ino, attr.size)
    }

    pub(crate) fn may_copy_to(&self, ino: Ino, range: &Range<u64>) -> bool {
        self.state.lock().machine.may_copy_to(ino, range)
    }

    pub(crate) fn may_append_at(&self, ino: Ino, offset: u64) -> bool {
        self.state.lock().machine.may_append_at(ino, offset)
    }

    pub(crate) fn was_end_zeroed(&self, ino: Ino) -> bool {
        let now = self.client.now();
        self.state.lock().machine.was_end_zeroed(now, ino)
    }

    pub(crate) fn rollback(&self, ino: Ino, caller: Caller, size: u64) -> Rollback {
        let now = self.client.now();
        self.state.lock().machine.rollback(now, ino, caller, size)
    }

    pub(crate) fn needs_inode_lock(&self, ino: Ino, size: u64) -> bool {
        self.state.lock().machine.needs_inode_lock(ino, size)
    }

    pub(crate) fn is_own_thread(&self, tid: u32) -> bool {
        self.purpose(tid).is_some()
    }

    fn purpose(&self, tid: u32) -> Option<Purpose> {
        let threads = self.own_threads.lock();
        threads.iter().find(|it| it.0 == tid).map(|it| it.1)
    }

    /// Calls `start` once the access may run.
    pub(crate) fn begin(
        self: &Arc<Self>,
        caller: crate::process::caller::Caller,
        (ino, handle): (Ino, Option<Handle>),
        access: Access,
        start: impl FnOnce(Running, Permit) + Send + 'static,
    ) {
        let id = RequestId(caller.request.0);
        let is_write_back = matches!(access, Access::WriteBack(_));
        let running = Running {
            cache: Arc::clone(self),
            ino,
            id,
            _write_backs: is_write_back.then(|| Arc::clone(&self.write_backs.lock())),
        };
        let start = self.continuation(move |permit| start(running, permit));
        self.handle(ino, Event::Begin(id, caller.through(handle), access, start));
    }

    /// Calls `then` once the client has every page whose write-back the kernel regards as ended, or with `false` if that
    /// cannot be known. Older kernels end a write-back when they have queued a copy of the page.
    pub(crate) fn after_write_backs(self: &Arc<Self>, then: impl FnOnce(bool) + Send + 'static) {
        if !self.state.lock().machine.may_queue_write_backs() {
            return then(true);
        }
        let this = Arc::clone(self);
        self.invalidator.run(move |kernel| {
            if this.barrier.pass(kernel, this.mount.wait()).is_err() {
                return then(false);
            }
            let next = Arc::<WriteBacks>::default();
            let earlier = std::mem::replace(&mut *this.write_backs.lock(), Arc::clone(&next));
            *earlier.then.lock() = Some(Box::new(move || {
                then(true);
                drop(next);
            }));
        });
    }

    /// Calls `reply` once the kernel's size and pages are current.
    pub(crate) fn report(
        self: &Arc<Self>,
        ino: Ino,
        caller: Caller,
        report: Report,
        reply: impl FnOnce(Permit) + Send + 'static,
    ) {
        self.handle(ino, Event::Report(caller, report, self.continuation(reply)));
    }

    /// [`Self::report`] for attributes of any inode. `reply` gets those to send, and whether they may have a timeout.
    pub(crate) fn report_attr(
        self: &Arc<Self>,
        caller: Caller,
        report: fn(u64) -> Report,
        mut attr: Attr,
        reply: impl FnOnce(Attr, bool) + Send + 'static,
    ) {
        if attr.kind != FileKind::Regular {
            return reply(attr, true);
        }
        let report = match self.purpose(caller.thread) {
            None => report(attr.size),
            Some(Purpose::Refresh) => Report::Refresh(attr.size),
            // A new mtime would make the thread drop the pages, and wait for those that wait for it.
            Some(Purpose::Probe) => {
                let number = self.numbers.number(attr.ino);
                self.invalidator.notifier().drop_attributes(number);
                return reply(attr, false);
            }
        };
        self.report(attr.ino, caller, report, move |permit| {
            attr.size = permit.size.unwrap_or(attr.size);
            reply(attr, permit.is_cacheable);
        });
    }

    fn continuation(&self, then: impl FnOnce(Permit) + Send + 'static) -> Continuation {
        let step = self.requests.activity.begin();
        Box::new(move |permit| {
            then(permit);
            drop(step);
        })
    }

    pub(crate) fn handle(self: &Arc<Self>, ino: Ino, event: Event<Continuation>) {
        let content = || {
            self.client.file_version(ino).map(|version| Content {
                size: version.attr.size,
                generation: version.generation,
                change: version.attr.change,
                is_leased: version.is_leased,
                accepts_writes: version.accepts_writes,
                permissions: (version.attr.mode, version.attr.uid, version.attr.gid),
            })
        };
        let mut state = self.state.lock();
        let actions = state.machine.handle(self.client.now(), ino, content, event);
        let locks_inode = state.machine.poll_inode_lock(ino);
        self.arm(&mut state);
        drop(state);
        if locks_inode {
            self.lock_inode(ino);
        }
        for action in actions {
            self.perform(ino, action);
        }
    }

    fn perform(self: &Arc<Self>, ino: Ino, action: Action<Continuation>) {
        let (this, number) = (Arc::clone(self), self.numbers.number(ino));
        match action {
            Action::Resume(then, permit) => {
                if permit.is_outdated {
                    self.invalidator.notifier().drop_attributes(number);
                }
                if NESTING.get() >= NESTING_MAX {
                    return self.invalidator.run(move |_| then(permit));
                }
                NESTING.set(NESTING.get() + 1);
                then(permit);
                NESTING.set(NESTING.get() - 1);
            }
            Action::DropPages {
                job,
                ranges,
                tail,
                readers,
                drains,
            } => self.invalidator.run(move |kernel| {
                for range in ranges {
                    kernel.drop_pages(number, range);
                }
                if let Some(tail) = tail {
                    kernel.drop_locked_page(number, tail, || {
                        preempted::wait_for(&readers);
                        // The invalidation may instead be waiting for a write-back, which must then arrive first.
                        if this.write_back_zeroes.load(Ordering::Relaxed) {
                            this.drain(kernel, ino);
                        }
                        this.handle(ino, Event::Stalled(job));
                    });
                }
                preempted::wait_for(&readers);
                if drains {
                    this.drain(kernel, ino);
                }
                this.handle(ino, Event::Dropped(job));
            }),
            Action::RaiseSize(size) => self.invalidator.run(move |kernel| {
                kernel.raise_size(number, size, || this.handle(ino, Event::Raised));
            }),
            Action::Refresh => self.invalidator.run(move |kernel| {
                let found = this.call_mount(kernel, ino, Purpose::Refresh, OwnMount::refresh);
                this.handle(ino, Event::Refreshed(found));
            }),
            Action::Measure(size) => self.invalidator.run(move |kernel| {
                let measure =
                    move |mount: &OwnMount, number, path: &[u8]| mount.measure(number, path, size);
                let found = this.call_mount(kernel, ino, Purpose::Probe, measure);
                this.handle(ino, Event::Measured(found));
            }),
            Action::Poll if self.requests.is_upgrading() => self.handle(ino, Event::Polled),
            Action::Poll => {
                let done = move |_| this.handle(ino, Event::Polled);
                self.client.call(Call::GetAttr { ino }, Box::new(done));
            }
            Action::Purged { requests, is_empty } => {
                for _ in 0..requests {
                    match is_empty {
                        true => self.client.purged(ino),
                        false => self.client.invalidated(ino),
                    }
                }
                self.handle(ino, Event::PurgeAcknowledged);
            }
        }
    }

    fn drain(&self, kernel: &Notifier, ino: Ino) {
        if let Err(error) = self.barrier.pass(kernel, self.mount.wait()) {
            tracing::info!(?ino, %error, "cannot drain the kernel's queue");
        }
    }

    fn lock_inode(self: &Arc<Self>, ino: Ino) {
        let this = Arc::clone(self);
        self.invalidator.run(move |kernel| {
            this.call_mount(kernel, ino, Purpose::Probe, OwnMount::lock_inode);
            this.handle(ino, Event::InodeUnlocked);
        });
    }

    /// Makes system calls on a file, unless the mount cannot reach it. Their lookups do not wait for its size.
    fn call_mount<T: Send + 'static>(
        &self,
        kernel: &Notifier,
        ino: Ino,
        purpose: Purpose,
        calls: impl FnOnce(&OwnMount, INodeNo, &[u8]) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let (mount, threads) = (Arc::clone(self.mount.wait()), Arc::clone(&self.own_threads));
        let (number, path) = (self.numbers.number(ino), self.client.last_path(ino));
        let result = kernel.call_mount(REFRESH_LIMIT, move || {
            let tid = nix::unistd::gettid().as_raw().cast_unsigned();
            threads.lock().push((tid, purpose));
            let result = calls(&mount, number, &path);
            threads.lock().retain(|(other, _)| *other != tid);
            result
        });
        result
            .inspect_err(
                |error| polyfs_log::debug!(?ino, %error, "cannot reach a file through the mount"),
            )
            .ok()
    }
}
