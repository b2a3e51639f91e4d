//! Runs the tests that confirm a lock conflict before it is reported. [`polyfs_client::lock_conflicts`] decides how many.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_client::lock_conflicts::{ClosingFiles, Confirmation, RETEST_PAUSE};
use polyfs_driver::ClientHandle;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, LockOwner, LockRange, Outcome, Reply};

use crate::calls::activity::Step;
use crate::calls::requests::Requests;
use crate::process::caller::Caller;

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
    confirmation: Confirmation,
    /// Covers the pauses between calls.
    _step: Step,
    done: Box<dyn FnOnce(Outcome) + Send>,
}

/// The open files that may be closing, and the tests that wait for them.
pub(crate) struct Conflicts {
    client: ClientHandle,
    requests: Arc<Requests>,
    closing: Mutex<ClosingFiles>,
}

impl Conflicts {
    pub(crate) fn new(client: ClientHandle, requests: Arc<Requests>) -> Arc<Self> {
        Arc::new(Self {
            client,
            requests,
            closing: Mutex::default(),
        })
    }

    /// A descriptor of an open file that may own locks was closed.
    pub(crate) fn flushed(&self, file: (Ino, Handle)) {
        self.closing.lock().flushed(file, self.client.now());
    }

    pub(crate) fn closing_files(&self) -> Vec<(Ino, Handle)> {
        self.closing.lock().files().collect()
    }

    pub(crate) fn releasing(&self, file: (Ino, Handle)) {
        self.closing.lock().releasing(file);
    }

    pub(crate) fn released(&self, file: (Ino, Handle)) {
        self.closing.lock().released(file);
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
            confirmation: Confirmation::new((wanted.ino, wanted.handle), self.client.now()),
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
}

impl Test {
    fn run(mut self) {
        {
            let closing = self.conflicts.closing.lock();
            self.confirmation
                .begin_test(&closing, self.conflicts.client.now());
        }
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
                if !self
                    .confirmation
                    .should_retest(held.pid, self.conflicts.client.now())
                {
                    return (self.done)(outcome);
                }
                let client = self.conflicts.client.clone();
                client.after(RETEST_PAUSE, Box::new(move || self.run()));
            },
        );
    }
}
