//! Drives [`KernelNames`]: verifies the kernel's cached names, and withholds their directory's attributes meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::errno::Errno;
use nix::unistd::Pid;
use parking_lot::Mutex;
use polyfs_client::kernel_cache::DirVersion;
use polyfs_client::kernel_cache::names::{Check, Entry, GrantId, KernelNames, Thread};
use polyfs_collections::SortedMap;
use polyfs_driver::ClientHandle;
use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Outcome, RenameMode, Reply};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A stale name that delays a walk for longer causes a backoff.
const DELAY_TOLERATED: Duration = Duration::from_millis(5);

struct Withheld {
    check: Check,
    stale_since: Option<Instant>,
    reply: Box<dyn FnOnce() + Send>,
}

#[derive(Default)]
struct State {
    names: KernelNames,
    withheld: SortedMap<u64, Withheld>,
    last: u64,
    is_poll_scheduled: bool,
}

/// Callers outside the mount's PID namespace all have thread ID 0, so their requests confirm nothing and cache no names.
pub(crate) struct CachedNames {
    client: ClientHandle,
    state: Mutex<State>,
    is_paused: AtomicBool,
}

impl CachedNames {
    pub(crate) fn new(client: ClientHandle) -> Arc<Self> {
        Arc::new(Self {
            client,
            state: Mutex::default(),
            is_paused: AtomicBool::new(false),
        })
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

    /// See [`KernelNames::end_lookup`].
    pub(crate) fn end_lookup(
        &self,
        tid: u32,
        dir: Ino,
        name: &[u8],
        outcome: &Outcome,
    ) -> Option<GrantId> {
        let child = directory(outcome).filter(|_| !self.client.spans_regions(dir));
        self.with(|names, now| {
            let child = child.filter(|_| !self.is_paused.load(Ordering::SeqCst));
            names.end_lookup(Thread(tid), child.map(|child| (name, child)), now)
        })
    }

    pub(crate) fn replied(&self, grant: Option<GrantId>) {
        if let Some(id) = grant {
            self.with(|names, now| names.replied(id, now));
        }
    }

    pub(crate) fn moved(&self, child: Ino, to: &Entry) {
        self.with(|names, _| names.moved(child, to));
    }

    pub(crate) fn last_granted(&self, entry: &Entry) -> Option<Ino> {
        self.with(|names, _| names.last_granted(entry))
    }

    /// An rmdir or rename begins. The result must be called before the reply.
    pub(crate) fn begin_change(
        self: &Arc<Self>,
        tid: u32,
        call: &Call,
    ) -> impl FnOnce(&Outcome) + Send + use<> {
        let (mut state, now) = (self.state.lock(), self.client.now());
        state.last += 1;
        let thread = Thread(match tid {
            // No real thread has such an ID, so the old names are waited out.
            0 => u32::MAX - u32::try_from(state.last % (1 << 30)).expect("30 bits"),
            _ => tid,
        });
        match call.clone() {
            Call::RemoveDir { dir, name, .. } => {
                state.names.begin_removal(thread, (dir, name), now)
            }
            Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                mode,
                ..
            } => {
                let entries = [(dir, name), (to_dir, to_name)];
                state
                    .names
                    .begin_rename(thread, entries, mode == RenameMode::Exchange, now);
            }
            _ => {}
        }
        let this = Arc::clone(self);
        move |outcome: &Outcome| this.with(|names, _| names.end_change(thread, outcome.is_ok()))
    }

    /// See [`KernelNames::check`].
    pub(crate) fn check(&self, attr: &Attr, version: Option<DirVersion>) -> Option<Check> {
        self.with(|names, now| names.check(attr.ino, version, now))
    }

    /// Calls `reply` once the check passes. That needs no region: the names expire in any case.
    pub(crate) fn after(
        self: &Arc<Self>,
        check: Option<Check>,
        reply: impl FnOnce() + Send + 'static,
    ) {
        let Some(check) = check else { return reply() };
        let (dir, names) = (check.dir(), check.names());
        let id = {
            let state = &mut *self.state.lock();
            state.last += 1;
            state.withheld.insert(
                state.last,
                Withheld {
                    check,
                    stale_since: None,
                    reply: Box::new(reply),
                },
            );
            state.last
        };
        for name in names {
            let (this, call) = (
                Arc::clone(self),
                Call::Lookup {
                    dir,
                    name: name.clone(),
                },
            );
            self.client.call(
                call,
                Box::new(move |outcome| this.verify(id, &name, &outcome)),
            );
        }
        self.release();
        self.schedule_poll();
    }

    /// Polls for as long as a reply is withheld.
    fn schedule_poll(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if !state.withheld.is_empty() && !std::mem::replace(&mut state.is_poll_scheduled, true) {
            let this = Arc::clone(self);
            self.client
                .after(POLL_INTERVAL, Box::new(move || this.poll()));
        }
    }

    fn verify(&self, id: u64, name: &Name, outcome: &Outcome) {
        {
            let state = &mut *self.state.lock();
            if let Some(withheld) = state.withheld.get_mut(&id)
                && !state
                    .names
                    .verify(&mut withheld.check, name, directory(outcome))
            {
                withheld.stale_since.get_or_insert(self.client.now());
            }
        }
        self.release();
    }

    fn poll(self: &Arc<Self>) {
        self.state.lock().is_poll_scheduled = false;
        {
            let State {
                names, withheld, ..
            } = &mut *self.state.lock();
            for withheld in withheld.values() {
                let Some(since) = withheld.stale_since else {
                    continue;
                };
                for thread in names.awaited_threads(&withheld.check) {
                    if has_exited(thread) {
                        names.confirm(thread, self.client.now());
                    }
                }
                let now = self.client.now();
                if now > since + DELAY_TOLERATED {
                    names.back_off(withheld.check.dir(), now);
                }
            }
        }
        self.release();
        self.schedule_poll();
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
            (withheld.reply)();
        }
    }
}

fn directory(outcome: &Outcome) -> Option<Ino> {
    match outcome {
        Ok(Reply::Attr(attr)) if attr.kind == FileKind::Directory => Some(attr.ino),
        _ => None,
    }
}

fn has_exited(Thread(tid): Thread) -> bool {
    i32::try_from(tid)
        .is_ok_and(|tid| nix::unistd::getsid(Some(Pid::from_raw(tid))) == Err(Errno::ESRCH))
}
