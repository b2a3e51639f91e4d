//! Limits the file data that mounts' reads and writes keep in a node's memory.
//!
//! A read waits for its turn. A write has arrived with its payload, which is dropped. At its turn the node reserves the
//! memory and responds `Busy`, and the mount sends it again. The socket is always read, so lease renewals never wait.

mod queue;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime as _;
use parking_lot::Mutex;
use polyfs_net::conn::{Answerer, Conn, Peer};
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::{BULK_BYTES_MIN, CHUNK_BYTES};
use polyfs_schema::request::{Answer, ChunkName, Refusal, Request, RequestBody};
use polyfs_schema::time::Instant;

use self::queue::{Claim, Queue};

/// Further requests, and those that have waited this long, get `Busy` without a reservation.
const WAITING_MAX: usize = 4096;
const WAIT_MAX: Duration = Duration::from_secs(10);
/// A read that has waited this long is sent again too, with a current renewal number.
const STALE_AFTER: Duration = Duration::from_secs(1);
/// How long memory is reserved for a request that is to be sent again.
const RESERVED_FOR: Duration = Duration::from_secs(1);
const EXPIRY_INTERVAL: Duration = Duration::from_millis(200);

/// A node's admission control.
pub(crate) struct Admission<R: Runtime> {
    runtime: R,
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    released: Notify,
}

struct State {
    queue: Queue<Waiter>,
    reservations: VecDeque<Reservation>,
    /// A task serves the waiters and expires the reservations.
    has_task: bool,
}

struct Waiter {
    since: Instant,
    answer: Answerer,
    key: RetryKey,
    /// Serves a read. A write has lost its payload.
    serve: Option<Box<dyn FnOnce(Answerer) + Send>>,
    /// A leader refuses it once its session has been renewed twice.
    can_expire: bool,
}

/// Recognises a request that is sent again: a write's slot, or a read's chunk and offset.
type RetryKey = (Option<u8>, Option<(ChunkName, u32)>);

struct Reservation {
    claim: Claim,
    key: RetryKey,
    until: Instant,
}

/// Holds a claim until the response has left the node.
struct Permit {
    shared: Arc<Shared>,
    claim: Claim,
    response: Bytes,
}

impl AsRef<[u8]> for Permit {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

impl Drop for Permit {
    // It may run under a connection's lock, so it must not serve a waiter itself.
    fn drop(&mut self) {
        self.shared.state.lock().queue.release(self.claim);
        self.shared.released.notify();
    }
}

/// `None` for a request that is not limited. An admitted request may be waiting for one of another node.
fn claim_of(from: &Conn, request: &Request, payload: &Bytes) -> Option<Claim> {
    let bytes = match request.body.plain() {
        RequestBody::DataOp(_) => payload.len(),
        _ => usize::try_from(CHUNK_BYTES.min(request.body.chunk_read()?.len.into())).ok()?,
    };
    let is_internal = from.peer() != Peer::Mount && request.header.session == SessionId::CLUSTER;
    (bytes >= BULK_BYTES_MIN && !is_internal).then(|| Claim {
        conn: from.number(),
        group: request.header.group,
        bytes,
    })
}

fn refuse(answer: Answerer) {
    answer(Reply::Answer(Answer::Refused(Refusal::Busy)), Bytes::new());
}

impl<R: Runtime> Admission<R> {
    pub(crate) fn new(runtime: R, limit_bytes: usize) -> Self {
        let state = Mutex::new(State {
            queue: Queue::new(limit_bytes),
            reservations: VecDeque::new(),
            has_task: false,
        });
        Self {
            runtime,
            shared: Arc::new(Shared {
                state,
                released: Notify::default(),
            }),
        }
    }

    /// Passes the request with call ID `id` to `serve`, now or later, or refuses it.
    pub(crate) fn submit(
        &self,
        from: &Arc<Conn>,
        id: u64,
        request: Request,
        payload: Bytes,
        serve: impl FnOnce(&Arc<Conn>, Request, Bytes, Answerer) + Send + 'static,
    ) {
        let conn = Arc::clone(from);
        let answer: Answerer = Box::new(move |reply, payload| conn.reply(id, reply, payload));
        let Some(claim) = claim_of(from, &request, &payload) else {
            return serve(from, request, payload, answer);
        };
        let read = request.body.chunk_read().map(|it| (it.chunk, it.offset));
        let key = (request.header.slot.map(|it| it.slot), read);
        let mut state = self.shared.state.lock();
        let reserved = state
            .reservations
            .iter()
            .position(|it| (it.claim, it.key) == (claim, key));
        if reserved
            .and_then(|at| state.reservations.remove(at))
            .is_some()
            || state.queue.admit(claim)
        {
            drop(state);
            return serve(from, request, payload, self.shared.holding(claim, answer));
        }
        if state.queue.waiting.len() >= WAITING_MAX {
            drop(state);
            return refuse(answer);
        }
        let from = Arc::clone(from);
        let can_expire = !request.body.is_replica_read();
        let serve: Box<dyn FnOnce(Answerer) + Send> = Box::new(move |answer| {
            if from.is_open() {
                serve(&from, request, Bytes::new(), answer);
            }
        });
        let waiter = Waiter {
            since: self.runtime.now().mono,
            answer,
            key,
            serve: payload.is_empty().then_some(serve),
            can_expire,
        };
        state.queue.waiting.push_back((claim, waiter));
        let has_task = std::mem::replace(&mut state.has_task, true);
        drop(state);
        if !has_task {
            let (runtime, shared) = (self.runtime.clone(), Arc::clone(&self.shared));
            self.runtime.spawn(async move {
                while shared.advance(runtime.now().mono) {
                    let _ = R::Async::timeout(EXPIRY_INTERVAL, shared.released.notified()).await;
                }
            });
        }
    }
}

impl Shared {
    /// Makes `answer` release an admitted claim.
    fn holding(self: &Arc<Self>, claim: Claim, answer: Answerer) -> Answerer {
        let mut permit = Permit {
            shared: Arc::clone(self),
            claim,
            response: Bytes::new(),
        };
        Box::new(move |reply, payload| {
            permit.response = payload;
            answer(reply, Bytes::from_owner(permit));
        })
    }

    /// Serves the waiters whose turn has come. Returns whether any waiter or reservation remains.
    fn advance(self: &Arc<Self>, now: Instant) -> bool {
        let (mut reads, mut refused) = (Vec::new(), Vec::new());
        let mut state = self.state.lock();
        while let Some(expired) = state.reservations.pop_front_if(|it| it.until <= now) {
            state.queue.release(expired.claim);
        }
        for (claim, mut waiter) in state.queue.admit_waiting() {
            let is_stale = waiter.can_expire && now.since(waiter.since) >= STALE_AFTER;
            match waiter.serve.take() {
                Some(serve) if !is_stale => reads.push((serve, claim, waiter.answer)),
                serve => {
                    let (key, until) = (waiter.key, now + RESERVED_FOR);
                    state
                        .reservations
                        .push_back(Reservation { claim, key, until });
                    refused.push(Waiter { serve, ..waiter });
                }
            }
        }
        let waiting = &mut state.queue.waiting;
        let overdue = waiting.partition_point(|(_, it)| now.since(it.since) >= WAIT_MAX);
        refused.extend(waiting.drain(..overdue).map(|(_, it)| it));
        let has_work = !waiting.is_empty() || !state.reservations.is_empty();
        state.has_task = has_work;
        drop(state);
        for waiter in refused {
            refuse(waiter.answer);
        }
        for (serve, claim, answer) in reads {
            serve(self.holding(claim, answer));
        }
        has_work
    }
}
