//! One connection, which carries all traffic between two processes.
//!
//! Matches responses to requests, runs the tasks that move frames, and carries tunnels. Control frames
//! overtake bulk data. A thread outside the executor writes to an idle socket itself: waking the task would cost more than
//! the call. Addresses belong to [`crate::links`].

mod fragment;
mod large_map;
mod outbox;
mod stats;
mod tunnel;
mod watchdog;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::{mpsc, oneshot};
use futures::future::{Either, select};
use parking_lot::{Mutex, MutexGuard};
use polyfs_collections::SortedMap;
use polyfs_replication::congestion::Window;
use polyfs_schema::codec::DecodeError;
use polyfs_schema::handshake::MountInfo;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{BULK_BYTES_MIN, ROUND_TRIP_MAX, SILENCE_MAX};
use polyfs_schema::security::Principal;
use polyfs_schema::time::Instant;

pub use self::fragment::Reassembler;
use self::fragment::frame_bytes;
pub use self::outbox::Channel;
use self::outbox::Outbox;
use self::stats::BulkBytes;
pub use self::stats::LinkStats;
pub(crate) use self::tunnel::Tunnel;
use self::tunnel::Tunnels;
use crate::commits::carries_commit;
use crate::notify::Notify;
use crate::replica::LogId;
use crate::runtime::{Frame, FrameReceiver, FrameSender, NetError, Runtime, Shortcut, Tried};
use crate::uplink::PeerPath;
use crate::wire::{AppendStop, Call, Message, NodeIdentity, Refused, Reply};

/// How often a connection that awaits a response checks on its peer.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// The most frames in one call to the network.
const FRAMES_AT_ONCE: usize = 64;

/// The kind of process at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    /// A node.
    Node(NodeIdentity),
    /// A mount or a tool.
    Mount,
}

/// Handles incoming messages other than responses. It must not block.
pub trait Incoming: Send + Sync + 'static {
    /// Handles a message.
    fn incoming(&self, from: &Arc<Conn>, message: Message, payload: Bytes);
    /// Called once when the connection has closed.
    fn closed(&self, conn: &Arc<Conn>);
}

/// The result of one append in a stream.
pub type Appended = Result<Option<LogId>, AppendStop>;

type Waiting = SortedMap<u64, Answerer>;

/// What the handshake established.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Negotiated {
    /// Measured by the side that dialled.
    pub round_trip: Option<Duration>,
    /// The node whose tunnel carries the connection.
    pub relay: Option<NodeId>,
}

/// The sending side of an open connection.
struct Out {
    outbox: Outbox,
    shortcut: Option<Arc<dyn Shortcut>>,
    /// The sending task has work or the socket is lent, so the shortcut must not be used.
    is_writing: bool,
    /// A thread is using the shortcut without the lock; nothing else may be written, even on close.
    is_lent: bool,
    /// The shortcut wrote part of a frame; the sending task must write the rest.
    has_rest: bool,
    /// When a frame last arrived, or when the peer began to owe one if that was later.
    silent_since: Instant,
    /// The same for responses and acknowledgements, which show that frames also get there.
    unanswered_since: Instant,
    /// The watchdog is checking on the peer.
    is_watched: bool,
    /// Some call is unanswered.
    has_calls: bool,
}

impl Out {
    fn awaits_peer(&self) -> bool {
        self.has_calls || self.outbox.awaits_ack()
    }
}

/// A connection, open or closed.
pub struct Conn {
    peer: Peer,
    principal: Principal,
    mount_info: OnceLock<MountInfo>,
    path: OnceLock<PeerPath>,
    number: u64,
    relay: Option<NodeId>,
    began: Instant,
    tunnels: Tunnels,
    on_stall: OnceLock<Box<dyn Fn() + Send + Sync>>,
    out: Mutex<Option<Out>>,
    /// What was queued when the connection closed; the sending task still tries to deliver it.
    unsent: Mutex<Option<Outbox>>,
    clock: Box<dyn Fn() -> Instant + Send + Sync>,
    bulk_bytes: BulkBytes,
    writer: Notify,
    watchdog: Notify,
    next: AtomicU64,
    closing: Notify,
    /// [`Incoming::closed`] has been called.
    is_close_reported: AtomicBool,
    calls: Mutex<Option<Waiting>>,
    streams: Mutex<Option<SortedMap<u64, mpsc::UnboundedSender<Appended>>>>,
}

impl std::fmt::Debug for Conn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Conn")
            .field("peer", &self.peer)
            .field("number", &self.number)
            .finish_non_exhaustive()
    }
}

impl Conn {
    /// Starts the tasks of a connection after its handshake. `number` identifies it in this process.
    pub(crate) fn start<R: Runtime>(
        runtime: &R,
        (sender, receiver): (impl FrameSender, impl FrameReceiver),
        peer: Peer,
        number: u64,
        incoming: Arc<dyn Incoming>,
        Negotiated { round_trip, relay }: Negotiated,
    ) -> Arc<Self> {
        let (now, clock) = (runtime.now().mono, runtime.clone());
        let out = Out {
            outbox: Outbox::new(Window::new(now, round_trip))
                .with_whole_frames(sender.is_local_socket())
                .with_tunnel_window(relay.is_some()),
            shortcut: sender.shortcut().map(Arc::from),
            is_lent: false,
            is_writing: false,
            has_rest: false,
            silent_since: now,
            unanswered_since: now,
            is_watched: false,
            has_calls: false,
        };
        let conn = Arc::new(Self {
            peer,
            principal: receiver.principal(),
            mount_info: OnceLock::new(),
            path: OnceLock::new(),
            number,
            relay,
            began: now,
            tunnels: Tunnels::default(),
            on_stall: OnceLock::new(),
            out: Mutex::new(Some(out)),
            unsent: Mutex::new(None),
            clock: Box::new(move || clock.now().mono),
            bulk_bytes: BulkBytes::default(),
            writer: Notify::default(),
            watchdog: Notify::default(),
            next: AtomicU64::new(1),
            closing: Notify::default(),
            is_close_reported: AtomicBool::new(false),
            calls: Mutex::new(Some(SortedMap::new())),
            streams: Mutex::new(Some(SortedMap::new())),
        });
        runtime.spawn(Arc::clone(&conn).send_frames(sender, Arc::clone(&incoming)));
        let guard = ReleaseCalls(Arc::clone(&conn));
        runtime.spawn(Arc::clone(&conn).receive_frames(receiver, incoming, guard));
        runtime.spawn(Arc::clone(&conn).watch_peer(runtime.clone()));
        conn
    }

    /// The process at the other end.
    #[must_use]
    pub fn peer(&self) -> Peer {
        self.peer
    }

    /// What the peer proved in the TLS handshake.
    #[must_use]
    pub fn principal(&self) -> Principal {
        self.principal
    }

    /// The peer's feature level and address; set by the side that accepted the connection.
    pub fn mount_info(&self) -> &OnceLock<MountInfo> {
        &self.mount_info
    }

    /// Where the connection reports its measurements; set after the handshake.
    pub fn path(&self) -> &OnceLock<PeerPath> {
        &self.path
    }

    /// The connection's ID in this process.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The node that relays the connection; `None` if it is direct.
    #[must_use]
    pub fn relay(&self) -> Option<NodeId> {
        self.relay
    }

    pub(crate) fn age(&self) -> Duration {
        (self.clock)().since(self.began)
    }

    /// Whether frames can still be sent.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.out.lock().is_some()
    }

    /// Current measurements. A closed connection is not responsive.
    #[must_use]
    pub fn stats(&self) -> LinkStats {
        let transferred = self.bulk_bytes.received() + self.bulk_bytes.sent();
        match &*self.out.lock() {
            Some(out) => LinkStats {
                round_trip: out.outbox.round_trip().min(ROUND_TRIP_MAX),
                silence: match out.awaits_peer() {
                    true => (self.clock)().since(out.silent_since),
                    false => Duration::ZERO,
                },
                transferred,
                queued: out.outbox.queued(),
            },
            None => LinkStats {
                silence: SILENCE_MAX,
                transferred,
                ..LinkStats::default()
            },
        }
    }

    /// The bulk bytes of responses received so far.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.bulk_bytes.responses()
    }

    /// The bytes that a new frame of this channel would wait for.
    pub fn queued_in(&self, channel: Channel) -> usize {
        let out = self.out.lock();
        out.as_ref().map_or(0, |out| out.outbox.queued_in(channel))
    }

    /// Waits for `work` while the peer is responsive, and for at most `limit`.
    pub async fn while_responsive<R: Runtime, T>(
        &self,
        runtime: &R,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let (end, mut work) = (runtime.now().mono + limit, std::pin::pin!(work));
        loop {
            let pause = end.since(runtime.now().mono).min(CHECK_EVERY / 2);
            let pause = std::pin::pin!(runtime.sleep(pause));
            if let Either::Left((done, _)) = select(&mut work, pause).await {
                return Some(done);
            }
            if runtime.now().mono >= end || !self.stats().is_responsive() {
                return None;
            }
        }
    }

    /// Queues a frame. Success does not mean that it will arrive.
    ///
    /// # Errors
    /// `Stopping` if the connection is closed, `Overloaded` if the queue is full.
    pub fn send(&self, message: &Message, payload: Vec<Bytes>) -> Result<(), Refused> {
        self.note_commit(message, payload.iter().map(Bytes::len).sum());
        let frame = message.frame(payload);
        let mut guard = self.out.lock();
        let out = guard.as_mut().ok_or(Refused::Stopping)?;
        out.outbox.push(message, frame)?;
        if matches!(message, Message::Call { .. }) {
            if !out.awaits_peer() {
                self.begin_waiting(out);
            }
            out.has_calls = true;
        }
        self.flush(guard);
        Ok(())
    }

    fn note_commit(&self, message: &Message, payload_bytes: usize) {
        if carries_commit(message, payload_bytes)
            && let Some(path) = self.path.get()
        {
            path.commits().note((self.clock)());
        }
    }

    /// Writes queued frames on this thread if the socket is idle, and leaves the rest to the sending task.
    fn flush(&self, mut guard: MutexGuard<'_, Option<Out>>) -> Option<()> {
        loop {
            let out = guard.as_mut().filter(|out| !out.is_writing)?;
            let Some(socket) = out.shortcut.clone() else {
                break;
            };
            let frame = self.next_frame(out)?;
            let tried = if frame_bytes(&frame) < BULK_BYTES_MIN {
                socket.try_send(&frame)
            } else {
                // The executor must not wait for the lock while bulk data is checksummed and encrypted.
                (out.is_writing, out.is_lent) = (true, true);
                MutexGuard::unlocked(&mut guard, || socket.try_send(&frame))
            };
            let out = guard.as_mut()?;
            (out.is_writing, out.is_lent) = (false, false);
            match tried {
                Tried::Sent => continue,
                Tried::Begun => out.has_rest = true,
                Tried::Refused => out.outbox.put_back(frame),
            }
            break;
        }
        self.wake_writer(guard.as_mut()?);
        Some(())
    }

    fn wake_writer(&self, out: &mut Out) {
        if !std::mem::replace(&mut out.is_writing, true) {
            self.writer.notify();
        }
    }

    /// The peer owes a response from now on.
    fn begin_waiting(&self, out: &mut Out) {
        out.silent_since = (self.clock)();
        out.unanswered_since = out.silent_since;
        if !std::mem::replace(&mut out.is_watched, true) {
            self.watchdog.notify();
        }
    }

    fn next_frame(&self, out: &mut Out) -> Option<Frame> {
        let (awaited, now) = (out.awaits_peer(), (self.clock)());
        let has_commits = self.path.get().is_some_and(|it| it.commits().exist(now));
        out.outbox.set_yielding(has_commits);
        let frame = out.outbox.pop(now)?;
        if !awaited && out.awaits_peer() {
            self.begin_waiting(out);
        }
        Some(frame)
    }

    /// Sends a request. `answer` is called once, with a refusal if the connection closes first, and must not block. It
    /// is called before any later message is handled, so that a recall cannot overtake its grant.
    pub fn ask(&self, body: Call, payload: Vec<Bytes>, answer: Answerer) {
        if let Some(id) = self.register(answer)
            && let Err(refused) = self.send(&Message::Call { id, body }, payload)
        {
            self.fail(id, refused);
        }
    }

    /// Allocates a call ID for `answer`, or refuses the call if the connection has ended.
    fn register(&self, answer: Answerer) -> Option<u64> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        if let Some(calls) = self.calls.lock().as_mut() {
            calls.insert(id, answer);
            return Some(id);
        }
        answer(Reply::Refused(Refused::Stopping), Bytes::new());
        None
    }

    /// Refuses a call that could not be sent.
    fn fail(&self, id: u64, refused: Refused) {
        let answer = self
            .calls
            .lock()
            .as_mut()
            .and_then(|calls| calls.remove(&id));
        if let Some(answer) = answer {
            answer(Reply::Refused(refused), Bytes::new());
        }
    }

    /// Sends a request and waits for the response. Dropping the future ends the wait.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub async fn call(&self, body: Call, payload: Vec<Bytes>) -> Result<(Reply, Bytes), Refused> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answer) = oneshot::channel();
        // The caller may have stopped waiting.
        let respond = move |reply, payload| drop(sender.send((reply, payload)));
        self.calls
            .lock()
            .as_mut()
            .ok_or(Refused::Stopping)?
            .insert(id, Box::new(respond));
        let _pending = PendingCall { conn: self, id };
        self.send(&Message::Call { id, body }, payload)?;
        match answer.await {
            Ok((Reply::Refused(Refused::Stopping), _)) | Err(_) => Err(Refused::Stopping),
            Ok(answer) => Ok(answer),
        }
    }

    /// Sends the response to a request.
    pub fn reply(&self, id: u64, body: Reply, payload: Bytes) {
        let (body, payload) = large_map::pack(body, payload);
        let payload = if payload.is_empty() {
            vec![]
        } else {
            vec![payload]
        };
        if let Err(refused) = self.send(&Message::Reply { id, body }, payload) {
            // The caller does not resend on a live connection unless it is refused.
            let body = Reply::Refused(refused);
            let _ = self.send(&Message::Reply { id, body }, vec![]);
            tracing::info!(%refused, "cannot send a response");
        }
    }

    /// Opens a stream of appends. Returns its ID and the receiver of their results.
    pub fn open_stream(&self) -> Result<(u64, mpsc::UnboundedReceiver<Appended>), Refused> {
        let stream = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, results) = mpsc::unbounded();
        self.streams
            .lock()
            .as_mut()
            .ok_or(Refused::Stopping)?
            .insert(stream, sender);
        Ok((stream, results))
    }

    /// Closes a stream of appends.
    pub fn close_stream(&self, stream: u64) {
        if let Some(streams) = self.streams.lock().as_mut() {
            streams.remove(&stream);
        }
        if let Some(out) = self.out.lock().as_mut() {
            out.outbox.cancel(Channel::Stream(stream));
        }
        // A closed connection has no streams.
        let _ = self.send(&Message::AppendEnd { stream }, vec![]);
    }

    /// Closes the connection, and fails all pending requests and streams.
    pub fn close(&self) {
        if let Some(out) = self.out.lock().take().filter(|out| !out.is_lent) {
            *self.unsent.lock() = Some(out.outbox);
        }
        self.writer.notify();
        self.watchdog.notify();
        let unanswered = self.calls.lock().take();
        drop(self.streams.lock().take());
        self.tunnels.close_all();
        self.closing.notify();
        for (_, answer) in unanswered.into_iter().flatten() {
            answer(Reply::Refused(Refused::Stopping), Bytes::new());
        }
    }

    /// The frames to write next; `None` when the sending task has no work.
    fn next_batch(&self) -> Option<Vec<Frame>> {
        let mut out = self.out.lock();
        let out = out.as_mut()?;
        let frames = std::iter::from_fn(|| self.next_frame(out));
        let frames: Vec<_> = frames.take(FRAMES_AT_ONCE).collect();
        out.is_writing = std::mem::take(&mut out.has_rest) || !frames.is_empty();
        out.is_writing.then_some(frames)
    }

    async fn send_frames(self: Arc<Self>, sender: impl FrameSender, incoming: Arc<dyn Incoming>) {
        if let Err(error) = self.write_until_closed(sender).await {
            tracing::info!(%error, "connection failed");
        }
        self.end(&*incoming);
        *self.unsent.lock() = None;
    }

    async fn write_until_closed(&self, mut sender: impl FrameSender) -> Result<(), NetError> {
        while self.is_open() {
            self.writer.notified().await;
            while let Some(frames) = self.next_batch() {
                sender.send(frames).await?;
            }
        }
        let mut unsent = self.unsent.lock().take();
        let frames = std::iter::from_fn(|| unsent.as_mut()?.pop((self.clock)())).collect();
        sender.send(frames).await
    }

    async fn receive_frames(
        self: Arc<Self>,
        mut receiver: impl FrameReceiver,
        incoming: Arc<dyn Incoming>,
        _guard: ReleaseCalls,
    ) {
        let mut fragments = Reassembler::default();
        while self.is_open() {
            let received = {
                let closing = std::pin::pin!(self.closing.notified());
                match select(closing, std::pin::pin!(receiver.receive())).await {
                    Either::Left(_) => break,
                    Either::Right((received, _)) => received,
                }
            };
            let message = match received {
                Ok(frame) => self.decode(frame, &mut fragments),
                Err(error) => {
                    tracing::info!(%error, "connection closed");
                    break;
                }
            };
            match message {
                Ok(Some((message, payload))) => self.arrived(message, payload, &*incoming),
                Ok(None) => self.record_activity(false),
                Err(error) => {
                    tracing::warn!(%error, "invalid message from a peer; closing the connection");
                    break;
                }
            }
        }
        self.end(&*incoming);
    }

    /// Handles fragments, pings and acknowledgements; returns any other message once it is complete.
    fn decode(
        &self,
        frame: Frame,
        fragments: &mut Reassembler,
    ) -> Result<Option<(Message, Bytes)>, DecodeError> {
        let whole = match Message::of(frame)? {
            (Message::Ack { arrived }, _) => return self.acknowledged(arrived).map(|()| None),
            (Message::Ping, _) => None,
            (Message::Fragment(fragment), bytes) => {
                let is_response = fragments.is_response(&fragment, &bytes);
                (self.bulk_bytes).add_received((self.clock)(), bytes.len(), is_response);
                fragments.push(fragment, bytes)?
            }
            other => return Ok(Some(other)),
        };
        let arrived = (self.clock)().0;
        if self.send(&Message::Ack { arrived }, vec![]).is_err() {
            // Later acknowledgements would be matched to the wrong fragments.
            self.close();
        }
        match whole.map(Message::of).transpose()? {
            Some((Message::Fragment(_) | Message::Ping | Message::Ack { .. }, _)) => {
                Err(DecodeError::Invalid("fragmented message"))
            }
            whole => Ok(whole),
        }
    }

    fn acknowledged(&self, arrived: u64) -> Result<(), DecodeError> {
        if let Some(out) = self.out.lock().as_mut() {
            let now = (self.clock)();
            let bytes = out.outbox.acknowledged(now, Instant(arrived));
            let bytes = bytes.ok_or(DecodeError::Invalid("acknowledgement"))?;
            self.bulk_bytes.add_sent(now, bytes);
            out.unanswered_since = now;
            // The connection that carries a tunnel measures its bytes.
            if bytes > 0
                && self.relay.is_none()
                && let Some((path, is_congested)) = self.path.get().zip(out.outbox.is_congested())
            {
                path.acknowledged(now, bytes, is_congested);
                path.transmitted(now, bytes, out.outbox.transit());
            }
            if out.outbox.queued() > 0 {
                self.wake_writer(out);
            }
        }
        Ok(())
    }

    /// Records a sign of life.
    fn record_activity(&self, is_response: bool) {
        if let Some(out) = self.out.lock().as_mut() {
            out.silent_since = (self.clock)();
            if is_response {
                out.unanswered_since = out.silent_since;
            }
            out.has_calls &= self
                .calls
                .lock()
                .as_ref()
                .is_some_and(|calls| !calls.is_empty());
        }
    }

    fn end(self: &Arc<Self>, incoming: &dyn Incoming) {
        self.close();
        // The handler must release its state for the connection, whichever side closed it.
        if !self.is_close_reported.swap(true, Ordering::AcqRel) {
            incoming.closed(self);
        }
    }

    fn arrived(self: &Arc<Self>, message: Message, payload: Bytes, incoming: &dyn Incoming) {
        match message {
            Message::Reply { id, body } => {
                let waiting = self
                    .calls
                    .lock()
                    .as_mut()
                    .and_then(|calls| calls.remove(&id));
                self.record_activity(true);
                if let Some(answer) = waiting {
                    let (body, payload) = large_map::unpack(body, payload);
                    answer(body, payload);
                }
            }
            Message::Batch(_) => {
                tracing::warn!("received a reserved message; closing the connection");
                self.close();
            }
            Message::Appended { stream, result } => {
                self.record_activity(true);
                let streams = self.streams.lock();
                if let Some(results) = streams.as_ref().and_then(|all| all.get(&stream)) {
                    let _ = results.unbounded_send(result);
                }
            }
            other => {
                self.record_activity(false);
                self.note_commit(&other, payload.len());
                incoming.incoming(self, other, payload);
            }
        }
    }
}

/// Unregisters a pending request when dropped.
struct PendingCall<'a> {
    conn: &'a Conn,
    id: u64,
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if let Some(calls) = self.conn.calls.lock().as_mut() {
            calls.remove(&self.id);
        }
    }
}

/// Held by the receiving task. The callback of a pending request may own the connection, so this breaks the cycle if
/// the executor drops the task of an open connection.
struct ReleaseCalls(Arc<Conn>);

impl Drop for ReleaseCalls {
    fn drop(&mut self) {
        // Dropped without the lock: the destructor of a callback may close the connection.
        let calls = self.0.calls.lock().as_mut().map(std::mem::take);
        drop(calls);
    }
}

/// Receives the response to a request.
pub type Answerer = Box<dyn FnOnce(Reply, Bytes) + Send>;
