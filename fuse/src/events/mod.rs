//! Raises inotify events for other mounts' changes, by repeating them on this mount (docs/design/notifications.md).
//!
//! | module | responsibility |
//! |---|---|
//! | `follow` | the thread that reads the change logs and plans steps |
//! | `replay` | the thread that makes the system calls of each step |
//! | `script` | what those calls may get as replies |
//! | `told` | which names the kernel holds |

mod follow;
mod replay;
pub(crate) mod script;
mod told;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use fuser::INodeNo;
use parking_lot::Mutex;
use polyfs_driver::{ClientHandle, notify};
use polyfs_schema::ids::SessionId;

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

/// The events of one mount. Nothing runs until they are turned on.
pub(crate) struct Events {
    client: ClientHandle,
    requests: Arc<Requests>,
    numbers: Numbers,
    pub(crate) script: Arc<Script>,
    pub(crate) told: ToldNames,
    kernel: OnceLock<(Notifier, OwnMount)>,
    sessions: Mutex<Vec<SessionId>>,
    state: Mutex<State>,
    is_unmounted: AtomicBool,
}

#[derive(Default)]
struct State {
    is_wanted: bool,
    has_thread: bool,
    /// Dropped once the changes are logged.
    started: Option<mpsc::Sender<()>>,
    /// The mount was in use before that.
    is_late: bool,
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
            kernel: OnceLock::new(),
            sessions: Mutex::default(),
            state: Mutex::default(),
            is_unmounted: AtomicBool::new(false),
        })
    }

    pub(crate) fn connect(&self, notifier: Notifier, mount: OwnMount) {
        self.kernel.get_or_init(|| (notifier, mount));
    }

    /// Follows the mount's flag and the volume's option from now on. The mount must be connected and serving.
    fn start(self: &Arc<Self>) {
        let this = Arc::downgrade(self);
        notify::watch(
            &self.client,
            Box::new(move |is_wanted| {
                if let Some(this) = this.upgrade() {
                    this.set_wanted(is_wanted);
                }
            }),
        );
    }

    /// As [`Self::start`] for a later worker. Without the earlier one's positions, it has missed changes.
    pub(crate) fn resume(self: &Arc<Self>) {
        let files = self.requests.open_files();
        let is_unknown = files.with_journal(|it| it.positions().is_empty());
        self.start();
        let mut state = self.state.lock();
        state.is_late = state.has_thread && is_unknown;
    }

    /// As [`Self::start`] for a new mount. It waits briefly, so that no change is missed once the mount is in use.
    pub(crate) fn start_and_wait(self: &Arc<Self>) {
        let (sender, started) = mpsc::channel();
        self.state.lock().started = Some(sender);
        self.start();
        if self.state.lock().has_thread {
            let is_late = started.recv_timeout(START_LIMIT) == Err(mpsc::RecvTimeoutError::Timeout);
            self.state.lock().is_late = is_late;
        }
    }

    pub(crate) fn stop(&self) {
        self.is_unmounted.store(true, Ordering::SeqCst);
    }

    /// Whether the kernel has the inode. Before the mount is connected, it may.
    pub(crate) fn is_cached(&self, number: INodeNo) -> bool {
        self.kernel
            .get()
            .is_none_or(|(kernel, _)| kernel.has_inode(number))
    }

    /// The mount has, or had, this session.
    pub(crate) fn add_session(&self, session: SessionId) {
        let mut sessions = self.sessions.lock();
        if !sessions.contains(&session) {
            sessions.insert(0, session);
            sessions.truncate(SESSIONS_MAX);
        }
    }

    /// It runs under the client's lock.
    fn set_wanted(self: Arc<Self>, is_wanted: bool) {
        let mut state = self.state.lock();
        state.is_wanted = is_wanted;
        if is_wanted && !state.has_thread {
            let this = Arc::clone(&self);
            let thread = polyfs_threads::spawn("polyfs-events", move || this.run());
            state.has_thread = thread.is_ok();
            if let Err(error) = thread {
                tracing::warn!(%error, "no notifications of other mounts' changes");
            }
        }
    }

    fn run(self: Arc<Self>) {
        loop {
            let result = follow::run(&self);
            self.told.set_enabled(false);
            let mut state = self.state.lock();
            if let Err(error) = &result {
                tracing::warn!("no notifications of other mounts' changes: {error}");
            }
            // The option may have been turned off and on again.
            if result.is_err() || !state.is_wanted || self.is_unmounted.load(Ordering::SeqCst) {
                (state.has_thread, state.started) = (false, None);
                return;
            }
        }
    }

    fn is_running(&self) -> bool {
        self.state.lock().is_wanted && !self.is_unmounted.load(Ordering::SeqCst)
    }

    /// Lets [`Self::start_and_wait`] return. Returns whether it already has, so that changes may have been missed.
    fn announce_start(&self) -> bool {
        let mut state = self.state.lock();
        state.started = None;
        std::mem::take(&mut state.is_late)
    }
}
