//! Confirms a lock conflict before it is reported.
//!
//! close(2) does not wait for the RELEASE that frees flock and OFD locks, and its FLUSH does not say whether the descriptor
//! was the last one. A lock can therefore look held just after its file was closed. If that may be the case, the conflict is
//! tested again for a short time. A conflict with a local process that has closed nothing is reported at once.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_driver::ClientHandle;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Handle, LockOwner, LockRange, Outcome, Reply};

use crate::activity::Step;
use crate::requests::{Caller, Requests};

/// How long after a local FLUSH its RELEASE is expected.
const RELEASE_DELAY: Duration = Duration::from_millis(250);
/// Pause between two tests of a conflict.
const PAUSE: Duration = Duration::from_millis(8);
/// Repeated tests of a conflict whose holder may have closed unnoticed: on another mount, or by munmap(2).
const RETESTS: u32 = 3;

/// How far an open file that may own locks is from being closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Closing {
    /// One of its descriptors was closed at this time.
    Flushed(Instant),
    /// Its locks are being freed.
    Releasing,
}

/// A lock that a request wants to take or test.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted {
    pub(crate) caller: Caller,
    pub(crate) ino: Ino,
    pub(crate) handle: Handle,
    pub(crate) owner: LockOwner,
    pub(crate) lock: LockRange,
}

impl Wanted {
    pub(crate) const fn set(self, wait: bool) -> Call {
        let Self {
            ino, owner, lock, ..
        } = self;
        Call::SetLock {
            ino,
            owner,
            lock,
            wait,
        }
    }
}

struct Test {
    conflicts: Arc<Conflicts>,
    wanted: Wanted,
    started: Instant,
    retests: u32,
    /// Covers the pauses between calls.
    _step: Step,
    done: Box<dyn FnOnce(Outcome) + Send>,
}

/// The open files that may be closing, and the tests that wait for them.
pub(crate) struct Conflicts {
    client: ClientHandle,
    requests: Arc<Requests>,
    closing: Mutex<BTreeMap<(Ino, Handle), Closing>>,
    paused: mpsc::Sender<(Instant, Test)>,
}

impl Conflicts {
    /// Starts the thread that repeats tests, which ends when the result is dropped.
    pub(crate) fn start(
        client: ClientHandle,
        requests: Arc<Requests>,
    ) -> std::io::Result<Arc<Self>> {
        let (paused, queue) = mpsc::channel::<(Instant, Test)>();
        let repeat = move || {
            for (since, test) in queue {
                std::thread::sleep(PAUSE.saturating_sub(test.now().since(since)));
                test.run();
            }
        };
        std::thread::Builder::new()
            .name("polyfs-locks".into())
            .spawn(repeat)?;
        Ok(Arc::new(Self {
            client,
            requests,
            closing: Mutex::default(),
            paused,
        }))
    }

    /// A descriptor of an open file that may own locks was closed.
    pub(crate) fn flushed(&self, file: (Ino, Handle)) {
        self.closing
            .lock()
            .insert(file, Closing::Flushed(self.client.now()));
    }

    pub(crate) fn closing_files(&self) -> Vec<(Ino, Handle)> {
        self.closing.lock().keys().copied().collect()
    }

    pub(crate) fn releasing(&self, file: (Ino, Handle)) {
        self.closing.lock().insert(file, Closing::Releasing);
    }

    pub(crate) fn released(&self, file: (Ino, Handle)) {
        self.closing.lock().remove(&file);
    }

    /// Looks for a conflicting lock, as `Call::TestLock` does.
    pub(crate) fn test(
        self: &Arc<Self>,
        wanted: Wanted,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let test = Test {
            conflicts: Arc::clone(self),
            wanted,
            started: self.client.now(),
            retests: 0,
            _step: self.requests.activity.begin(),
            done: Box::new(done),
        };
        test.run();
    }

    /// Takes a lock, waiting for its holder only if `wait` is set.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        wanted: Wanted,
        wait: bool,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let this = Arc::clone(self);
        self.requests
            .call(wanted.caller, wanted.set(wait), move |outcome| {
                if outcome != Err(FsError::WouldBlock) {
                    return done(outcome);
                }
                let requests = Arc::clone(&this.requests);
                this.test(wanted, move |tested| match tested {
                    Ok(Reply::Lock(None)) => requests.call(wanted.caller, wanted.set(false), done),
                    _ => done(outcome),
                });
            });
    }

    /// The state of the inode's other open file that is closest to being closed.
    fn closing(&self, wanted: &Wanted) -> Option<Closing> {
        let all = self.closing.lock();
        let files = all.range((wanted.ino, Handle(0))..=(wanted.ino, Handle(u64::MAX)));
        files
            .filter(|((_, handle), _)| *handle != wanted.handle)
            .map(|(_, state)| *state)
            .max()
    }
}

impl Test {
    fn now(&self) -> Instant {
        self.conflicts.client.now()
    }

    fn run(mut self) {
        // Sampled first: a release that ends during the test may not show in its result.
        let closing = self.conflicts.closing(&self.wanted);
        let release_due = match closing {
            // Bounded, because other files may keep closing while the real holder stays.
            Some(Closing::Releasing) => self.now().since(self.started) < RELEASE_DELAY * 4,
            Some(Closing::Flushed(at)) => self.now().since(at.min(self.started)) < RELEASE_DELAY,
            None => false,
        };
        let Wanted {
            caller,
            ino,
            owner,
            lock,
            ..
        } = self.wanted;
        let requests = Arc::clone(&self.conflicts.requests);
        requests.call(
            caller,
            Call::TestLock { ino, owner, lock },
            move |outcome| {
                let Ok(Reply::Lock(Some(held))) = outcome else {
                    return (self.done)(outcome);
                };
                // A holder on another mount has no process ID here.
                let is_remote = held.pid == 0;
                let may_have_closed = (is_remote || closing.is_some())
                    && self.retests < RETESTS
                    && self.now().since(self.started) < RELEASE_DELAY;
                if !may_have_closed && (is_remote || !release_due) {
                    return (self.done)(outcome);
                }
                self.retests += 1;
                // Cannot fail: the thread runs as long as a sender exists.
                let _ = self.conflicts.paused.clone().send((self.now(), self));
            },
        );
    }
}
