//! Kernel requests in progress, and the client call that each one waits for.

use std::collections::BTreeMap;
use std::sync::Arc;

use fuser::{Request, RequestId};
use parking_lot::Mutex;
use polyfs_core::client::port::CallId;
use polyfs_core::vfs::{Call, Outcome};
use polyfs_node::client::ClientHandle;

/// The kernel request that a call is made for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    request: RequestId,
}

impl From<&Request> for Caller {
    fn from(request: &Request) -> Self {
        Self {
            request: request.request_id(),
        }
    }
}

/// Makes client calls that a signal can interrupt.
pub(crate) struct Requests {
    client: ClientHandle,
    waiting: Mutex<BTreeMap<RequestId, Option<CallId>>>,
}

impl Requests {
    pub(crate) fn new(client: ClientHandle) -> Arc<Self> {
        Arc::new(Self {
            client,
            waiting: Mutex::default(),
        })
    }

    /// Makes a call for a request. `done` may make the request's next call.
    pub(crate) fn call(
        self: &Arc<Self>,
        caller: Caller,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        if matches!(call, Call::SetLock { wait: true, .. }) {
            self.waiting.lock().insert(caller.request, None);
        }
        let requests = Arc::clone(self);
        let done = move |outcome| {
            requests.waiting.lock().remove(&caller.request);
            done(outcome);
        };
        let id = self.client.call(call, Box::new(done));
        if let Some(waiting) = self.waiting.lock().get_mut(&caller.request) {
            *waiting = Some(id);
        }
    }

    /// The kernel sent INTERRUPT for a request.
    pub(crate) fn interrupt(&self, request: RequestId) {
        let call = self.waiting.lock().get(&request).copied().flatten();
        if let Some(call) = call {
            self.client.cancel(call);
        }
    }
}
