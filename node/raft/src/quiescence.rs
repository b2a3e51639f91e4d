//! Drives [`polyfs_replication::quiescence`]: stops and restarts a replica's Raft timers, and hibernates and resumes its
//! [Raft instance](super::consensus).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use openraft::ServerState;
use openraft::metrics::RaftMetrics;
use openraft_rt::watch::WatchReceiver as _;
use openraft_rt::{AsyncRuntime as _, Instant as _};
use parking_lot::Mutex;
use polyfs_net::log_event::LogEvent;
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
pub use polyfs_replication::quiescence::HIBERNATE_AFTER;
use polyfs_replication::quiescence::{MemberProgress, Quiescence, ReplicaStatus};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::{RAFT_ELECTION_MIN, RAFT_HEARTBEAT};
use polyfs_schema::time::Instant;

use super::consensus::Raft;
use super::replica::Replica;
use super::types::{LogId, TypeConfig, plain_id};

/// A coalesced heartbeat: the last entry of each quiescent group that the sender leads.
pub type CoalescedHeartbeat = BTreeMap<GroupId, LogId>;

/// The former name of [`CoalescedHeartbeat`].
pub use CoalescedHeartbeat as Pulse;

/// The quiescent replicas of a node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct QuiescentGroups(Arc<Mutex<Quiescence<LogId>>>);

/// The former name of [`QuiescentGroups`].
pub use QuiescentGroups as Lull;

impl QuiescentGroups {
    /// Sets the number of replicas on the node.
    pub fn set_replica_count(&self, replicas: usize) {
        self.0.lock().set_replica_count(replicas);
    }

    /// Whether the node has many replicas, and nine in ten are quiescent.
    #[must_use]
    pub fn is_mostly_quiescent(&self) -> bool {
        self.0.lock().is_mostly_quiescent()
    }

    /// The heartbeat for each peer.
    #[must_use]
    pub fn heartbeats(&self) -> BTreeMap<NodeId, CoalescedHeartbeat> {
        self.0.lock().heartbeats()
    }

    /// Records a peer's heartbeat. Returns the groups that must wake, because it no longer lists their last entry.
    pub fn receive(
        &self,
        from: NodeId,
        heartbeat: &CoalescedHeartbeat,
        now: Instant,
    ) -> Vec<GroupId> {
        self.0.lock().receive(from, heartbeat, now)
    }

    /// The groups of a peer's heartbeat that are not quiescent here.
    #[must_use]
    pub fn still_awake(&self, from: NodeId, heartbeat: CoalescedHeartbeat) -> CoalescedHeartbeat {
        self.0.lock().still_awake(from, heartbeat)
    }

    /// The groups that must wake, because their leader's node has sent no heartbeat for a whole leader lease.
    #[must_use]
    pub fn expired(&self, now: Instant) -> Vec<GroupId> {
        self.0.lock().expired(now)
    }
}

/// Whether one replica is quiescent.
#[derive(Debug)]
pub(super) struct Quiescent {
    groups: QuiescentGroups,
    is_on: AtomicBool,
    /// When it last became quiescent.
    since: Mutex<Instant>,
    woken: Notify,
}

impl Quiescent {
    pub(super) fn new(groups: QuiescentGroups) -> Self {
        Self {
            groups,
            is_on: AtomicBool::new(false),
            since: Mutex::default(),
            woken: Notify::default(),
        }
    }
}

impl<R: Runtime> Replica<R> {
    /// Whether it is quiescent: its Raft timers are stopped.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.quiet.is_on.load(Ordering::Acquire)
    }

    /// Waits until it wakes. Only one task may wait.
    pub async fn woken(&self) {
        self.quiet.woken.notified().await;
    }

    /// Quiesces a leader, if every member has its whole log and has responded recently. `node_of` locates a member.
    pub fn quiesce_leader(&self, node_of: impl Fn(u64) -> Option<NodeId>) {
        if self.is_quiet() || !self.quiet.groups.0.lock().is_worthwhile() {
            return;
        }
        let Some((last, others)) = self.fully_replicated() else {
            return;
        };
        let Some(nodes) = others.into_iter().map(node_of).collect::<Option<Vec<_>>>() else {
            return;
        };
        tracing::debug!(name: LogEvent::GroupQuiesced.name(), group = %self.group(), "group is quiescent");
        self.stop_timers(|node| node.lead(self.group(), last, &nodes));
    }

    fn status(&self, metrics: &RaftMetrics<TypeConfig<R>>) -> ReplicaStatus {
        let members = metrics.membership_config.membership();
        ReplicaStatus {
            is_leader: metrics.state == ServerState::Leader,
            term: metrics.current_term,
            has_transferred: self.leader_contact.has_transferred(metrics.current_term),
            is_joint: members.get_joint_config().len() != 1,
            applied: metrics.last_applied.map(plain_id),
            last_index: metrics.last_log_index,
        }
    }

    /// The last entry and the other members, if this replica leads and has nothing left to send.
    fn fully_replicated(&self) -> Option<(LogId, Vec<u64>)> {
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_applied?;
        let progress = |id: &u64| {
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            let acked = metrics.heartbeat.as_ref().and_then(|all| *all.get(id)?);
            MemberProgress {
                matched: matched.map(plain_id),
                heartbeat_age: acked.map(|at| at.elapsed()),
            }
        };
        let others = metrics
            .membership_config
            .membership()
            .nodes()
            .map(|(id, ())| *id);
        let others: Vec<u64> = others.filter(|id| *id != self.id().0).collect();
        let may_quiesce = self
            .status(&metrics)
            .leader_may_quiesce(others.iter().map(progress));
        may_quiesce.then_some((last, others))
    }

    /// Quiesces a follower, if it has applied exactly the entries up to `last`, which its leader's heartbeat lists.
    pub fn quiesce_follower(&self, leader: NodeId, last: LogId) {
        let status = self.status(&self.metrics().borrow_watched());
        if !self.is_quiet() && status.follower_may_quiesce(plain_id(last), self.is_held_back()) {
            self.stop_timers(|node| node.follow(self.group(), last, leader));
        }
    }

    fn now(&self) -> Instant {
        self.state().log.runtime().now().mono
    }

    /// The node's lock is held throughout, so that a concurrent [`Self::wake`] restarts the timers after they have stopped.
    fn stop_timers(&self, register: impl FnOnce(&mut Quiescence<LogId>)) {
        let mut node = self.quiet.groups.0.lock();
        register(&mut node);
        *self.quiet.since.lock() = self.now();
        if !self.quiet.is_on.swap(true, Ordering::AcqRel) {
            node.quiesced();
        }
        self.raft().runtime_config().tick(false);
    }

    /// Shuts its Raft instance down and evicts its cached entries, if it has been quiescent for [`HIBERNATE_AFTER`] and
    /// its whole log is applied and durable. Returns whether it did.
    pub async fn hibernate(&self) -> bool {
        let is_at_rest = |metrics: &RaftMetrics<TypeConfig<R>>| {
            let is_durable = |last| self.state().is_durable(last).now_or_never();
            let since = *self.quiet.since.lock();
            self.is_quiet()
                && !self.is_broken()
                && self.status(metrics).may_hibernate(since, self.now())
                && matches!(metrics.last_applied.and_then(is_durable), Some(Ok(true)))
        };
        let is_shelved = self.consensus.hibernate(is_at_rest).await;
        if is_shelved {
            self.state().log.uncache(self.group());
        }
        is_shelved
    }

    /// Whether it is hibernated.
    #[must_use]
    pub fn is_shelved(&self) -> bool {
        self.consensus.is_shelved()
    }

    /// Its Raft instance, which is recreated if it was hibernated.
    pub async fn resumed_raft(&self) -> Arc<Raft<R>> {
        if self.is_shelved() {
            // A heartbeat may have quiesced it again meanwhile, but the new instance's timers run.
            self.consensus.resume().await;
            self.wake(RAFT_ELECTION_MIN);
            self.raft().runtime_config().elect(!self.is_broken());
        }
        self.raft()
    }

    /// Restarts its timers, and returns whether it was quiescent. A follower's election timeout has long expired, so it
    /// campaigns after `patience`.
    pub fn wake(&self, patience: Duration) -> bool {
        if !self.is_quiet() || !self.quiet.is_on.swap(false, Ordering::AcqRel) {
            return false;
        }
        self.quiet.groups.0.lock().woke(self.group());
        self.campaign_delay.delay_by(patience);
        self.raft().runtime_config().tick(true);
        self.quiet.woken.notify();
        true
    }

    /// Whether it must refuse a pre-vote: it is quiescent under a live leader, or is that leader, which wakes. Raft
    /// itself would take the long silence for an expired lease, and grant any pre-vote.
    pub(super) fn honours_lease(&self, now: Instant) -> bool {
        if !self.is_quiet() {
            return false;
        }
        if self.is_leader() {
            return self.wake(RAFT_ELECTION_MIN);
        }
        let has_leader = self
            .quiet
            .groups
            .0
            .lock()
            .has_live_leader(self.group(), now);
        has_leader || !self.wake(Duration::ZERO)
    }

    /// Wakes it for a request. A leader waits briefly for a quorum to acknowledge it again, since Raft rejects
    /// proposals until then.
    pub async fn rouse(&self) {
        let slept = self.wake(RAFT_ELECTION_MIN) || self.is_shelved();
        if !slept {
            return;
        }
        let raft = self.resumed_raft().await;
        if !raft.is_leader() {
            return;
        }
        let mut metrics = self.metrics();
        let patience = RAFT_HEARTBEAT + self.round_trip() * 2;
        let heard = async {
            raft.trigger().heartbeat().await.ok()?;
            while !self.has_quorum_within(patience) {
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        let _ = R::Async::timeout(patience, heard).await;
    }
}
