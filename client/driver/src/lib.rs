//! Drives a mount's client state machine with calls, responses and timers.
//!
//! A call enters [`polyfs_client::Client`] on the caller's thread, and often completes there. The client's requests
//! leave through [`Access`], to the node of this process or over connections. No lock is held while a call is completed
//! or a request is sent.

#![warn(missing_docs)]

pub mod disk_cache;
mod error;
mod handle;
pub mod health;
mod journal;
mod link_samples;
mod losses;
pub mod meter;
mod mount_settings;
pub mod notify;
mod programs;
mod replica_links;
mod sealed_reads;
mod snapshot;
mod snapshot_dir;
mod stale;
mod stale_client;
mod statfs;
mod writer;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use openraft_rt::AsyncRuntime;
use openraft_rt::Select2;
use parking_lot::Mutex;
use polyfs_access::feed::FeedRouter;
use polyfs_access::{Access, LocalNode};
use polyfs_client::kernel_cache::{AttrReply, AttrRequest, FileVersion};
use polyfs_client::port::{CallId, Input, MessageId, Output, Signal};
use polyfs_client::{Client, ClientConfig, Notice};
pub use polyfs_client::{ImportError, SuspendError};
use polyfs_collections::SortedMap;
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
use polyfs_net::sessions::Route;
use polyfs_net::wire::{Message, Reply};
use polyfs_schema::attr::{Attr, Name};
use polyfs_schema::feed::{FeedQuery, FeedReply};
use polyfs_schema::ids::{GroupId, NodeId, SessionId, VolumeId};
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::Ino;
use polyfs_schema::request::Request;
use polyfs_schema::snapshot::SnapshotName;
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::vfs::{Call, Handle, Outcome};
use polyfs_schema::writer::WriterRefusal;

pub use self::error::OpenClientError;
use self::handle::{Calls, Origin};
pub use self::handle::{ClientHandle, Done, Suspended};
pub use self::journal::{CrashJournal, rescue_through};
use self::link_samples::link_samples;
pub use self::losses::LOSS_LOG_TARGET;
use self::losses::Losses;
use self::replica_links::ConnectedRegions;
use self::sealed_reads::SealedReads;
pub use self::snapshot::open_snapshot;
pub use self::snapshot_dir::SnapshotDir;
pub use self::stale::{StaleError, StaleVolume};
pub use self::stale_client::{import_stale, open_stale};
use self::statfs::Statfs;
use self::writer::WriterWatch;
pub use self::writer::{OnFenced, OnSession};

/// The interval between ticks while the client has no timer.
const IDLE: Duration = Duration::from_secs(1);
/// The client receives measurements of the connections at most this often.
const LINK_SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Opens a client that reaches the cluster through `node`, in this process.
///
/// # Errors
/// When there is no such volume, another mount holds it exclusively, or the node stops.
pub async fn open<R: Runtime>(
    node: impl LocalNode<R>,
    config: ClientConfig,
) -> Result<(ClientHandle, Ino), OpenClientError> {
    open_through(Access::inside(node), config).await
}

/// Opens a client that reaches the cluster through `access`. Completes once the master has opened its session.
///
/// # Errors
/// When there is no such volume, another mount holds it exclusively, or the process stops.
pub async fn open_through<R: Runtime>(
    access: Access<R>,
    config: ClientConfig,
) -> Result<(ClientHandle, Ino), OpenClientError> {
    let volume = config.volume.clone();
    let (mounted, wait) = oneshot::channel();
    let (seed, now) = (access.runtime().random(), access.runtime().now());
    let client = Client::new(config, seed, now);
    let handle = start(&access, client, Some(mounted));
    match wait.await {
        Ok(Ok(root)) => Ok((handle, root)),
        Ok(Err(_)) => Err(open_error(&handle, volume)),
        Err(oneshot::Canceled) => Err(OpenClientError::Stopped),
    }
}

/// As [`open_through`], for a mount whose client has crashed. `previous` is that client's latest session, and `root` its
/// volume's root. If the mount was fenced, the new client fails all calls.
///
/// # Errors
/// As [`open_through`].
pub async fn reopen_through<R: Runtime>(
    access: Access<R>,
    config: ClientConfig,
    previous: SessionId,
    root: Ino,
) -> Result<(ClientHandle, Ino), OpenClientError> {
    let volume = config.volume.clone();
    let (mounted, wait) = oneshot::channel();
    let (seed, now) = (access.runtime().random(), access.runtime().now());
    let client = Client::after_crash(config, previous, seed, now);
    let handle = start(&access, client, Some(mounted));
    match wait.await {
        Ok(Ok(root)) => Ok((handle, root)),
        Ok(Err(_)) if handle.is_fenced() => Ok((handle, root)),
        Ok(Err(_)) => Err(open_error(&handle, volume)),
        Err(oneshot::Canceled) => Err(OpenClientError::Stopped),
    }
}

/// Why the master refused a client's first session.
fn open_error(handle: &ClientHandle, volume: String) -> OpenClientError {
    match handle.0.inner().lock().client.writer_refusal().cloned() {
        Some(WriterRefusal::Held {
            host, is_ending, ..
        }) => OpenClientError::Held {
            volume,
            host,
            is_ending,
        },
        _ => OpenClientError::NoVolume(volume),
    }
}

/// As [`import_through`], through `node` in this process.
///
/// # Errors
/// If the record is unreadable or does not match `config`.
pub fn import<R: Runtime>(
    node: impl LocalNode<R>,
    config: ClientConfig,
    record: &[u8],
) -> Result<(ClientHandle, Ino), ImportError> {
    import_through(Access::inside(node), config, record)
}

/// Creates the successor of a suspended client. It sends nothing until [`ClientHandle::resume`].
///
/// # Errors
/// If the record is unreadable or does not match `config`.
pub fn import_through<R: Runtime>(
    access: Access<R>,
    config: ClientConfig,
    record: &[u8],
) -> Result<(ClientHandle, Ino), ImportError> {
    let (seed, now) = (access.runtime().random(), access.runtime().now());
    let (client, root) = Client::import(config, seed, now, record)?;
    Ok((start(&access, client, None), root))
}

fn start<R: Runtime>(
    access: &Access<R>,
    client: Client,
    mounted: Option<oneshot::Sender<Result<Ino, Name>>>,
) -> ClientHandle {
    start_on(access, None, client, mounted)
}

fn start_on<R: Runtime>(
    access: &Access<R>,
    stale: Option<Arc<StaleVolume<R>>>,
    mut client: Client,
    mounted: Option<oneshot::Sender<Result<Ino, Name>>>,
) -> ClientHandle {
    client.use_reliable_transport();
    client.minimise_idle_traffic();
    replica_links::connect_at_start(access);
    let inner = Inner {
        discards: client.write_losses(),
        client,
        waiting: SortedMap::new(),
        meter: meter::Meter::default(),
        reporter: health::Reporter::default(),
        next_call: 0,
        armed: None,
        mounted,
        suspended: None,
        journal: None,
        writer: WriterWatch::default(),
        notify: notify::NotifyWatch::default(),
        disk_cache: None,
        gone: Vec::new(),
        over: false,
        drop_attr: None,
    };
    let driver = Arc::new(Driver {
        access: access.clone(),
        stale,
        sealed: SealedReads::new(access),
        inner: Mutex::new(inner),
        feed: FeedRouter::new(access.clone()).into(),
        connected: Mutex::default(),
        invalidate: Mutex::new(None),
        lost: Mutex::new(None),
        losses: Losses::default(),
        statfs: Statfs::default(),
        wakeup: Notify::default(),
        session: AtomicU64::new(SessionId::CLUSTER.0),
        is_abandoned: AtomicBool::new(false),
    });
    let handle = ClientHandle(Arc::new(Arc::clone(&driver)), None);
    let handles = Arc::downgrade(&handle.0);
    access
        .runtime()
        .spawn(Arc::clone(&driver).run_timers(handles));
    driver.feed(Input::Tick);
    handle
}

struct Inner {
    client: Client,
    waiting: SortedMap<CallId, (Done, Option<meter::Started>)>,
    meter: meter::Meter,
    reporter: health::Reporter,
    /// [`Client::write_losses`] after the last input.
    discards: u64,
    next_call: u64,
    /// When the timer task wakes.
    armed: Option<Instant>,
    mounted: Option<oneshot::Sender<Result<Ino, Name>>>,
    gone: Vec<Box<dyn FnOnce() + Send>>,
    over: bool,
    suspended: Option<Suspended>,
    journal: Option<Arc<dyn CrashJournal>>,
    writer: WriterWatch,
    notify: notify::NotifyWatch,
    disk_cache: Option<disk_cache::Submit>,
    /// Invalidates attributes in the kernel. It is called in the order of the client's outputs.
    drop_attr: Option<InodeCallback>,
}

type InodeCallback = Arc<dyn Fn(Ino) + Send + Sync>;

struct Driver<R: Runtime> {
    access: Access<R>,
    /// In a stale mount, it takes all of the client's messages.
    stale: Option<Arc<StaleVolume<R>>>,
    sealed: Arc<SealedReads<R>>,
    inner: Mutex<Inner>,
    feed: futures::lock::Mutex<FeedRouter<R>>,
    connected: Mutex<ConnectedRegions>,
    invalidate: Mutex<Option<InodeCallback>>,
    lost: Mutex<Option<InodeCallback>>,
    losses: Losses,
    statfs: Statfs,
    wakeup: Notify,
    /// The mount's current session.
    session: AtomicU64,
    /// The node has stopped and the client has no user. Retries would keep both alive forever.
    is_abandoned: AtomicBool,
}

/// An action to perform after the client's lock is released.
enum Effect {
    Finish(Done, Outcome),
    Mounted(oneshot::Sender<Result<Ino, Name>>, Result<Ino, Name>),
    Gone(Vec<Box<dyn FnOnce() + Send>>),
    Report(Notice),
    Suspended(Suspended, Result<Vec<u8>, SuspendError>),
    Do(Output),
}

impl<R: Runtime> Driver<R> {
    /// Gives the client an input, and performs its outputs.
    fn drive(self: &Arc<Self>, give: impl FnOnce(&mut Inner) -> Input) {
        let now = self.access.runtime().now();
        let level = Calls::level(self);
        let effects = {
            let mut inner = self.inner.lock();
            inner.client.set_level(level);
            inner.notify.level = Some(level);
            let input = give(&mut inner);
            inner.step(now, input, &self.losses, &self.wakeup)
        };
        self.perform_all(effects);
    }

    fn perform_all(self: &Arc<Self>, mut effects: Vec<Effect>) {
        sends_first(&mut effects);
        for effect in effects {
            self.perform(effect);
        }
    }

    fn perform(self: &Arc<Self>, effect: Effect) {
        match effect {
            Effect::Finish(done, outcome) => done(outcome),
            Effect::Mounted(mounted, result) => drop(mounted.send(result)),
            Effect::Gone(gone) => {
                let session = SessionId(self.session.load(Ordering::Acquire));
                self.access.sessions().forget(session);
                self.report_last_loss(|| gone.into_iter().for_each(|gone| gone()));
            }
            Effect::Suspended(done, result) => done(result),
            Effect::Report(notice) => self.losses.report(&notice),
            Effect::Do(_) if self.is_abandoned.load(Ordering::Acquire) => {}
            Effect::Do(output) => self.perform_output(output),
        }
    }

    fn perform_output(self: &Arc<Self>, output: Output) {
        match output {
            Output::Send {
                message,
                node,
                request,
                payload,
            } => {
                self.send(message, node, request, payload);
            }
            Output::SendMaster { message, request } => self.send_master(message, request),
            Output::RenewLeases {
                message,
                node,
                frame,
            } => self.renew_leases(message, node, frame),
            Output::Invalidate { ino } => {
                let callback = self.invalidate.lock().clone();
                match callback {
                    Some(callback) => callback(ino),
                    None => self.feed(Input::Invalidated { ino }),
                }
            }
            Output::Lost { ino } => {
                let callback = self.lost.lock().clone();
                if let Some(callback) = callback {
                    callback(ino);
                }
            }
            Output::LocksLost { ino } => {
                tracing::warn!(
                    ?ino,
                    "session expired and its file locks were lost; open descriptors of the file return errors until they are closed"
                );
            }
            Output::Reply { .. }
            | Output::Mounted { .. }
            | Output::Refused { .. }
            | Output::Gone
            | Output::DropAttr { .. } => {
                unreachable!("drain handles these outputs")
            }
        }
    }

    /// Routes the nodes' messages for a session to this mount.
    fn listen_as(self: &Arc<Self>, session: SessionId) {
        let before = SessionId(self.session.swap(session.0, Ordering::AcqRel));
        if before == session {
            return;
        }
        self.access.sessions().forget(before);
        let mount = Arc::downgrade(self);
        let route = Route::Local(Arc::new(move |node, message| {
            let Some(mount) = mount.upgrade() else { return };
            mount.inner.lock().notify.on_message(&message);
            match message {
                Message::Recall { recall, .. } => mount.feed(Input::Recall { node, recall }),
                Message::Era { session, notice } => mount.feed(Input::Era { session, notice }),
                Message::AskOpen { inos, .. } => mount.feed(Input::AskOpen { inos }),
                Message::LeaderChanged { .. } => {
                    mount.update(&mut |inner, now| inner.client.on_leader_change(now, node));
                }
                _ => {}
            }
        }));
        self.access.sessions().heard(session, &route);
    }

    fn send(self: &Arc<Self>, message: MessageId, node: NodeId, request: Request, payload: Bytes) {
        if let Some(stale) = self.stale.clone() {
            let mount = Arc::clone(self);
            return self.access.runtime().spawn(async move {
                let (answer, payload) = stale.respond(&request).await;
                mount.answered(message, Reply::Answer(answer), payload);
            });
        }
        // Leader probes belong to no session.
        if request.header.session != SessionId::CLUSTER {
            self.listen_as(request.header.session);
        }
        let mount = Arc::clone(self);
        let answer = move |reply, payload| mount.answered(message, reply, payload);
        let timeout = || self.inner.lock().client.timeout();
        let group = request.header.group;
        self.sealed
            .request(node, request, payload, timeout, Box::new(answer));
        self.connect_replicas(group);
    }

    fn connect_replicas(&self, group: GroupId) {
        let now = self.access.runtime().now().mono;
        if !self.connected.lock().note_use(now, group) {
            return;
        }
        let nodes = self.inner.lock().client.replica_nodes(group);
        for node in nodes {
            self.access.keep_connected(node);
        }
    }

    fn answered(self: &Arc<Self>, message: MessageId, reply: Reply, payload: Bytes) {
        match reply {
            Reply::Answer(answer) => self.feed(Input::Answer {
                message,
                answer,
                payload,
            }),
            _ => self.feed(Input::Undelivered { message }),
        }
    }

    fn send_master(self: &Arc<Self>, message: MessageId, request: MasterRequest) {
        if let MasterRequest::Renew { session, .. } = request {
            self.listen_as(session);
        }
        let mount = Arc::clone(self);
        self.access.runtime().spawn(async move {
            if let Some(stale) = &mount.stale {
                let reply = stale.master(&request);
                return mount.feed(Input::MasterAnswer { message, reply });
            }
            let request = mount.statfs.outgoing(request);
            let request = mount_settings::outgoing(request);
            let Some(reply) = mount.access.ask_master(request).await else {
                return mount.feed(Input::MasterSilent { message });
            };
            let next = mount_settings::follow_up(&reply);
            let (reply, settings) = mount_settings::incoming(mount.statfs.incoming(reply));
            mount.drive(|inner| {
                settings.inspect(|_| mount_settings::apply(inner, settings));
                Input::MasterAnswer { message, reply }
            });
            if let Some(next) = next {
                let reply = mount.access.ask_master(next).await;
                mount.drive(|inner| {
                    mount_settings::apply(inner, mount_settings::received(reply));
                    Input::Tick
                });
            }
        });
    }

    fn renew_leases(self: &Arc<Self>, message: MessageId, node: NodeId, frame: LeaseFrame) {
        if let Some(stale) = &self.stale {
            let by = stale.renew();
            return self.feed(Input::LeasesRenewed { message, node, by });
        }
        self.listen_as(frame.session);
        for group in &frame.regions {
            self.connect_replicas(*group);
        }
        let mount = Arc::clone(self);
        let confirmed = move |reply, _: Bytes| match reply {
            Reply::LeasesRenewed(by) => mount.feed(Input::LeasesRenewed { message, node, by }),
            // The node's leaders may be gone, so the client tries the other nodes at once.
            _ => mount.feed(Input::Undelivered { message }),
        };
        self.access.renew_leases(node, frame, Box::new(confirmed));
    }

    fn sample_links(&self) {
        let local = self.access.links().local_nodes();
        self.inner.lock().client.set_local_nodes(local);
        let now = self.access.runtime().now();
        for (sample, received) in link_samples(&self.access) {
            let client = &mut self.inner.lock().client;
            client.observe_link(now, sample);
            client.observe_download(now, sample.node, received);
        }
    }

    /// Ticks the client when its timers are due.
    async fn run_timers(self: Arc<Self>, handles: Weak<dyn Calls>) {
        let mut sample_at = Instant::default();
        loop {
            let now = self.access.runtime().now().mono;
            if now >= sample_at && !self.inner.lock().client.is_dormant() {
                sample_at = now + LINK_SAMPLE_INTERVAL;
                self.sample_links();
            }
            self.report_health(now);
            let (pause, is_dormant) = {
                let mut inner = self.inner.lock();
                if inner.over {
                    return;
                }
                let is_unused = handles.strong_count() == 0
                    && inner.waiting.is_empty()
                    && inner.gone.is_empty();
                if is_unused && self.access.is_stopped() {
                    return self.is_abandoned.store(true, Ordering::Release);
                }
                inner.armed = inner.client.poll_timeout().map(|(at, _)| at);
                let pause = inner.armed.map_or(IDLE, |at| at.since(now));
                let is_dormant = inner.client.is_dormant() && !inner.reporter.is_active(now);
                (pause, is_dormant && !pause.is_zero())
            };
            let (runtime, woken) = (self.access.runtime(), self.wakeup.notified());
            let slept = match is_dormant {
                true => R::Async::select2(woken, runtime.rest(pause)).await,
                false => R::Async::select2(woken, runtime.sleep(pause.min(IDLE))).await,
            };
            if let Select2::Second(()) = slept {
                self.feed(Input::Tick);
            }
        }
    }
}

/// Requests go first, since nodes have more work to do than callers. A request that returns a lease keeps its
/// position, after the reads made under the lease and the lease frame that names it.
fn sends_first(effects: &mut [Effect]) {
    effects.sort_by_key(|effect| {
            !matches!(effect, Effect::Do(Output::Send { request, .. }) if !request.body.gives_back())
        });
}

impl Inner {
    /// Gives the client an input, and collects its effects. Wakes the timer task if a timer has moved closer.
    fn step(&mut self, now: Now, input: Input, losses: &Losses, wakeup: &Notify) -> Vec<Effect> {
        self.client.handle_input(now, input);
        let mut effects = self.drain();
        // Notices go first: the process may exit as soon as it learns that the unmount is over.
        let notices = Vec::from_iter(std::iter::from_fn(|| self.client.poll_notice()));
        for notice in &notices {
            losses.record(notice, &mut self.reporter);
        }
        // A crashed predecessor's writes, and refused pages of a mapping, have no notice.
        let discards = std::mem::replace(&mut self.discards, self.client.write_losses());
        if discards < self.discards && notices.is_empty() {
            losses.add(&mut self.reporter);
        }
        effects.splice(..0, notices.into_iter().map(Effect::Report));
        let next_timeout = self.client.poll_timeout().map(|(at, _)| at);
        let is_closer = next_timeout.is_some_and(|at| self.armed.is_none_or(|armed| at < armed));
        // A cancelled timer must not wake an idle process.
        if is_closer || (self.client.is_dormant() && next_timeout != self.armed) {
            self.armed = next_timeout;
            wakeup.notify();
        }
        effects
    }

    /// Collects the client's outputs.
    fn drain(&mut self) -> Vec<Effect> {
        if let Some(journal) = &self.journal {
            journal::record(&mut self.client, &**journal);
        }
        self.writer.poll(&self.client);
        self.notify.poll(&self.client);
        let mut effects = Vec::new();
        while let Some(output) = self.client.poll_output() {
            match output {
                Output::Reply { id, outcome } => {
                    let (done, started) = self.waiting.remove(&id).expect("a call has one outcome");
                    self.meter.end(started, &outcome);
                    effects.push(Effect::Finish(done, outcome));
                }
                Output::Mounted { root } => {
                    effects.extend(
                        self.mounted
                            .take()
                            .map(|callback| Effect::Mounted(callback, Ok(root))),
                    );
                }
                Output::Refused { volume } if self.mounted.is_none() => {
                    let volume = String::from_utf8_lossy(&volume);
                    if writer::is_fenced(&self.client) {
                        tracing::error!(%volume, "this mount is fenced: while it was disconnected, it lost its exclusive volume or an operator released it; all calls fail until it is mounted again");
                    } else {
                        tracing::warn!(%volume, "the volume was removed or the token was revoked; all calls fail until it is mounted again");
                    }
                }
                Output::Refused { volume } => {
                    effects.extend(
                        self.mounted
                            .take()
                            .map(|callback| Effect::Mounted(callback, Err(volume))),
                    );
                }
                Output::DropAttr { ino } => {
                    if let Some(callback) = &self.drop_attr {
                        callback(ino);
                    }
                }
                Output::Gone => {
                    self.over = true;
                    self.meter.wake_reporter();
                    effects.push(Effect::Gone(std::mem::take(&mut self.gone)));
                }
                output => effects.push(Effect::Do(output)),
            }
        }
        if let Some(submit) = &self.disk_cache {
            while let Some(request) = self.client.poll_cache_request() {
                submit(request);
            }
        }
        if let Some(result) = self.client.poll_suspended()
            && let Some(done) = self.suspended.take()
        {
            effects.push(Effect::Suspended(done, result));
        }
        effects
    }
}

impl<R: Runtime> Calls for Arc<Driver<R>> {
    fn call(&self, origin: Origin, call: Call, id: &OnceLock<CallId>, done: Done) -> CallId {
        let mut name = CallId(0);
        self.drive(|inner| {
            inner.next_call += 1;
            name = CallId(inner.next_call);
            id.get_or_init(|| name);
            inner.waiting.insert(name, (done, inner.meter.begin(&call)));
            programs::describe(&mut inner.client, name, origin);
            Input::Call { id: name, call }
        });
        name
    }

    fn feed(&self, input: Input) {
        self.drive(|_| input);
    }

    fn update(&self, change: &mut dyn FnMut(&mut Inner, Now)) {
        let now = self.access.runtime().now();
        self.drive(|inner| {
            change(inner, now);
            Input::Tick
        });
    }

    fn inner(&self) -> &Mutex<Inner> {
        &self.inner
    }

    fn statfs(&self) -> &Statfs {
        &self.statfs
    }

    fn losses(&self) -> &Losses {
        &self.losses
    }

    fn interrupt(&self, call: CallId, signal: Signal) {
        let now = self.access.runtime().now();
        self.drive(|inner| {
            inner.client.interrupt(now, call, signal);
            Input::Tick
        });
    }

    fn now(&self) -> Now {
        self.access.runtime().now()
    }

    fn level(&self) -> Level {
        self.access.links().gate().level().unwrap_or(Level::BASE)
    }

    fn keeps_pages(&self, handle: Handle) -> bool {
        let now = self.access.runtime().now();
        self.inner.lock().client.keeps_pages(now, handle)
    }

    fn attr_reply(&self, request: AttrRequest, attr: &Attr) -> AttrReply {
        let now = self.access.runtime().now();
        let mut inner = self.inner.lock();
        let reply = inner.client.attr_reply(now, request, attr);
        if let (AttrReply::Unstored, Some(drop_attr)) = (reply, &inner.drop_attr) {
            drop_attr(attr.ino);
        }
        reply
    }

    fn holds_mtime(&self, ino: Ino) -> bool {
        self.inner.lock().client.holds_mtime(ino)
    }

    fn file_version(&self, ino: Ino) -> Option<FileVersion> {
        let now = self.access.runtime().now();
        self.inner.lock().client.file_version(now, ino)
    }

    fn cached_size(&self, ino: Ino) -> Option<u64> {
        self.inner.lock().client.cached_size(ino)
    }

    fn write_losses(&self) -> u64 {
        self.inner.lock().client.write_losses()
    }

    fn set_sync_on_close(&self, enabled: bool) {
        self.inner.lock().client.set_sync_on_close(enabled);
    }

    fn keep_attr(&self, attr: &Attr) -> Duration {
        let now = self.access.runtime().now();
        let mut inner = self.inner.lock();
        if inner.drop_attr.is_none() {
            return Duration::ZERO;
        }
        inner.client.keep_attr(now, attr)
    }

    fn on_drop_attr(&self, callback: Box<dyn Fn(Ino) + Send + Sync>) {
        self.inner.lock().drop_attr = Some(Arc::from(callback));
    }

    fn on_lost(&self, callback: Box<dyn Fn(Ino) + Send + Sync>) {
        *self.lost.lock() = Some(Arc::from(callback));
    }

    fn on_invalidate(&self, callback: Box<dyn Fn(Ino) + Send + Sync>) {
        *self.invalidate.lock() = Some(Arc::from(callback));
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.access.runtime().spawn(task);
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.access.runtime().sleep(span))
    }

    fn ask_master(&self, request: MasterRequest) -> BoxFuture<'_, Option<MasterReply>> {
        Box::pin(self.access.ask_master(request))
    }

    fn ask_feed(
        &self,
        session: SessionId,
        queries: Vec<FeedQuery>,
    ) -> BoxFuture<'_, Vec<Option<FeedReply>>> {
        Box::pin(async move { self.feed.lock().await.exchange(session, &queries).await })
    }

    fn stay_subscribed(&self, session: SessionId, log: VolumeId) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.feed.lock().await.stay_subscribed(session, log) })
    }

    fn start_reader(&self, snapshot: &SnapshotName) -> ClientHandle {
        let (seed, now) = (self.access.runtime().random(), self.access.runtime().now());
        let reader = self
            .inner
            .lock()
            .client
            .snapshot_reader(snapshot, seed, now);
        start(&self.access, reader, None)
    }

    fn unmount(&self, done: Box<dyn FnOnce() + Send>) {
        self.losses.begin_unmount();
        let mut done = Some(done);
        let over = {
            let mut inner = self.inner.lock();
            if !inner.over {
                inner.gone.extend(done.take());
            }
            inner.over
        };
        match done {
            Some(done) if over => done(),
            _ => self.drive(|_| Input::Unmount),
        }
    }
}
