//! Drives [`polyfs_replication::quiescence`]: stops and restarts a replica's Raft timers, and hibernates and resumes its
//! [Raft instance](super::consensus).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use openraft::ServerState;
use openraft::metrics::RaftMetrics;
use openraft_rt::watch::WatchReceiver as _;
use openraft_rt::{AsyncRuntime as _, Instant as _};
use parking_lot::Mutex;
use polyfs_net::log_event::LogEvent;
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{AppendHead, RaftCall};
use polyfs_replication::pacer::{Need, Progress};
pub use polyfs_replication::quiescence::HIBERNATE_AFTER;
use polyfs_replication::quiescence::{
    Activity, MemberProgress, PACED_HIBERNATE_AFTER, PARK_AFTER, Quiescence, ReplicaStatus,
    may_quiesce_without,
};
use polyfs_replication::sleepers::WakeJournal;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::limits::{RAFT_ELECTION_MIN, RAFT_HEARTBEAT};
use polyfs_schema::time::Instant;

use super::consensus::Raft;
use super::replica::Replica;
use super::types::{LogId, TypeConfig, plain_id, term_of};
use super::wakeups::{WakeReason, Wakeups};

/// A coalesced heartbeat: the last entry of each quiescent group that the sender leads.
pub type CoalescedHeartbeat = BTreeMap<GroupId, LogId>;

/// The quiescent replicas of a node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct QuiescentGroups(
    Arc<Mutex<Quiescence<LogId>>>,
    Arc<Wakeups>,
    Arc<Mutex<WakeJournal>>,
);

impl QuiescentGroups {
    /// Whether enough replicas are awake for their timers to matter.
    #[must_use]
    pub fn can_shed_load(&self) -> bool {
        self.0.lock().can_shed_load()
    }

    /// Records how late a timer has fired.
    pub fn record_delay(&self, delay: Duration) {
        self.0.lock().record_delay(delay);
        let is_throttled = self.0.lock().is_throttled();
        self.1
            .adapt(self.is_saturated() || self.is_crowded(), is_throttled);
    }

    /// The groups whose replicas are not quiescent, or are closed.
    #[must_use]
    pub fn awake(&self) -> BTreeSet<GroupId> {
        self.0.lock().awake().clone()
    }

    /// The groups whose replicas may no longer be [asleep](Replica::is_asleep). See [`WakeJournal::since`].
    #[must_use]
    pub fn woken_since(&self, position: Option<u64>) -> (u64, Option<Vec<GroupId>>) {
        self.2.lock().since(position)
    }

    pub(super) fn journal(&self) -> Arc<Mutex<WakeJournal>> {
        Arc::clone(&self.2)
    }

    /// Forgets a closed replica that is being deleted.
    pub fn forget(&self, group: GroupId) {
        self.0.lock().set_awake(group, false);
    }

    /// Whether so many replicas are awake that background work must yield.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        self.0.lock().is_crowded()
    }

    /// Whether timers fire late.
    #[must_use]
    pub fn is_saturated(&self) -> bool {
        self.0.lock().is_saturated()
    }

    /// Those that wait to be woken.
    #[must_use]
    pub fn wakeups(&self) -> &Arc<Wakeups> {
        &self.1
    }

    /// A node is reachable. Returns the groups that must wake, because they became quiescent without it.
    pub fn returned(&self, node: NodeId) -> BTreeSet<GroupId> {
        self.0.lock().returned(node)
    }

    /// Sets the number of replicas on the node.
    pub fn set_replica_count(&self, replicas: usize) {
        self.0.lock().set_replica_count(replicas);
    }

    /// Whether all regions of the node are quiescent, or nine in ten of many.
    #[must_use]
    pub fn is_mostly_quiescent(&self) -> bool {
        self.0.lock().is_mostly_quiescent()
    }

    /// The heartbeat for each peer.
    #[must_use]
    pub fn heartbeats(&self) -> BTreeMap<NodeId, CoalescedHeartbeat> {
        self.0.lock().heartbeats()
    }

    /// Records a peer's heartbeat if it changes nothing, and returns whether that is so.
    pub fn receive_unchanged(
        &self,
        from: NodeId,
        heartbeat: &CoalescedHeartbeat,
        now: Instant,
    ) -> bool {
        self.0.lock().receive_unchanged(from, heartbeat, now)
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
    /// It is a leader that still has something to send, so it does not hibernate.
    is_suspended: AtomicBool,
    /// When it last became quiescent or woke.
    since: Mutex<Instant>,
    /// The reason for its last wake-up, if that was paced and no request has followed.
    reason: Mutex<Option<WakeReason>>,
    woken: Notify,
}

impl Quiescent {
    pub(super) fn new(groups: QuiescentGroups, group: GroupId) -> Self {
        groups.0.lock().set_awake(group, true);
        Self {
            groups,
            is_on: AtomicBool::new(false),
            is_suspended: AtomicBool::new(false),
            since: Mutex::default(),
            reason: Mutex::default(),
            woken: Notify::default(),
        }
    }
}

/// The state of a leader that has nothing left to send.
struct Replicated {
    last: LogId,
    /// The nodes of all other members.
    followers: Vec<NodeId>,
    /// Those of them that are unreachable.
    absent: Vec<NodeId>,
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

    /// Whether its node paces wake-ups.
    pub(super) fn is_paced(&self) -> bool {
        self.quiet.groups.0.lock().is_paced()
    }

    /// Whether only an election or a catch-up woke it.
    #[must_use]
    pub fn is_in_background(&self) -> bool {
        matches!(
            *self.quiet.reason.lock(),
            Some(WakeReason::Election | WakeReason::CatchUp)
        )
    }

    /// Quiesces a leader without pending requests, if it has been idle and awake for long enough.
    pub fn quiesce_idle_leader(&self, idle_for: Duration, awake_for: Duration, is_data: bool) {
        let activity = Activity {
            idle_for,
            awake_for,
            is_background: self.is_in_background(),
            must_shed_load: is_data && self.quiet.groups.0.lock().quiesces_early(),
        };
        if activity.is_idle() {
            self.quiesce_leader(|member| self.node_of(member));
            self.shed_load(awake_for.min(idle_for));
        }
    }

    /// Wakes it, unless its node has too many replicas to keep them awake. Returns whether it has few enough.
    pub fn wake_if_among_few(&self) -> bool {
        let is_among_few = !self.quiet.groups.0.lock().is_worthwhile();
        if is_among_few {
            self.wake(RAFT_ELECTION_MIN);
        }
        is_among_few
    }

    fn shed_load(&self, awake_for: Duration) {
        let must_suspend = self.quiet.groups.0.lock().must_suspend(awake_for);
        if must_suspend && !self.is_quiet() {
            self.suspend();
        }
    }

    /// Stops its timers until its turn, whatever the state of its log. Replication continues.
    fn suspend(&self) {
        let metrics = self.metrics().borrow_watched().clone();
        let status = self.status(&metrics);
        let committed = metrics.committed_membership_config.membership();
        let is_changing = status.is_joint || committed.get_joint_config().len() > 1;
        if is_changing
            || status.has_transferred
            || self.is_broken()
            || self.group() == GroupId::MASTER
        {
            return;
        }
        polyfs_log::debug!(group = %self.group(), "suspending a replica to shed load");
        if !status.is_leader {
            self.stop_timers(|_| {});
            return self.lose_leader(RAFT_ELECTION_MIN);
        }
        let members = metrics.membership_config.membership().nodes();
        let others = members.filter(|(id, ())| **id != self.id().0);
        let followers: Vec<NodeId> = others.filter_map(|(id, ())| self.node_of(*id)).collect();
        self.quiet.is_suspended.store(true, Ordering::Release);
        self.stop_timers(|node| {
            if let Some(last) = metrics
                .last_applied
                .filter(|id| plain_id(*id).term == status.term)
            {
                node.lead(self.group(), last, &followers);
            }
        });
        self.wake_paced(WakeReason::CatchUp);
    }

    fn node_of(&self, member: u64) -> Option<NodeId> {
        self.links.node_of(self.group(), ReplicaId(member))
    }

    /// Dials the node if it is disconnected.
    fn reaches(&self, node: NodeId) -> bool {
        self.links
            .to(node)
            .is_some_and(|conn| conn.stats().is_responsive())
    }

    /// The voters that it reaches, including itself, and the number of all voters.
    fn reached_voters(&self) -> (Vec<u64>, usize) {
        let members = Arc::clone(&self.metrics().borrow_watched().membership_config);
        let is_reached = |voter: &u64| {
            *voter == self.id().0 || self.node_of(*voter).is_some_and(|node| self.reaches(node))
        };
        let reached = members.voter_ids().filter(is_reached).collect();
        (reached, members.voter_ids().count())
    }

    /// Whether the nodes of a quorum are connected and responsive.
    #[must_use]
    pub fn reaches_quorum(&self) -> bool {
        let (reached, voters) = self.reached_voters();
        reached.len() * 2 > voters
    }

    /// Whether the nodes of all voters are.
    #[must_use]
    pub fn reaches_all_voters(&self) -> bool {
        let (reached, voters) = self.reached_voters();
        reached.len() == voters
    }

    /// Quiesces a leader, if the reachable members are a quorum, have its whole log and have responded recently. `node_of`
    /// locates a member.
    pub fn quiesce_leader(&self, node_of: impl Fn(u64) -> Option<NodeId>) {
        if self.is_quiet() {
            return;
        }
        let is_worthwhile = self.quiet.groups.0.lock().is_worthwhile();
        let replicated = self.fully_replicated(&node_of);
        let Some(replicated) = replicated.filter(|it| is_worthwhile || !it.followers.is_empty())
        else {
            return;
        };
        polyfs_log::debug!(name: LogEvent::GroupQuiesced.name(), group = %self.group(), "group is quiescent");
        self.stop_timers(|node| {
            node.lead(self.group(), replicated.last, &replicated.followers);
            node.leave_behind(self.group(), &replicated.absent);
        });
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

    /// `None` unless this replica leads, and has nothing left to send to the members that it reaches.
    fn fully_replicated(&self, node_of: &dyn Fn(u64) -> Option<NodeId>) -> Option<Replicated> {
        let tolerated = self.quiet.groups.0.lock().tolerated_delay();
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_applied?;
        let progress = |id: &u64| {
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            let acked = metrics.heartbeat.as_ref().and_then(|all| *all.get(id)?);
            MemberProgress {
                matched: matched.map(plain_id),
                heartbeat_age: acked.map(|at| at.elapsed().saturating_sub(tolerated)),
            }
        };
        let members = metrics.membership_config.membership();
        let (mut followers, mut absent, mut present) = (Vec::new(), Vec::new(), Vec::new());
        let mut absent_voters = 0;
        for (id, ()) in members.nodes().filter(|(id, ())| **id != self.id().0) {
            let node = node_of(*id)?;
            followers.push(node);
            if self.reaches(node) {
                present.push(progress(id));
            } else {
                absent.push(node);
                absent_voters += usize::from(members.voter_ids().any(|voter| voter == *id));
            }
        }
        let may_quiesce = may_quiesce_without(absent_voters, members.voter_ids().count())
            && self
                .status(&metrics)
                .leader_may_quiesce(present.into_iter());
        may_quiesce.then_some(Replicated {
            last,
            followers,
            absent,
        })
    }

    /// Quiesces a follower, if it has applied exactly the entries up to `last`, which its leader's heartbeat lists. A parked
    /// one thus gets a leader without waking.
    pub fn quiesce_follower(&self, leader: NodeId, last: LogId) {
        let status = self.status(&self.metrics().borrow_watched());
        if status.follower_may_quiesce(plain_id(last), self.is_held_back()) {
            self.stop_timers(|node| node.follow(self.group(), last, leader));
        } else {
            self.learn_commit(last);
        }
    }

    /// Commits the last entry of a quiescent leader. A follower ignores a commit index that overtakes its disk, and that
    /// leader sends no other.
    fn learn_commit(&self, last: LogId) {
        let (vote, committed) = {
            let metrics = self.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote, metrics.local_committed)
        };
        let follows = vote.committed
            && vote.leader_id.term == term_of(last)
            && vote.leader_id.voted_for != self.id().0;
        let is_durable = || {
            self.state()
                .log
                .is_durable(self.group(), last)
                .now_or_never()
        };
        if !follows || committed >= Some(last) || !matches!(is_durable(), Some(Ok(true))) {
            return;
        }
        let heartbeat = RaftCall::Append(AppendHead {
            vote,
            prev: Some(last),
            commit: Some(last),
            acknowledged: None,
            entries: Vec::new(),
        });
        let follower = self.clone();
        self.state().log.runtime().spawn(async move {
            // Only a real append may end a hold. The next coalesced heartbeat repeats a failed attempt.
            if !follower.is_held_back() {
                follower.answer(heartbeat, Bytes::new()).await;
            }
        });
    }

    /// Handles the loss of a quiescent follower's leader. It campaigns no sooner than after `patience`, unless a request
    /// arrives.
    pub fn lose_leader(&self, patience: Duration) {
        if !self.is_paced() {
            self.consensus.forget_leader();
            self.wake(patience);
            return;
        }
        self.quiet.groups.0.lock().unfollow(self.group());
        // The voters divide the groups among them, which avoids split votes and spreads the leaders.
        let mut voters: Vec<u64> = self
            .metrics()
            .borrow_watched()
            .membership_config
            .voter_ids()
            .collect();
        let leader = self.metrics().borrow_watched().vote.leader_id.voted_for;
        voters.retain(|voter| *voter != leader && !ReplicaId(*voter).is_witness());
        let position = voters.iter().position(|voter| *voter == self.id().0);
        let is_preferred = position
            .is_some_and(|position| position as u64 == self.group().0 % voters.len() as u64);
        let wakeups = self.quiet.groups.wakeups();
        wakeups.request(
            self.group(),
            WakeReason::Election,
            self.now() + patience,
            is_preferred,
        );
    }

    /// Stops a follower's campaigns until its turn, if its node paces wake-ups. Returns whether it did.
    fn park(&self, patience: Duration) -> bool {
        let status = self.status(&self.metrics().borrow_watched());
        let parks = status.may_park()
            && self.group() != GroupId::MASTER
            && !self.is_broken()
            && self.is_paced();
        if parks {
            self.stop_timers(|_| {});
            self.lose_leader(patience);
        }
        parks
    }

    /// Parks a follower whose campaigns have failed for [`PARK_AFTER`]. To shed load it does so sooner, and also suspends a
    /// leader that has yet to commit an entry.
    pub fn park_if_leaderless(&self, now: Instant) {
        let awake_for = now.since(*self.quiet.since.lock());
        if !self.is_quiet() && awake_for.min(self.leader_contact.silence(now)) >= PARK_AFTER {
            self.park(PARK_AFTER);
        }
        if self.is_leader() || self.leader_contact.silence(now) >= RAFT_ELECTION_MIN {
            self.shed_load(awake_for);
        }
    }

    /// Parks and hibernates a replica that a starting node has just opened. Its Raft instance holds no lease yet.
    pub async fn park_at_start(&self) {
        if self.park(Duration::ZERO) {
            self.hibernate_after(Duration::ZERO).await;
        } else if self.is_paced() {
            self.suspend();
        }
    }

    /// Whether it is quiescent without a live leader.
    #[must_use]
    pub fn is_parked(&self) -> bool {
        self.is_quiet() && !self.is_leader() && !self.has_live_leader(self.now())
    }

    pub(super) fn has_live_leader(&self, now: Instant) -> bool {
        self.quiet
            .groups
            .0
            .lock()
            .has_live_leader(self.group(), now)
    }

    /// Starts an election at once if it is parked, because a client waits for its group.
    pub fn campaign_if_parked(&self) {
        self.campaign_delay.permit();
        if self.need_to_wake(WakeReason::Election) == Need::Ready {
            self.wake_for(WakeReason::Election);
        }
    }

    /// Wakes it for work that no client waits for: in its turn if its node paces wake-ups, and otherwise now.
    pub fn wake_paced(&self, reason: WakeReason) {
        if !self.is_paced() {
            self.wake(RAFT_ELECTION_MIN);
        } else if self.is_quiet() {
            self.quiet
                .groups
                .wakeups()
                .request(self.group(), reason, self.now(), true);
        }
    }

    /// Whether a queued wake-up is still needed, and can succeed.
    #[must_use]
    pub fn need_to_wake(&self, reason: WakeReason) -> Need {
        let may_campaign =
            || self.is_parked() && !self.is_broken() && self.is_settled_voter(self.id());
        let may_campaign = || may_campaign() && !self.id().is_witness();
        if !self.is_quiet() || reason == WakeReason::Election && !may_campaign() {
            Need::Obsolete
        } else if reason == WakeReason::Purge || self.reaches_quorum() {
            Need::Ready
        } else {
            Need::Blocked
        }
    }

    /// Wakes it now that its turn has come.
    pub fn wake_for(&self, reason: WakeReason) {
        self.campaign_delay.permit();
        if reason != WakeReason::Election {
            self.wake_in_background(reason, RAFT_ELECTION_MIN);
        } else if self.wake_in_background(reason, Duration::ZERO) {
            let replica = self.clone();
            self.state().log.runtime().spawn(async move {
                let raft = replica.resumed_raft().await;
                // A replica that is stopping needs no leader.
                let _ = raft.trigger().elect(true).await;
            });
        }
    }

    fn wake_in_background(&self, reason: WakeReason, patience: Duration) -> bool {
        if reason == WakeReason::Election {
            self.consensus.forget_leader();
        }
        let has_woken = self.wake(patience);
        if has_woken && self.is_paced() {
            *self.quiet.reason.lock() = Some(reason);
        }
        has_woken
    }

    /// How far it has come since [`Self::wake_for`].
    #[must_use]
    pub fn wake_progress(&self, reason: WakeReason) -> Progress {
        let status = self.status(&self.metrics().borrow_watched());
        let woke = *self.quiet.since.lock();
        let has_finished = match (self.is_quiet(), self.is_shelved()) {
            (true, true) => return Progress::Released,
            (true, false) => true,
            (false, true) => false,
            _ if reason == WakeReason::Purge => true,
            _ if !status.is_leader => self.leader_contact.had_contact_since(woke),
            _ if reason == WakeReason::Election => {
                status.applied.is_some_and(|id| id.term == status.term)
            }
            _ => self
                .fully_replicated(&|member| self.node_of(member))
                .is_some(),
        };
        if has_finished {
            Progress::Finished
        } else {
            Progress::Working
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
            node.set_awake(self.group(), false);
        }
        self.consensus.set_timers(false, false);
    }

    /// Hibernates and evicts its cached entries, if it has been quiescent for long enough and
    /// its whole log is applied and durable. Returns whether it did.
    pub async fn hibernate(&self) -> bool {
        let awaits_purge = *self.quiet.reason.lock() == Some(WakeReason::Purge);
        let delay = if self.is_paced() && !awaits_purge && !self.quiet.groups.is_saturated() {
            PACED_HIBERNATE_AFTER
        } else {
            HIBERNATE_AFTER
        };
        let is_worthwhile = self.quiet.groups.0.lock().is_worthwhile();
        is_worthwhile
            && !self.quiet.is_suspended.load(Ordering::Acquire)
            && self.hibernate_after(delay).await
    }

    /// The interval at which a quiescent replica should try to [hibernate](Self::hibernate).
    #[must_use]
    pub fn hibernation_interval(&self) -> Duration {
        if self.is_paced() {
            PACED_HIBERNATE_AFTER / 2
        } else {
            HIBERNATE_AFTER
        }
    }

    async fn hibernate_after(&self, delay: Duration) -> bool {
        let is_at_rest = |metrics: &RaftMetrics<TypeConfig<R>>| {
            let is_durable = |last| self.state().is_durable(last).now_or_never();
            let since = *self.quiet.since.lock();
            self.is_quiet()
                && !self.is_broken()
                && self.now().since(since) >= delay
                && self.status(metrics).is_at_rest()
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

    /// Whether it is hibernated and not being resumed. What is read of its log and its Raft state afterwards holds until
    /// [`QuiescentGroups::woken_since`] lists its group.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.consensus.is_asleep()
    }

    /// Its Raft instance, which resumes if it was hibernated.
    pub async fn resumed_raft(&self) -> Arc<Raft<R>> {
        if self.is_shelved() {
            // A heartbeat may have quiesced it again meanwhile, but the new instance's timers run.
            self.consensus.resume().await;
            self.wake(RAFT_ELECTION_MIN);
            self.consensus.set_timers(true, !self.is_broken());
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
        self.quiet.groups.wakeups().cancel(self.group());
        self.quiet.is_suspended.store(false, Ordering::Release);
        *self.quiet.since.lock() = self.now();
        *self.quiet.reason.lock() = None;
        self.campaign_delay.delay_by(patience);
        self.consensus.set_timers(true, !self.is_broken());
        self.quiet.woken.notify();
        true
    }

    /// Whether it must refuse a pre-vote: it is quiescent under a live leader, or is that leader, which wakes. Raft
    /// itself would take the long silence for an expired lease, and grant any pre-vote.
    pub(super) fn honours_lease(&self, now: Instant) -> bool {
        if !self.is_quiet() {
            // A leader that has just woken has no acknowledgement of a quorum yet.
            return self.is_leader() && now.since(*self.quiet.since.lock()) < RAFT_ELECTION_MIN;
        }
        if self.is_leader() && self.quiet.groups.is_saturated() {
            self.wake_paced(WakeReason::CatchUp);
            return true;
        }
        if self.is_leader() {
            return self.wake_in_background(WakeReason::CatchUp, RAFT_ELECTION_MIN);
        }
        self.has_live_leader(now) || !self.wake_in_background(WakeReason::Election, Duration::ZERO)
    }

    /// Wakes it for a request. A leader waits briefly for a quorum to acknowledge it again, since Raft rejects
    /// proposals until then.
    pub async fn rouse(&self) {
        *self.quiet.reason.lock() = None;
        let slept = self.wake(RAFT_ELECTION_MIN) || self.is_shelved();
        if !slept {
            return;
        }
        let raft = self.resumed_raft().await;
        if !raft.is_leader() {
            return;
        }
        let mut metrics = self.metrics();
        let patience = RAFT_HEARTBEAT + self.round_trip() * 2 + self.allowance().request();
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
