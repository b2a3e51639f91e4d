//! Drives [`KernelNames`]: verifies the kernel's cached names or makes them expire, and withholds their directory's attributes
//! meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use nix::errno::Errno;
use nix::unistd::Pid;
use parking_lot::Mutex;
use polyfs_client::kernel_cache::DirVersion;
use polyfs_client::kernel_cache::former_names::FormerName;
use polyfs_client::kernel_cache::name_policy::{NamePolicy, VERIFIED_MAX};
use polyfs_client::kernel_cache::names::{Check, Entry, Found, Granted, KernelNames, Thread};
use polyfs_collections::SortedMap;
use polyfs_driver::ClientHandle;
use polyfs_schema::attr::{Attr, Name};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Outcome};

use crate::notify::invalidator::Invalidator;
use crate::process::{name_changers, proc_files};
use crate::protocol::convert::Numbers;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A stale name that delays a walk for longer causes a backoff.
const DELAY_TOLERATED: Duration = Duration::from_millis(5);

/// Gets whether the check has passed.
type Reply = Box<dyn FnOnce(bool) + Send>;

/// Lookups can wait for a region, and an expiry for the directory's lock. So a check starts with one, and adds the other
/// at its first poll.
struct Withheld {
    check: Check,
    /// Its names have yet to be looked up.
    needs_lookups: bool,
    is_expiring: bool,
    stale_since: Option<Instant>,
    /// The thread that waits for the reply, until its stack has been examined.
    caller: Option<u32>,
    reply: Reply,
}

struct State {
    names: KernelNames,
    withheld: SortedMap<u64, Withheld>,
    last: u64,
    is_poll_scheduled: bool,
}

/// Callers outside the mount's PID namespace all have thread ID 0, so their requests confirm nothing and cache no names.
pub(crate) struct CachedNames {
    client: ClientHandle,
    numbers: Numbers,
    invalidator: Invalidator,
    state: Mutex<State>,
    is_paused: AtomicBool,
}

impl CachedNames {
    pub(crate) fn new(
        client: ClientHandle,
        numbers: Numbers,
        invalidator: Invalidator,
    ) -> Arc<Self> {
        Arc::new(Self {
            client,
            numbers,
            invalidator,
            state: Mutex::new(State {
                names: KernelNames::new(NamePolicy::new(false)),
                withheld: SortedMap::new(),
                last: 0,
                is_poll_scheduled: false,
            }),
            is_paused: AtomicBool::new(false),
        })
    }

    /// INIT, which precedes every lookup.
    pub(crate) fn start(&self, can_expire: bool) {
        self.state.lock().names = KernelNames::new(NamePolicy::new(can_expire));
    }

    fn with<T>(&self, work: impl FnOnce(&mut KernelNames, Instant) -> T) -> T {
        work(&mut self.state.lock().names, self.client.now())
    }

    /// While paused, no further name is cached.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::SeqCst);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.with(|names, now| names.is_empty(now))
    }

    /// A thread has sent a request and waits for the reply.
    pub(crate) fn confirm(&self, tid: u32) {
        self.with(|names, now| names.confirm(Thread(tid), now));
    }

    pub(crate) fn begin_lookup(&self, tid: u32, dir: Ino) {
        if tid != 0 {
            self.with(|names, now| names.begin_lookup(Thread(tid), dir, now));
        }
    }

    /// Ends a lookup whose reply has no entry timeout.
    pub(crate) fn end_uncached(&self, tid: u32) {
        self.with(|names, now| names.end_lookup(Thread(tid), None, now));
    }

    /// Ends a lookup. `reply` gets the entry timeout, if there is one, and must then reply at once.
    pub(crate) fn end_lookup(
        &self,
        tid: u32,
        (dir, name): (Ino, &[u8]),
        found: Found,
        reply: impl FnOnce(Option<Duration>),
    ) {
        let found = (!self.client.spans_regions(dir)).then_some((name, found));
        let granted: Option<Granted> = self.with(|names, now| {
            let found = found.filter(|_| !self.is_paused.load(Ordering::SeqCst));
            names.end_lookup(Thread(tid), found, now)
        });
        reply(granted.map(|it| it.timeout));
        if let Some(granted) = granted {
            self.with(|names, now| names.replied(granted, now));
        }
    }

    pub(crate) fn moved(&self, child: Ino, to: &Entry) {
        self.with(|names, _| names.moved(child, to));
    }

    pub(crate) fn last_granted(&self, entry: &Entry) -> Option<Ino> {
        self.with(|names, _| names.last_granted(entry))
    }

    pub(crate) fn is_in_use(&self, child: Ino) -> bool {
        self.with(|names, now| names.is_in_use(child, now))
    }

    pub(crate) fn former_name(&self, tid: u32, child: Ino, entry: &Entry) -> Option<FormerName> {
        self.with(|names, _| names.former_name(Thread(tid), child, entry))
    }

    pub(crate) fn note_move(&self, tid: u32, child: Ino, to: &Entry) {
        self.with(|names, now| names.note_move(Thread(tid), child, to, now));
    }

    /// A call begins that adds, removes or moves names. The result must be called before the reply.
    pub(crate) fn begin_change(
        self: &Arc<Self>,
        tid: u32,
        call: &Call,
    ) -> impl FnOnce(&Outcome) + Send + use<> {
        let (mut state, now) = (self.state.lock(), self.client.now());
        state.last += 1;
        let thread = Thread(match tid {
            // No real thread has such an ID, so the old names must expire.
            0 => u32::MAX - u32::try_from(state.last % (1 << 30)).expect("30 bits"),
            _ => tid,
        });
        state.names.begin_change(thread, call, now);
        let this = Arc::clone(self);
        move |outcome: &Outcome| {
            this.with(|names, now| names.end_change(thread, outcome.is_ok(), now));
        }
    }

    /// Blocks until the kernel caches none of these names, and keeps it so during `replay`.
    pub(crate) fn uncached<T>(
        self: &Arc<Self>,
        tid: u32,
        entries: &[Entry],
        replay: impl FnOnce() -> T,
    ) -> T {
        let (sender, passed) = mpsc::channel::<()>();
        for check in self.with(|names, now| names.begin_replay(Thread(tid), entries, now)) {
            let sender = sender.clone();
            let id = self.withhold(check, None, Box::new(move |_| drop(sender)));
            self.expire(id);
        }
        drop(sender);
        self.release();
        let _ = passed.recv();
        let result = replay();
        self.with(|names, now| names.end_change(Thread(tid), false, now));
        result
    }

    /// See [`KernelNames::check`].
    pub(crate) fn check(&self, attr: &Attr, version: Option<DirVersion>) -> Option<Check> {
        self.with(|names, now| names.check(attr.ino, version, now))
    }

    /// Calls `reply` once the check passes. That needs no region: the names expire in any case.
    ///
    /// A caller that holds the directory's lock would block their expiry, and uses no further name. Its `reply` comes sooner,
    /// with false, and must carry no timeout.
    pub(crate) fn after(
        self: &Arc<Self>,
        check: Option<Check>,
        tid: u32,
        reply: impl FnOnce(bool) + Send + 'static,
    ) {
        let Some(check) = check else {
            return reply(true);
        };
        let is_small = check.names().len() <= VERIFIED_MAX;
        let id = self.withhold(check, Some(tid), Box::new(reply));
        match is_small {
            true => self.look_up(id),
            false => self.expire(id),
        }
        self.release();
    }

    /// A replay has no `caller`, and its names are not looked up.
    fn withhold(self: &Arc<Self>, check: Check, caller: Option<u32>, reply: Reply) -> u64 {
        let withheld = Withheld {
            check,
            needs_lookups: caller.is_some(),
            caller,
            is_expiring: false,
            stale_since: None,
            reply,
        };
        let state = &mut *self.state.lock();
        state.last += 1;
        state.withheld.insert(state.last, withheld);
        self.schedule_poll(state);
        state.last
    }

    /// Polls for as long as a reply is withheld.
    fn schedule_poll(self: &Arc<Self>, state: &mut State) {
        if !state.withheld.is_empty() && !std::mem::replace(&mut state.is_poll_scheduled, true) {
            let this = Arc::clone(self);
            self.client
                .after(POLL_INTERVAL, Box::new(move || this.poll()));
        }
    }

    fn look_up(self: &Arc<Self>, id: u64) {
        let (dir, names) = match self.state.lock().withheld.get_mut(&id) {
            Some(withheld) if withheld.needs_lookups => {
                withheld.needs_lookups = false;
                (withheld.check.dir(), withheld.check.names())
            }
            _ => return,
        };
        for name in names {
            let (this, key) = (Arc::clone(self), name.clone());
            let done = move |outcome| this.verify(id, &key, &outcome);
            self.client.call(Call::Lookup { dir, name }, Box::new(done));
        }
    }

    fn verify(self: &Arc<Self>, id: u64, name: &Name, outcome: &Outcome) {
        let is_stale = {
            let (state, now) = (&mut *self.state.lock(), self.client.now());
            let Some(withheld) = state.withheld.get_mut(&id) else {
                return;
            };
            let found = Found::of(outcome);
            let is_stale = !state.names.verify(&mut withheld.check, name, found, now);
            if is_stale {
                withheld.stale_since.get_or_insert(now);
            }
            is_stale
        };
        if is_stale {
            self.expire(id);
        }
        self.release();
    }

    /// Makes the names expire that a check still waits for.
    fn expire(self: &Arc<Self>, id: u64) {
        let expiry = {
            let (state, now) = (&mut *self.state.lock(), self.client.now());
            let Some(withheld) = state.withheld.get_mut(&id).filter(|it| !it.is_expiring) else {
                return;
            };
            let Some(expiry) = state.names.expiry(&withheld.check, now) else {
                return;
            };
            withheld.is_expiring = true;
            expiry
        };
        let this = Arc::clone(self);
        self.invalidator.run_detached(move |kernel| {
            let dir = this.numbers.number(expiry.dir());
            if let Err(error) = kernel.expire_names(dir, expiry.names()) {
                // The check waits for their timeouts.
                return tracing::info!(?dir, %error, "cannot expire the kernel's names");
            }
            {
                let state = &mut *this.state.lock();
                state.names.expired(&expiry);
                if let Some(withheld) = state.withheld.get_mut(&id) {
                    withheld.is_expiring = false;
                }
            }
            this.release();
        });
    }

    /// Replies at once if the expiry waits for the caller's own lock.
    fn examine_caller(self: &Arc<Self>, id: u64) {
        let tid = (self.state.lock().withheld.get_mut(&id))
            .and_then(|it| it.caller.take_if(|_| it.is_expiring));
        let (Some(tid), this) = (tid, Arc::clone(self)) else {
            return;
        };
        self.invalidator.run_detached(move |_| {
            // If the reply is still withheld afterwards, the stack was that of its request.
            let is_changing = name_changers::is_changing_name(tid);
            let withheld = is_changing.then(|| this.state.lock().withheld.remove(&id));
            if let Some(withheld) = withheld.flatten() {
                (withheld.reply)(false);
            }
        });
    }

    fn poll(self: &Arc<Self>) {
        let ids: Vec<_> = {
            let state = &mut *self.state.lock();
            for withheld in state.withheld.values() {
                let (names, now) = (&mut state.names, self.client.now());
                if (withheld.stale_since).is_some_and(|since| now > since + DELAY_TOLERATED) {
                    names.back_off(withheld.check.dir(), now);
                }
                // Under the lock, so that no thread gets another grant between the evidence and its use.
                let mut threads = names.awaited_threads(&withheld.check, now);
                threads.sort_unstable();
                threads.dedup();
                for (thread, is_answered) in threads {
                    if has_exited(thread) || is_answered && is_asleep(thread) {
                        names.confirm(thread, self.client.now());
                    }
                }
            }
            state.is_poll_scheduled = false;
            state.withheld.keys().copied().collect()
        };
        for id in ids {
            self.examine_caller(id);
            self.expire(id);
            self.look_up(id);
        }
        self.release();
        self.schedule_poll(&mut self.state.lock());
    }

    fn release(&self) {
        let passed: Vec<_> = {
            let State {
                names, withheld, ..
            } = &mut *self.state.lock();
            let now = self.client.now();
            withheld
                .remove_if(.., |_, it| names.passes(&it.check, now))
                .collect()
        };
        for (_, withheld) in passed {
            (withheld.reply)(true);
        }
    }
}

fn has_exited(Thread(tid): Thread) -> bool {
    i32::try_from(tid)
        .is_ok_and(|tid| nix::unistd::getsid(Some(Pid::from_raw(tid))) == Err(Errno::ESRCH))
}

/// A reply makes its caller runnable. It then sleeps only uninterruptibly until it has stored the entry.
fn is_asleep(Thread(tid): Thread) -> bool {
    matches!(proc_files::state(tid), Some('S' | 'T' | 'Z'))
}
