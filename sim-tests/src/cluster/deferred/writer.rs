//! The programs on the volume for bursts, and their history.

use std::sync::Arc;

use futures::channel::mpsc::UnboundedSender;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_access::Access;
use polyfs_access::volume;
use polyfs_client::{ClientConfig, DeferredStats};
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_driver::{self as client, ClientHandle};
use polyfs_model::burst::Burst;
use polyfs_model::history::{ClientId, History};
use polyfs_model::marks::Marks;
use polyfs_net::Runtime as _;
use polyfs_net::find::Finder;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;
use polyfs_schema::volume::{Setting, VolumeOptions};

use crate::cluster::{POLL_INTERVAL, Shared, programs};
use crate::workload::ask;

const VOLUME: &str = "bursts";
/// Calls of a burst after its fault has begun.
const CALLS_AFTER: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Prepare,
    Write,
    Read,
    Done,
}

/// Shared between the programs and the test.
pub(super) struct Board {
    waypoints: Vec<String>,
    shared: Shared,
    /// Names the writer that the next fault should hit.
    exposed: UnboundedSender<usize>,
    pub(super) state: Mutex<State>,
}

pub(super) struct State {
    pub(super) stage: Stage,
    /// The setting that the volumes should have.
    pub(super) is_deferred: bool,
    pub(super) root: Ino,
    pub(super) history: History,
    pub(super) marks: Marks,
    /// EIO on mounts that were never partitioned.
    pub(super) errors: Vec<String>,
    calls_left: usize,
    stats: SortedMap<ClientId, DeferredStats>,
    /// The current mount of each writer.
    mounts: SortedMap<usize, ClientId>,
    partitioned: SortedSet<ClientId>,
    /// The master's term when a writer last crashed.
    crash_term: Option<u64>,
}

impl State {
    fn update(&mut self, id: ClientId, now: DeferredStats) {
        let before = self.stats.insert(id, now).unwrap_or_default();
        (before.answered..now.answered).for_each(|_| self.marks.note("change deferred"));
        if now.losses > before.losses {
            self.marks.note("loss of deferred changes reported");
            self.history.may_lose_tail(id, false);
        }
    }
}

impl Board {
    pub(super) fn new(
        waypoints: Vec<String>,
        shared: Shared,
        exposed: UnboundedSender<usize>,
    ) -> Self {
        let state = Mutex::new(State {
            stage: Stage::Prepare,
            is_deferred: true,
            root: Ino(0),
            history: History::default(),
            marks: Marks::of(super::MARKS),
            errors: Vec::new(),
            calls_left: 0,
            stats: SortedMap::new(),
            mounts: SortedMap::new(),
            partitioned: SortedSet::new(),
            crash_term: None,
        });
        Self {
            waypoints,
            shared,
            exposed,
            state,
        }
    }

    /// Lets the writers work. After `calls` calls, one of them is named for a fault.
    pub(super) fn begin_burst(&self, calls: usize) {
        self.state.lock().calls_left = calls + CALLS_AFTER;
    }

    pub(super) fn crashed(&self, writer: usize) {
        let mut state = self.state.lock();
        let id = state.mounts[&writer];
        if state.stats[&id].queued > 0 {
            state.marks.note("mount died with deferred changes");
        }
        state.crash_term = Some(self.master_term());
        state.history.died(id);
        state.history.may_lose_tail(id, true);
    }

    pub(super) fn partitioned(&self, writer: usize) {
        let mut state = self.state.lock();
        let id = state.mounts[&writer];
        state.partitioned.insert(id);
    }

    fn master_term(&self) -> u64 {
        let nodes = self.shared.nodes.lock();
        let groups = nodes
            .values()
            .filter_map(|node| node.group(GroupId::MASTER));
        let terms = groups.map(|it| it.replica().metrics().borrow_watched().current_term);
        terms.max().unwrap_or(0)
    }

    fn take_call(&self, writer: usize) -> bool {
        let mut state = self.state.lock();
        let left = state.calls_left;
        if left == CALLS_AFTER {
            self.exposed
                .unbounded_send(writer)
                .expect("the test waits for it");
        }
        state.calls_left = left.saturating_sub(1);
        left > 0
    }

    async fn connect(&self, runtime: &SimRuntime) -> Access<SimRuntime> {
        loop {
            let finder = Finder::waypoints(runtime.clone(), self.waypoints.clone());
            match Access::outside(runtime.clone(), finder).await {
                Ok(access) => return access,
                Err(_) => runtime.sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// A mount whose calls are recorded.
#[derive(Clone)]
struct Mount {
    id: ClientId,
    root: Ino,
    /// The client's own callbacks hold it weakly.
    client: Arc<ClientHandle>,
    board: Arc<Board>,
}

impl Mount {
    async fn open(runtime: &SimRuntime, board: &Arc<Board>) -> Self {
        let config = ClientConfig {
            volume: VOLUME.into(),
            ..programs::client_config()
        };
        let opened = client::open_through(board.connect(runtime).await, config).await;
        let (client, root) = opened.expect("the volume exists");
        let mut state = board.state.lock();
        let id = ClientId(state.stats.len().try_into().expect("there are few mounts"));
        state.root = root;
        state.update(id, DeferredStats::default());
        let mount = Self {
            id,
            root,
            client: Arc::new(client),
            board: Arc::clone(board),
        };
        let (board, client) = (Arc::clone(board), Arc::downgrade(&mount.client));
        let lost = move |ino| {
            let mut state = board.state.lock();
            if let Some(client) = client.upgrade() {
                state.update(id, client.deferred_stats());
            }
            state.history.lost(id, ino);
        };
        mount.client.on_lost(Box::new(lost.clone()));
        mount.client.on_late(Box::new(lost));
        mount
    }

    /// Makes the program's next call. Returns false if it has none.
    async fn step(&self, program: &mut Burst) -> bool {
        let Some(call) = program.next_call() else {
            return false;
        };
        let event = self
            .board
            .state
            .lock()
            .history
            .invoke(self.id, call.clone());
        let term = self.board.master_term();
        let outcome = ask(&self.client, call.clone()).await;
        program.learn(&call, &outcome);
        let mut state = self.board.state.lock();
        state.update(self.id, self.client.deferred_stats());
        match (&call, &outcome) {
            (_, Err(FsError::Io)) | (Call::Read { .. }, Err(FsError::Stale))
                if state.partitioned.contains(&self.id) => {}
            // A crashed mount holds its directories until its session ends, and each new master must give that session
            // a full term. Three of those exceed a call's timeout.
            (_, Err(FsError::Io))
                if state.crash_term.is_some_and(|it| term <= it + 1)
                    && self.board.master_term() >= term + 3 => {}
            (_, Err(FsError::Io)) => state.errors.push(format!(
                "EIO on {:?}: {:.120}",
                self.id,
                format!("{call:?}")
            )),
            _ => state.history.end(event, outcome),
        }
        true
    }
}

pub(super) async fn write(runtime: SimRuntime, board: Arc<Board>, writer: usize) {
    let mount = Mount::open(&runtime, &board).await;
    board.state.lock().mounts.insert(writer, mount.id);
    let mut program = Burst::new(mount.root, runtime.random());
    loop {
        let mut pause = POLL_INTERVAL;
        if board.take_call(writer) {
            mount.step(&mut program).await;
            pause /= 1000;
        }
        runtime.sleep(pause).await;
    }
}

/// Creates the volume, keeps the setting of both volumes as the test wants it, and reads the bursts back.
pub(super) async fn administer(runtime: SimRuntime, board: Arc<Board>) {
    let access = board.connect(&runtime).await;
    while volume::create(&access, VOLUME, &VolumeOptions::default())
        .await
        .is_err()
    {
        runtime.sleep(POLL_INTERVAL).await;
    }
    let mut current = false;
    while board.state.lock().stage != Stage::Read {
        let wanted = board.state.lock().is_deferred;
        for name in ["default", VOLUME]
            .into_iter()
            .filter(|_| wanted != current)
        {
            while set(&access, name, wanted).await.is_none() {
                runtime.sleep(POLL_INTERVAL).await;
            }
        }
        current = wanted;
        if board.state.lock().stage == Stage::Prepare {
            board.state.lock().stage = Stage::Write;
        }
        runtime.sleep(POLL_INTERVAL).await;
    }
    let mount = Mount::open(&runtime, &board).await;
    let mut program = Burst::reader(mount.root);
    while mount.step(&mut program).await {}
    board.state.lock().stage = Stage::Done;
    std::future::pending().await
}

async fn set(access: &Access<SimRuntime>, name: &str, is_deferred: bool) -> Option<()> {
    let found = volume::find(access, name).await.ok()?;
    let choices = [(Setting::DeferredMetadata, is_deferred)];
    volume::configure(access, &found, &choices)
        .await
        .ok()
        .map(drop)
}
