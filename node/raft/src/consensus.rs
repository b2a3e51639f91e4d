//! A replica's openraft instance, and its hibernation.
//!
//! A follower's instance is shut down while it hibernates, and recreated when it wakes: the log, state and vote are outside
//! it. A leader keeps its instance, because a new one would need an election, and only stops replicating. Either way
//! hibernation is invisible to the group. [`super::quiescence`] decides when to hibernate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::Shared;
use openraft::ConfigError;
use openraft::errors::RaftError;
use openraft::metrics::RaftMetrics;
use openraft::type_config::TypeConfigExt as _;
use openraft::type_config::alias::{WatchReceiverOf, WatchSenderOf};
use openraft_rt::watch::{WatchReceiver as _, WatchSender as _};
use parking_lot::Mutex;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_replication::sleepers::WakeJournal;
use polyfs_schema::ids::{GroupId, ReplicaId};

use super::config::config;
use super::log::GroupLog;
use super::network::Networks;
use super::raft_state::read_state;
use super::state::GroupState;
use super::types::TypeConfig;

/// The openraft instance of a replica.
pub type Raft<R> = openraft::Raft<TypeConfig<R>, GroupState<R>>;
/// A replica's Raft metrics.
pub type Metrics<R> = WatchReceiverOf<TypeConfig<R>, RaftMetrics<TypeConfig<R>>>;
/// Whether a leader hibernates.
pub(super) type IsHibernating<R> = WatchReceiverOf<TypeConfig<R>, bool>;
type Failure<R> = RaftError<TypeConfig<R>, ConfigError>;

/// The inputs for creating an instance.
pub(super) struct Parts<R: Runtime> {
    pub(super) group: GroupId,
    pub(super) id: ReplicaId,
    pub(super) journal: Arc<Mutex<WakeJournal>>,
    pub(super) log: GroupLog<R>,
    pub(super) state: GroupState<R>,
    pub(super) networks: Box<dyn Fn(IsHibernating<R>) -> Networks<R> + Send + Sync>,
}

impl<R: Runtime> Parts<R> {
    async fn start(
        &self,
        log: GroupLog<R>,
        is_hibernating: IsHibernating<R>,
    ) -> Result<Raft<R>, Failure<R>> {
        let (networks, state) = ((self.networks)(is_hibernating), self.state.clone());
        let raft = Box::pin(Raft::new(self.id.0, config(), networks, log, state)).await?;
        raft.runtime_config().elect(!self.id.is_witness());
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
    hibernated: Option<Hibernated<R>>,
    is_hibernating: WatchSenderOf<TypeConfig<R>, bool>,
}

struct Hibernated<R: Runtime> {
    /// The last metrics. Their receivers stay open until the sender is dropped.
    metrics: Metrics<R>,
    _sender: WatchSenderOf<TypeConfig<R>, RaftMetrics<TypeConfig<R>>>,
    standing: Standing,
    has_lost_leader: bool,
}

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
        let (is_hibernating, receiver) = TypeConfig::<R>::watch_channel(false);
        let mut raft = parts.start(parts.log.clone(), receiver.clone()).await;
        if raft.is_err() && parts.state.lacks_space() {
            // Space may be freed once the node runs. A leader will send the commit index again.
            let log = parts.log.clone().with_committed_unknown();
            raft = parts.start(log, receiver).await;
        }
        let (raft, hibernated) = (Arc::new(raft?), None);
        let (open, closed) = oneshot::channel();
        Ok(Self {
            parts,
            current: Mutex::new(Current {
                raft,
                hibernated,
                is_hibernating,
            }),
            turn: futures::lock::Mutex::new(()),
            beats: AtomicBool::new(true),
            open: Mutex::new(Some(open)),
            closed: closed.shared(),
        })
    }

    /// The current instance, which cannot hibernate while the result is held. That of a hibernated follower rejects every
    /// call. A leader leaves hibernation, since the caller may add to its log.
    pub(super) fn raft(&self) -> Arc<Raft<R>> {
        let mut current = self.current.lock();
        let leader = current.hibernated.take_if(|it| it.standing.is_leader);
        let raft = Arc::clone(&current.raft);
        if leader.is_some() {
            current.is_hibernating.send_if_different(false);
            drop(current);
            self.parts.journal.lock().record(self.parts.group);
            polyfs_log::debug!(name: LogEvent::LeaderResumed.name(), log = ?self.parts.log, "hibernated leader resumed");
        }
        raft
    }

    /// Starts or stops the timer for heartbeats, and that for elections.
    pub(super) fn set_timers(&self, ticks: bool, campaigns: bool) {
        let current = self.current.lock();
        current.raft.runtime_config().tick(ticks);
        let campaigns = campaigns && !self.parts.id.is_witness();
        current.raft.runtime_config().elect(campaigns);
    }

    /// Stops the timer for elections.
    pub(super) fn stop_campaigning(&self) {
        self.current.lock().raft.runtime_config().elect(false);
    }

    /// Makes a hibernated follower resume without a leader. A new instance would otherwise grant it a new lease, and so
    /// delay the election. The real lease expired before the hibernation began.
    pub(super) fn forget_leader(&self) {
        if let Some(hibernated) = &mut self.current.lock().hibernated {
            hibernated.has_lost_leader = true;
        }
    }

    pub(super) fn metrics(&self) -> Metrics<R> {
        let current = self.current.lock();
        match &current.hibernated {
            Some(hibernated) => hibernated.metrics.clone(),
            None => current.raft.metrics(),
        }
    }

    pub(super) fn standing(&self) -> Standing {
        let hibernated = self
            .current
            .lock()
            .hibernated
            .as_ref()
            .map(|it| it.standing);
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
        self.current.lock().raft.runtime_config().heartbeat(beats);
    }

    /// Hibernates if the instance is unused and its metrics satisfy `is_at_rest`. Returns whether it did.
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
            current.hibernated = Some(Hibernated {
                metrics,
                _sender: sender,
                standing,
                has_lost_leader: false,
            });
            if standing.is_leader {
                current.is_hibernating.send_if_different(true);
                return true;
            }
            Arc::clone(&current.raft)
        };
        self.shut_down(&raft).await;
        true
    }

    /// Ends a hibernation. If a follower's instance cannot be recreated, the replica stops, as when a running instance fails.
    pub(super) async fn resume(&self) {
        // That is all for a leader.
        drop(self.raft());
        if !self.is_shelved() {
            return;
        }
        let _turn = self.turn.lock().await;
        let has_lost_leader = match &self.current.lock().hibernated {
            Some(hibernated) => hibernated.has_lost_leader,
            None => return,
        };
        self.record_wakeup();
        let made = self.recreate(has_lost_leader).await;
        let mut current = self.current.lock();
        current.hibernated = None;
        match made {
            Ok(raft) => {
                let beats = self.beats.load(Ordering::Acquire);
                raft.runtime_config().heartbeat(beats);
                current.raft = Arc::new(raft);
                polyfs_log::debug!(name: LogEvent::FollowerResumed.name(), log = ?self.parts.log, "hibernated follower resumed");
            }
            Err(error) => {
                tracing::warn!(log = ?self.parts.log, %error, "cannot resume a hibernated replica")
            }
        }
    }

    /// Creates a follower's instance, and waits until its metrics are valid.
    async fn recreate(&self, has_lost_leader: bool) -> Result<Raft<R>, Failure<R>> {
        let log = match has_lost_leader {
            true => self.parts.log.clone().with_leader_unknown(),
            false => self.parts.log.clone(),
        };
        let is_hibernating = self.current.lock().is_hibernating.subscribe();
        let raft = self.parts.start(log, is_hibernating).await?;
        read_state(&raft, |_| ()).await?;
        Ok(raft)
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
        self.current.lock().is_hibernating.send_if_different(false);
        self.shut_down(&self.raft()).await;
    }

    async fn shut_down(&self, raft: &Raft<R>) {
        if let Err(error) = raft.try_shutdown().await {
            tracing::warn!(log = ?self.parts.log, %error, "replica panicked");
        }
    }
}
