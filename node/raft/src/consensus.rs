//! A replica's openraft instance, which is shut down while the replica hibernates and recreated when it wakes.
//!
//! An instance keeps up to 2 MB of queues even when idle. The log, state and vote are outside it, so hibernation is
//! invisible to the group and a leader continues its term. [`super::quiescence`] decides when to hibernate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::Shared;
use openraft::errors::Fatal;
use openraft::metrics::{RaftMetrics, RaftServerMetrics};
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::{WatchReceiverOf, WatchSenderOf};
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_replication::sleepers::WakeJournal;
use polyfs_schema::ids::{GroupId, ReplicaId};

use super::config::{config, config_to_resume};
use super::log::GroupLog;
use super::network::Networks;
use super::raft_state::read_state;
use super::state::GroupState;
use super::types::TypeConfig;

/// The openraft instance of a replica.
pub type Raft<R> = openraft::Raft<TypeConfig<R>, GroupState<R>>;
/// A replica's Raft metrics.
pub type Metrics<R> = WatchReceiverOf<TypeConfig<R>, RaftMetrics<TypeConfig<R>>>;
/// The metrics that rarely change.
pub type Roles<R> = WatchReceiverOf<TypeConfig<R>, RaftServerMetrics<TypeConfig<R>>>;
type Failure<R> = Fatal<TypeConfig<R>>;

/// The inputs for creating an instance.
pub(super) struct Parts<R: Runtime> {
    pub(super) group: GroupId,
    pub(super) id: ReplicaId,
    pub(super) journal: Arc<Mutex<WakeJournal>>,
    pub(super) log: GroupLog<R>,
    pub(super) state: GroupState<R>,
    pub(super) networks: Box<dyn Fn() -> Networks<R> + Send + Sync>,
}

impl<R: Runtime> Parts<R> {
    async fn start(&self, log: GroupLog<R>) -> Result<Raft<R>, Failure<R>> {
        let (networks, state) = ((self.networks)(), self.state.clone());
        Raft::new(self.id.0, config(), networks, log, state).await
    }

    /// Creates the instance after a hibernation, and waits until its metrics are valid.
    async fn recreate(&self, led: bool) -> Result<Raft<R>, Failure<R>> {
        let (networks, state) = ((self.networks)(), self.state.clone());
        let config = if led { config_to_resume() } else { config() };
        let raft = Raft::new(self.id.0, config, networks, self.log.clone(), state).await?;
        read_state(&raft, |_| ()).await?;
        Ok(raft)
    }
}

/// The current instance of a replica.
pub(super) struct Consensus<R: Runtime> {
    parts: Parts<R>,
    current: Mutex<Current<R>>,
    /// Held while an instance is created or shut down, so that two never run at once.
    turn: futures::lock::Mutex<()>,
    beats: AtomicBool,
    /// Dropped when it is closed.
    open: Mutex<Option<oneshot::Sender<()>>>,
    closed: Shared<oneshot::Receiver<()>>,
}

struct Current<R: Runtime> {
    raft: Arc<Raft<R>>,
    /// The last metrics, while `raft` is shut down for hibernation.
    hibernated: Option<LastMetrics<R>>,
}

type LastMetrics<R> = (
    WatchSenderOf<TypeConfig<R>, RaftMetrics<TypeConfig<R>>>,
    Metrics<R>,
    Standing,
);

/// The metrics that periodic tasks read of every replica. Those of a hibernated one need no watch channel.
#[derive(Clone, Copy)]
pub(super) struct Standing {
    pub(super) is_leader: bool,
    pub(super) term: u64,
}

impl Standing {
    fn of<R: Runtime>(metrics: &RaftMetrics<TypeConfig<R>>) -> Self {
        Self {
            is_leader: metrics.state.is_leader(),
            term: metrics.current_term,
        }
    }
}

impl<R: Runtime> Consensus<R> {
    /// The first instance of this process.
    pub(super) async fn open(parts: Parts<R>) -> Result<Self, Failure<R>> {
        let mut raft = parts.start(parts.log.clone()).await;
        if raft.is_err() && parts.state.lacks_space() {
            // Space may be freed once the node runs. A leader will send the commit index again.
            raft = parts
                .start(parts.log.clone().with_committed_unknown())
                .await;
        }
        let (raft, hibernated) = (Arc::new(raft?), None);
        let (open, closed) = oneshot::channel();
        Ok(Self {
            parts,
            current: Mutex::new(Current { raft, hibernated }),
            turn: futures::lock::Mutex::new(()),
            beats: AtomicBool::new(true),
            open: Mutex::new(Some(open)),
            closed: closed.shared(),
        })
    }

    /// The current instance, which cannot hibernate while the result is held. A hibernated one rejects every call.
    pub(super) fn raft(&self) -> Arc<Raft<R>> {
        Arc::clone(&self.current.lock().raft)
    }

    pub(super) fn metrics(&self) -> Metrics<R> {
        let current = self.current.lock();
        match &current.hibernated {
            Some((_, last, _)) => last.clone(),
            None => current.raft.metrics(),
        }
    }

    pub(super) fn standing(&self) -> Standing {
        let hibernated = self.current.lock().hibernated.as_ref().map(|last| last.2);
        hibernated.unwrap_or_else(|| Standing::of::<R>(&self.metrics().borrow_watched()))
    }

    pub(super) fn is_shelved(&self) -> bool {
        self.current.lock().hibernated.is_some()
    }

    pub(super) fn is_asleep(&self) -> bool {
        self.turn.try_lock().is_some_and(|_turn| self.is_shelved())
    }

    /// Withdraws what the node has reported of a hibernated replica.
    pub(super) fn record_wakeup(&self) {
        if self.is_shelved() {
            self.parts.journal.lock().record(self.parts.group);
        }
    }

    /// Whether a leader sends heartbeats, in this instance and the next.
    pub(super) fn beat(&self, beats: bool) {
        self.beats.store(beats, Ordering::Release);
        self.raft().runtime_config().heartbeat(beats);
    }

    /// Shuts the instance down if it is unused and its metrics satisfy `is_at_rest`. Returns whether it did.
    pub(super) async fn hibernate(
        &self,
        is_at_rest: impl FnOnce(&RaftMetrics<TypeConfig<R>>) -> bool,
    ) -> bool {
        let _turn = self.turn.lock().await;
        let raft = {
            let mut current = self.current.lock();
            let last = current.raft.metrics().borrow_watched().clone();
            let is_unused = Arc::strong_count(&current.raft) == 1;
            if !(is_unused && last.running_state.is_ok() && is_at_rest(&last)) {
                return false;
            }
            let standing = Standing::of::<R>(&last);
            let (sender, metrics) = TypeConfig::<R>::watch_channel(last);
            current.hibernated = Some((sender, metrics, standing));
            Arc::clone(&current.raft)
        };
        self.shut_down(&raft).await;
        true
    }

    /// Recreates a hibernated instance. If that fails, the replica stops, as when a running instance fails.
    pub(super) async fn resume(&self) {
        if !self.is_shelved() {
            return;
        }
        let _turn = self.turn.lock().await;
        if !self.is_shelved() {
            return;
        }
        self.record_wakeup();
        let led = self.metrics().borrow_watched().state.is_leader();
        let made = Box::pin(self.parts.recreate(led)).await;
        let mut current = self.current.lock();
        current.hibernated = None;
        match made {
            Ok(raft) => {
                let beats = self.beats.load(Ordering::Acquire);
                raft.runtime_config().heartbeat(beats);
                current.raft = Arc::new(raft);
                match led {
                    true => {
                        polyfs_log::debug!(name: LogEvent::LeaderResumed.name(), log = ?self.parts.log, "hibernated leader resumed")
                    }
                    false => {
                        polyfs_log::debug!(name: LogEvent::FollowerResumed.name(), log = ?self.parts.log, "hibernated follower resumed")
                    }
                }
            }
            Err(error) => {
                tracing::warn!(log = ?self.parts.log, %error, "cannot resume a hibernated replica")
            }
        }
    }

    /// Resolves just before the instance is closed. A call that still waits, for example on a full disk, should be
    /// dropped then, or openraft logs an error.
    pub(super) fn closing(&self) -> impl Future + Unpin + Send + use<R> {
        self.closed.clone()
    }

    /// Shuts the instance down permanently.
    pub(super) async fn close(&self) {
        *self.open.lock() = None;
        let _turn = self.turn.lock().await;
        self.record_wakeup();
        self.current.lock().hibernated = None;
        self.shut_down(&self.raft()).await;
    }

    async fn shut_down(&self, raft: &Raft<R>) {
        if let Err(error) = raft.shutdown().await {
            tracing::warn!(log = ?self.parts.log, %error, "replica panicked");
        }
    }
}
