//! Raises inotify events for other mounts' changes, by repeating them on this mount (docs/design/caching.md#notifications).
//!
//! | module | responsibility |
//! |---|---|
//! | `follow` | reads the change logs, and queues their notices |
//! | `plan` | the steps for each notice |
//! | `replayer`, `replay` | the thread that makes the system calls of each step; those calls |
//! | `script` | what those calls may get as replies |
//! | `told`, `directories` | which names and which directories the kernel holds |

mod directories;
mod follow;
mod plan;
mod replay;
mod replayer;
pub(crate) mod script;
mod told;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use fuser::INodeNo;
use parking_lot::{Condvar, Mutex};
use polyfs_change_feed::notices::Kernel;
use polyfs_driver::ClientHandle;
use polyfs_driver::notify::{self, Following, Update};
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::feed::News;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::place::Ino;

use self::directories::HeldDirectories;
use self::follow::Relay;
use self::script::Script;
pub(crate) use self::told::ToldNames;
use crate::calls::requests::Requests;
use crate::notify::notifier::Notifier;
use crate::notify::refresh::OwnMount;
use crate::protocol::convert::Numbers;

/// How long a new mount waits until the volume's changes are logged.
const START_LIMIT: Duration = Duration::from_secs(3);
/// The mount's latest sessions, whose changes have raised events already.
const SESSIONS_MAX: usize = 16;
/// An idle mount closes the connections that it has not claimed for twice as long.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(30);
/// After so many, an hour, the mount repeats its queries. That renews the logs, which expire without a reader.
const UPKEEPS_PER_RENEWAL: u64 = 120;
/// The pause after a thread was refused.
const SPAWN_RETRY: Duration = Duration::from_secs(1);

/// The events of one mount. They have no thread while no other mount changes anything.
pub(crate) struct Events {
    client: ClientHandle,
    requests: Arc<Requests>,
    numbers: Numbers,
    pub(crate) script: Arc<Script>,
    pub(crate) told: ToldNames,
    pub(crate) directories: HeldDirectories,
    /// An earlier worker gave the kernel directories, and has not passed them on.
    lacks_directories: AtomicBool,
    kernel: OnceLock<(Notifier, OwnMount)>,
    sessions: Mutex<Vec<SessionId>>,
    state: Mutex<State>,
    updated: Condvar,
}

#[derive(Default)]
struct State {
    following: Option<Following>,
    news: BTreeSet<News>,
    /// An update has arrived that the thread has not seen.
    is_updated: bool,
    has_thread: bool,
    awaits_thread: bool,
    /// Here while there is no thread.
    relay: Option<Box<Relay>>,
    /// The mount log whose news the mount awaits.
    subscribed: Option<VolumeId>,
    /// Dropped once the changes are logged.
    started: Option<mpsc::Sender<()>>,
    /// The mount was in use before that.
    is_late: bool,
    /// The mount has ended, or cannot raise events.
    is_over: bool,
}

impl State {
    fn following(&self) -> Following {
        let following = self.following.filter(|_| !self.is_over);
        following.unwrap_or(Following::Off)
    }
}

impl Kernel for Events {
    fn holds(&self, ino: Ino) -> bool {
        self.is_cached(self.numbers.number(ino))
    }

    fn take_directories(&self) -> Vec<Ino> {
        let new = self.directories.take_new();
        new.map(|it| self.numbers.ino(it)).collect()
    }

    fn is_own(&self, session: SessionId) -> bool {
        self.sessions.lock().contains(&session)
    }
}

impl Events {
    pub(crate) fn new(
        client: ClientHandle,
        requests: Arc<Requests>,
        numbers: Numbers,
    ) -> Arc<Self> {
        Arc::new(Self {
            client,
            requests,
            numbers,
            script: Arc::default(),
            told: ToldNames::default(),
            directories: HeldDirectories::default(),
            lacks_directories: AtomicBool::new(false),
            kernel: OnceLock::new(),
            sessions: Mutex::default(),
            state: Mutex::default(),
            updated: Condvar::new(),
        })
    }

    pub(crate) fn connect(&self, notifier: Notifier, mount: OwnMount) {
        self.kernel.get_or_init(|| (notifier, mount));
    }

    /// Follows the mount's flag and the volume's option from now on. The mount must be connected and serving.
    pub(crate) fn start(self: &Arc<Self>) {
        let this = Arc::downgrade(self);
        let on_update = move |update| _ = this.upgrade().map(|it| it.on_update(update));
        notify::watch(&self.client, Box::new(on_update));
        self.keep_up(1);
    }

    /// As [`Self::start`] for a new mount. It waits briefly, so that no change is missed once the mount is in use.
    pub(crate) fn start_and_wait(self: &Arc<Self>) {
        let (sender, started) = mpsc::channel();
        self.state.lock().started = Some(sender);
        self.start();
        let _ = started.recv_timeout(START_LIMIT);
        let mut state = self.state.lock();
        state.is_late = state.started.take().is_some();
    }

    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        (state.is_over, state.is_updated) = (true, true);
        self.updated.notify_all();
    }

    /// The directories that the kernel holds, if all are known.
    pub(crate) fn export(&self) -> Option<Vec<u64>> {
        (!self.lacks_directories.load(Ordering::SeqCst)).then(|| self.directories.export())
    }

    /// Takes the previous worker's [`Self::export`].
    pub(crate) fn import(&self, directories: Option<&[u64]>) {
        (self.lacks_directories).store(directories.is_none(), Ordering::SeqCst);
        for number in directories.unwrap_or_default() {
            self.directories.add(INodeNo(*number));
        }
    }

    /// Whether the kernel has the inode. Before the mount is connected, it may.
    pub(crate) fn is_cached(&self, number: INodeNo) -> bool {
        self.kernel
            .get()
            .is_none_or(|(kernel, _)| kernel.has_inode(number))
    }

    /// A reply is about to give the kernel this inode under this name.
    pub(crate) fn tell(&self, number: INodeNo, attr: &Attr, dir: INodeNo, name: &[u8]) {
        self.told.tell(number, attr, dir, name);
        if attr.kind == FileKind::Directory {
            self.directories.add(number);
        }
    }

    /// FORGET.
    pub(crate) fn forget(&self, number: INodeNo, lookups: u64) {
        self.told.forget(number);
        (self.directories).forget(number, lookups, || self.is_cached(number));
    }

    /// The mount has, or had, this session.
    pub(crate) fn add_session(&self, session: SessionId) {
        let mut sessions = self.sessions.lock();
        if !sessions.contains(&session) {
            sessions.insert(0, session);
            sessions.truncate(SESSIONS_MAX);
        }
    }

    fn keep_up(self: &Arc<Self>, count: u64) {
        if count.is_multiple_of(UPKEEPS_PER_RENEWAL) {
            Arc::clone(self).on_update(Update::News(News::Unknown));
        }
        let subscribed = self.state.lock().subscribed;
        if let Some(log) = subscribed {
            notify::stay_subscribed(&self.client, log);
        }
        let this = Arc::downgrade(self);
        let again = move || _ = this.upgrade().map(|it| it.keep_up(count + 1));
        if !self.state.lock().is_over {
            self.client.after(UPKEEP_INTERVAL, Box::new(again));
        }
    }

    /// It runs under the client's lock.
    fn on_update(self: Arc<Self>, update: Update) {
        let mut state = self.state.lock();
        match update {
            Update::Following(following) => state.following = Some(following),
            Update::News(_) if state.following() != Following::AwaitsNews => return,
            Update::News(news) => _ = state.news.insert(news),
        }
        state.is_updated = true;
        self.updated.notify_all();
        self.ensure_thread(&mut state);
    }

    fn ensure_thread(self: &Arc<Self>, state: &mut State) {
        if state.has_thread || state.awaits_thread {
            return;
        }
        if state.is_over || state.following() == Following::Off && state.relay.is_none() {
            state.started = None;
            return state.news.clear();
        }
        let this = Arc::clone(self);
        state.has_thread = polyfs_threads::spawn("polyfs-events", move || this.run()).is_ok();
        state.awaits_thread = !state.has_thread;
        if state.awaits_thread {
            let this = Arc::clone(self);
            let retry = move || {
                let mut state = this.state.lock();
                state.awaits_thread = false;
                this.ensure_thread(&mut state);
            };
            self.client.after(SPAWN_RETRY, Box::new(retry));
        }
    }

    fn run(self: Arc<Self>) {
        let mut relay = self.state.lock().relay.take();
        loop {
            if let Err(error) = follow::run(&self, &mut relay) {
                tracing::warn!("no notifications of other mounts' changes: {error}");
                self.stop();
            }
            let mut state = self.state.lock();
            if !state.is_updated || state.is_over {
                (state.has_thread, state.started, state.relay) = (false, None, relay);
                return;
            }
        }
    }

    fn is_running(&self) -> bool {
        self.state.lock().following() != Following::Off
    }

    /// Takes the updates.
    fn updates(&self) -> (Following, BTreeSet<News>) {
        let mut state = self.state.lock();
        state.is_updated = false;
        (state.following(), std::mem::take(&mut state.news))
    }

    /// Waits for an update, and returns whether there is one.
    fn await_update(&self, limit: Duration) -> bool {
        let mut state = self.state.lock();
        (self.updated).wait_while_for(&mut state, |it| !it.is_updated, limit);
        state.is_updated
    }

    /// Lets [`Self::start_and_wait`] return. Returns whether it already has, so that changes may have been missed.
    fn announce_start(&self) -> bool {
        let mut state = self.state.lock();
        state.started = None;
        std::mem::take(&mut state.is_late)
    }
}
