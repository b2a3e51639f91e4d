//! Kernel requests in progress, and the client call that each one waits for.
//!
//! Reports a waiting caller's signals to the client, which decides whether they end the call. The kernel sends no INTERRUPT
//! for read-ahead, for direct I/O or for an exiting process, so a thread checks on those callers.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use fuser::{Request, RequestId};
use parking_lot::Mutex;
use polyfs_core::client::port::{CallId, Signal};
use polyfs_core::error::FsError;
use polyfs_core::limits::INTERRUPT_AFTER;
use polyfs_core::vfs::{Call, Outcome};
use polyfs_node::client::ClientHandle;

use crate::signals;

/// The kernel request that a call is made for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    request: RequestId,
    /// The calling thread; 0 if it is outside the mount's PID namespace.
    tid: u32,
}

impl From<&Request> for Caller {
    fn from(request: &Request) -> Self {
        Self {
            request: request.request_id(),
            tid: request.pid(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    Close,
    Sync,
    Other,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    tid: u32,
    kind: Kind,
    /// `None` until the client has accepted the call.
    call: Option<CallId>,
    /// The kernel has sent INTERRUPT.
    interrupted: bool,
}

impl Waiting {
    fn accepts_eintr(&self) -> bool {
        match self.kind {
            Kind::Read => true,
            // The kernel ends a synchronous write with FSYNC. After EINTR the program would write the data again.
            Kind::Sync => signals::is_syncing(self.tid),
            // For a lock the kernel turns EINTR into ERESTARTSYS, which a thread without a signal sees as errno 512.
            Kind::Write | Kind::Close | Kind::Other => self.interrupted,
        }
    }

    fn signal(&self) -> Signal {
        match (signals::pending(self.tid), self.kind) {
            (Signal::Fatal, _) => Signal::Fatal,
            // No signal can reach it any more.
            (_, Kind::Close) if signals::is_exiting(self.tid) => Signal::Terminate,
            (Signal::Routine, _) => Signal::Routine,
            // An error in a page fault would raise SIGBUS.
            (signal, Kind::Read) if signals::is_reading(self.tid) => signal,
            (Signal::Handled, Kind::Sync) if !signals::is_syncing(self.tid) => Signal::Routine,
            (signal, Kind::Write | Kind::Close | Kind::Sync | Kind::Other) if self.interrupted => {
                signal
            }
            _ => Signal::Routine,
        }
    }
}

/// Makes client calls that a signal can interrupt.
pub(crate) struct Requests {
    client: ClientHandle,
    waiting: Mutex<BTreeMap<RequestId, Waiting>>,
}

impl Requests {
    /// Starts the watching thread, which ends when the result is dropped.
    pub(crate) fn start(client: ClientHandle) -> std::io::Result<Arc<Self>> {
        let requests = Arc::new(Self {
            client,
            waiting: Mutex::default(),
        });
        let watched = Arc::downgrade(&requests);
        std::thread::Builder::new()
            .name("polyfs-signals".into())
            .spawn(move || watch(&watched))?;
        Ok(requests)
    }

    /// Makes a call for a request. `done` may make the request's next call.
    pub(crate) fn call(
        self: &Arc<Self>,
        caller: Caller,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let kind = match call {
            Call::Read { .. } => Kind::Read,
            Call::Write { .. } => Kind::Write,
            Call::Flush { .. } => Kind::Close,
            Call::Sync { .. } => Kind::Sync,
            _ => Kind::Other,
        };
        let waiting = Waiting {
            tid: caller.tid,
            kind,
            call: None,
            interrupted: false,
        };
        self.waiting.lock().insert(caller.request, waiting);
        let requests = Arc::clone(self);
        let done = move |outcome| {
            let waiting = requests.waiting.lock().remove(&caller.request);
            done(match outcome {
                Err(FsError::Interrupted)
                    if !waiting.as_ref().is_some_and(Waiting::accepts_eintr) =>
                {
                    Err(FsError::Io)
                }
                outcome => outcome,
            });
        };
        let id = self.client.call(call, Box::new(done));
        if let Some(waiting) = self.waiting.lock().get_mut(&caller.request) {
            // The entry may already belong to the request's next call, whose ID is higher.
            waiting.call = waiting.call.max(Some(id));
        }
    }

    /// The kernel sent INTERRUPT for a request.
    pub(crate) fn interrupt(&self, request: RequestId) {
        let waiting = self.waiting.lock().get_mut(&request).map(|waiting| {
            waiting.interrupted = true;
            *waiting
        });
        if let Some(waiting) = waiting {
            self.report(&waiting);
        }
    }

    fn report(&self, waiting: &Waiting) {
        if let Some(call) = waiting.call {
            self.client.interrupt(call, waiting.signal());
        }
    }
}

fn watch(requests: &Weak<Requests>) {
    while let Some(requests) = requests.upgrade() {
        let all: Vec<Waiting> = requests.waiting.lock().values().copied().collect();
        for waiting in all {
            if waiting.kind != Kind::Other && !waiting.interrupted {
                requests.report(&waiting);
            }
        }
        drop(requests);
        std::thread::sleep(INTERRUPT_AFTER);
    }
}
