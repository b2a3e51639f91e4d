//! A replica's openraft, which is shut down while its group stays quiet, and made anew when it wakes.
//!
//! Owns which instance is the present one, and what is told of the replica meanwhile. An instance keeps up to 2 MB of queues
//! however little it has to do. Log, state and vote are not openraft's and stay as they are, so for the group nothing has happened:
//! a leader goes on in its term. When that may be done is [`super::quiet`]'s to say.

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
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::planted;

use super::config::{config, config_to_go_on};
use super::log::GroupLog;
use super::network::Networks;
use super::state::GroupState;
use super::types::TypeConfig;

/// openraft, as a group uses it.
pub type Raft<R> = openraft::Raft<TypeConfig<R>, GroupState<R>>;
/// What consensus tells of a replica.
pub type Metrics<R> = WatchReceiverOf<TypeConfig<R>, RaftMetrics<TypeConfig<R>>>;
/// The part of it that changes seldom.
pub type Roles<R> = WatchReceiverOf<TypeConfig<R>, RaftServerMetrics<TypeConfig<R>>>;
type Failure<R> = Fatal<TypeConfig<R>>;

/// What an instance is made of.
pub(super) struct Parts<R: Runtime> {
    pub(super) id: ReplicaId,
    pub(super) log: GroupLog<R>,
    pub(super) state: GroupState<R>,
    pub(super) networks: Box<dyn Fn() -> Networks<R> + Send + Sync>,
}

impl<R: Runtime> Parts<R> {
    async fn start(&self, log: GroupLog<R>) -> Result<Raft<R>, Failure<R>> {
        let (networks, state) = ((self.networks)(), self.state.clone());
        Raft::new(self.id.0, config(), networks, log, state).await
    }

    /// The instance after one that was shelved, once it tells the truth of itself.
    async fn go_on(&self, led: bool) -> Result<Raft<R>, Failure<R>> {
        let (networks, state) = ((self.networks)(), self.state.clone());
        let config = if led { config_to_go_on() } else { config() };
        let raft = Raft::new(self.id.0, config, networks, self.log.clone(), state).await?;
        raft.with_raft_state(|_| ()).await?;
        Ok(raft)
    }
}

/// See the module.
pub(super) struct Consensus<R: Runtime> {
    parts: Parts<R>,
    present: Mutex<Present<R>>,
    /// Held while an instance is made or shut down: two never run.
    turn: futures::lock::Mutex<()>,
    beats: AtomicBool,
    /// Dropped when it is closed.
    open: Mutex<Option<oneshot::Sender<()>>>,
    closed: Shared<oneshot::Receiver<()>>,
}

struct Present<R: Runtime> {
    raft: Arc<Raft<R>>,
    /// While `raft` is shut down for a time: what it told last.
    shelved: Option<Told<R>>,
}

type Told<R> = (
    WatchSenderOf<TypeConfig<R>, RaftMetrics<TypeConfig<R>>>,
    Metrics<R>,
);

impl<R: Runtime> Consensus<R> {
    /// The first instance of this process.
    pub(super) async fn open(parts: Parts<R>) -> Result<Self, Failure<R>> {
        let mut raft = parts.start(parts.log.clone()).await;
        if raft.is_err() && parts.state.lacks_room() {
            // Others may make room, once this node runs; what is committed it hears again from a leader.
            raft = parts
                .start(parts.log.clone().with_committed_unknown())
                .await;
        }
        let (raft, shelved) = (Arc::new(raft?), None);
        let (open, closed) = oneshot::channel();
        Ok(Self {
            parts,
            present: Mutex::new(Present { raft, shelved }),
            turn: futures::lock::Mutex::new(()),
            beats: AtomicBool::new(true),
            open: Mutex::new(Some(open)),
            closed: closed.shared(),
        })
    }

    /// The present instance, which is not shelved while this is held. One that is shelved refuses everything.
    pub(super) fn raft(&self) -> Arc<Raft<R>> {
        Arc::clone(&self.present.lock().raft)
    }

    pub(super) fn metrics(&self) -> Metrics<R> {
        let present = self.present.lock();
        match &present.shelved {
            Some((_, last)) => last.clone(),
            None => present.raft.metrics(),
        }
    }

    pub(super) fn is_shelved(&self) -> bool {
        self.present.lock().shelved.is_some()
    }

    /// Whether a leader sends heartbeats, in this instance and the next.
    pub(super) fn beat(&self, beats: bool) {
        self.beats.store(beats, Ordering::Release);
        self.raft().runtime_config().heartbeat(beats);
    }

    /// Shuts the instance down if nobody uses it, and `is_at_rest` by what it tells; whether it did.
    pub(super) async fn shelve(
        &self,
        is_at_rest: impl FnOnce(&RaftMetrics<TypeConfig<R>>) -> bool,
    ) -> bool {
        let _turn = self.turn.lock().await;
        let raft = {
            let mut present = self.present.lock();
            let last = present.raft.metrics().borrow_watched().clone();
            let is_unused = Arc::strong_count(&present.raft) == 1;
            if !(is_unused && last.running_state.is_ok() && is_at_rest(&last)) {
                return false;
            }
            present.shelved = Some(TypeConfig::<R>::watch_channel(last));
            Arc::clone(&present.raft)
        };
        self.shut_down(&raft).await;
        true
    }

    /// Makes an instance if the last was shelved. If that fails the replica has stopped, as when a running one fails.
    pub(super) async fn unshelve(&self) {
        if !self.is_shelved() || planted!("shelved_for_ever") {
            return;
        }
        let _turn = self.turn.lock().await;
        if !self.is_shelved() {
            return;
        }
        let led = self.metrics().borrow_watched().state.is_leader();
        let made = Box::pin(self.parts.go_on(led)).await;
        let mut present = self.present.lock();
        present.shelved = None;
        match made {
            Ok(raft) => {
                let beats = self.beats.load(Ordering::Acquire);
                raft.runtime_config().heartbeat(beats);
                present.raft = Arc::new(raft);
                match led {
                    true => {
                        tracing::debug!(name: LogEvent::LeaderResumed.name(), log = ?self.parts.log, "hibernated leader resumed")
                    }
                    false => {
                        tracing::debug!(name: LogEvent::FollowerResumed.name(), log = ?self.parts.log, "hibernated follower resumed")
                    }
                }
            }
            Err(error) => {
                tracing::warn!(log = ?self.parts.log, %error, "cannot resume a hibernated replica")
            }
        }
    }

    /// Ready from just before it is closed. A call that waits then, for a full disk say, is dropped: openraft would log its end
    /// as an error.
    pub(super) fn closing(&self) -> impl Future + Unpin + Send + use<R> {
        self.closed.clone()
    }

    /// For good.
    pub(super) async fn close(&self) {
        *self.open.lock() = None;
        let _turn = self.turn.lock().await;
        self.present.lock().shelved = None;
        self.shut_down(&self.raft()).await;
    }

    async fn shut_down(&self, raft: &Raft<R>) {
        if let Err(error) = raft.shutdown().await {
            tracing::warn!(log = ?self.parts.log, %error, "replica panicked");
        }
    }
}
