//! Groups that have nothing to do stop their clocks: no ticks, no heartbeats, no elections (docs/design/replication.md).
//!
//! Owns who is quiet on this node, and whom each relies on. A leader's node says in one frame for all of them, a *pulse*,
//! that it still leads; when that stays away its followers wake and elect. Nothing but speed rests on it: a quiet leader
//! answers nothing before a majority has heard it again. Who stays quiet has its [`consensus`](super::consensus) shelved.
//!
//! ```text
//!  leader:    awake ──idle, all have its log──▶ quiet ──a request, a directive, any word of a peer, it is cut off──▶ awake
//!  follower:  awake ──a pulse names its log───▶ quiet ──pulses stop, or name it no more; an append──▶ awake
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use openraft::ServerState;
use openraft::metrics::RaftMetrics;
use openraft_rt::watch::WatchReceiver as _;
use openraft_rt::{AsyncRuntime as _, Instant as _};
use parking_lot::Mutex;
use polyfs_net::log_event::LogEvent;
use polyfs_net::notify::Bell;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::{RAFT_ELECTION_MAX, RAFT_ELECTION_MIN, RAFT_HEARTBEAT};
use polyfs_schema::time::Instant;

use super::consensus::Raft;
use super::replica::Replica;
use super::types::{LogId, TypeConfig};

/// So few groups cost a node little, and answer their first request a round trip sooner when they stay awake.
const FEW: usize = 8;
/// To tell the master of so many is most of what an idle node does.
const MANY: usize = 100;
/// A replica that has been quiet for so long is shelved. Consensus forgets then whom it has promised to stand by (P2): that has
/// run out long before.
pub const SHELVE_AFTER: Duration = RAFT_ELECTION_MAX.saturating_mul(3);

/// The last entry of each quiet group, which its leader has made.
pub type Pulse = BTreeMap<GroupId, LogId>;

/// All that are quiet on a node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Lull(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// How many replicas the node has.
    replicas: AtomicUsize,
    /// How many of them are quiet.
    quiet: AtomicUsize,
    /// What is led here, by the nodes of the followers.
    led: Mutex<BTreeMap<NodeId, Pulse>>,
    /// What is followed here, by the node of the leader, and when that was heard last.
    followed: Mutex<BTreeMap<NodeId, (Instant, Pulse)>>,
}

impl Lull {
    pub fn count_replicas(&self, replicas: usize) {
        self.0.replicas.store(replicas, Ordering::Relaxed);
    }

    /// Whether the node has many replicas, and nine in ten of them are quiet.
    pub fn is_deep(&self) -> bool {
        let replicas = self.0.replicas.load(Ordering::Relaxed);
        replicas >= MANY && self.0.quiet.load(Ordering::Relaxed) * 10 >= replicas * 9
    }

    /// What to tell each node.
    pub fn pulses(&self) -> BTreeMap<NodeId, Pulse> {
        let mut led = self.0.led.lock();
        led.retain(|_, pulse| !pulse.is_empty());
        led.clone()
    }

    /// A pulse has come: the groups that are quiet here by that node's word and that it names no more.
    pub fn hear(&self, from: NodeId, pulse: &Pulse, now: Instant) -> Vec<GroupId> {
        let mut followed = self.0.followed.lock();
        let (heard, quiet) = followed.entry(from).or_default();
        *heard = now;
        let is_over = |(group, last): &(&GroupId, &LogId)| pulse.get(group) != Some(last);
        quiet.iter().filter(is_over).map(|(id, _)| *id).collect()
    }

    /// Those of a pulse that are not quiet here.
    pub fn awake(&self, from: NodeId, mut pulse: Pulse) -> Pulse {
        if let Some((_, quiet)) = self.0.followed.lock().get(&from) {
            pulse.retain(|group, _| !quiet.contains_key(group));
        }
        pulse
    }

    /// The groups whose leaders' nodes have been silent for as long as a follower stands by its leader.
    pub fn forsaken(&self, now: Instant) -> Vec<GroupId> {
        let followed = self.0.followed.lock();
        let silent = followed
            .values()
            .filter(|(heard, _)| !is_fresh(*heard, now));
        silent
            .flat_map(|(_, quiet)| quiet.keys().copied())
            .collect()
    }

    fn forget(&self, group: GroupId) {
        for pulse in self.0.led.lock().values_mut() {
            pulse.remove(&group);
        }
        for (_, quiet) in self.0.followed.lock().values_mut() {
            quiet.remove(&group);
        }
    }

    /// Whether a group is quiet here by the word of a node that is heard.
    fn is_led(&self, group: GroupId, now: Instant) -> bool {
        let followed = self.0.followed.lock();
        let mut all = followed.values();
        all.any(|(heard, quiet)| quiet.contains_key(&group) && is_fresh(*heard, now))
    }
}

fn is_fresh(heard: Instant, now: Instant) -> bool {
    now.since(heard) < RAFT_ELECTION_MIN
}

/// Whether one replica is quiet.
#[derive(Debug)]
pub(super) struct Quiet {
    lull: Lull,
    is_on: AtomicBool,
    /// When it went quiet last.
    since: Mutex<Instant>,
    woken: Bell,
}

impl Quiet {
    pub(super) fn new(lull: Lull) -> Self {
        Self {
            lull,
            is_on: AtomicBool::new(false),
            since: Mutex::default(),
            woken: Bell::default(),
        }
    }
}

impl<R: Runtime> Replica<R> {
    /// Whether its clock is stopped.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.quiet.is_on.load(Ordering::Acquire)
    }

    /// Waits until it was woken; for one task.
    pub async fn woken(&self) {
        self.quiet.woken.rung().await;
    }

    /// A leader goes quiet, if every member has all of its log and has answered of late. `node_of` says where one is.
    pub fn lull_leader(&self, node_of: impl Fn(u64) -> Option<NodeId>) {
        let lull = &self.quiet.lull.0;
        if self.is_quiet() || lull.replicas.load(Ordering::Relaxed) <= FEW {
            return;
        }
        let Some((last, others)) = self.all_level() else {
            return;
        };
        let Some(nodes) = others.into_iter().map(node_of).collect::<Option<Vec<_>>>() else {
            return;
        };
        for node in nodes {
            lull.led
                .lock()
                .entry(node)
                .or_default()
                .insert(self.group(), last);
        }
        tracing::debug!(name: LogEvent::GroupQuiesced.name(), group = %self.group(), "group is quiescent");
        self.stop_clock();
    }

    /// The last entry and the other members, if this one leads and nothing is left to tell them.
    fn all_level(&self) -> Option<(LogId, Vec<u64>)> {
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let last = metrics.last_applied?;
        let is_level = |id: &u64| {
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            let acked = metrics.heartbeat.as_ref().and_then(|all| *all.get(id)?);
            matched == Some(last) && acked.is_some_and(|at| at.elapsed() < 2 * RAFT_HEARTBEAT)
        };
        let others = members.nodes().map(|(id, ())| *id);
        let others: Vec<u64> = others.filter(|id| *id != self.id().0).collect();
        let is_done = metrics.state == ServerState::Leader
            && !self.vacancy.has_handed_over(metrics.current_term)
            && metrics.last_log_index == Some(last.index())
            && members.get_joint_config().len() == 1
            && others.iter().all(is_level);
        is_done.then_some((last, others))
    }

    /// A follower goes quiet on its leader's word, if it has applied exactly that. One that may have lost entries stays
    /// awake: it campaigns, and so wakes its leader.
    pub fn lull_follower(&self, leader: NodeId, last: LogId) {
        let is_level = {
            let metrics = self.metrics();
            let metrics = metrics.borrow_watched();
            metrics.state != ServerState::Leader
                && metrics.current_term == last.committed_leader_id().term
                && metrics.last_applied == Some(last)
                && metrics.last_log_index == Some(last.index())
        };
        if is_level && !self.is_quiet() && !self.is_held_back() {
            let mut followed = self.quiet.lull.0.followed.lock();
            followed
                .entry(leader)
                .or_default()
                .1
                .insert(self.group(), last);
            self.stop_clock();
        }
    }

    fn now(&self) -> Instant {
        self.state().log.runtime().now().mono
    }

    fn stop_clock(&self) {
        *self.quiet.since.lock() = self.now();
        if !self.quiet.is_on.swap(true, Ordering::AcqRel) {
            self.quiet.lull.0.quiet.fetch_add(1, Ordering::Relaxed);
        }
        self.raft().runtime_config().tick(false);
    }

    /// Shelves its consensus and forgets what is cached of its log, if it has been quiet for [`SHELVE_AFTER`] and all that it
    /// has is applied and durable; whether it did.
    pub async fn shelve(&self) -> bool {
        let is_at_rest = |metrics: &RaftMetrics<TypeConfig<R>>| {
            let is_durable = |last| self.state().is_durable(last).now_or_never();
            self.is_quiet()
                && !self.is_broken()
                && !self.vacancy.has_handed_over(metrics.current_term)
                && self.now().since(*self.quiet.since.lock()) >= SHELVE_AFTER
                && metrics.last_log_index == metrics.last_applied.map(|id| id.index())
                && matches!(metrics.last_applied.and_then(is_durable), Some(Ok(true)))
        };
        let is_shelved = self.consensus.shelve(is_at_rest).await;
        if is_shelved {
            self.state().log.uncache(self.group());
        }
        is_shelved
    }

    /// Whether its consensus is shelved.
    #[must_use]
    pub fn is_shelved(&self) -> bool {
        self.consensus.is_shelved()
    }

    /// Its consensus, made anew if it was shelved.
    pub async fn unshelved(&self) -> Arc<Raft<R>> {
        if self.is_shelved() {
            // A pulse may have lulled it meanwhile; the new one ticks.
            self.consensus.unshelve().await;
            self.wake(RAFT_ELECTION_MIN);
            self.raft().runtime_config().elect(!self.is_broken());
        }
        self.raft()
    }

    /// Its clock goes on; whether it was quiet. A follower's time-out is long over: it campaigns after `patience`.
    pub fn wake(&self, patience: Duration) -> bool {
        if !self.is_quiet() || !self.quiet.is_on.swap(false, Ordering::AcqRel) {
            return false;
        }
        self.quiet.lull.0.quiet.fetch_sub(1, Ordering::Relaxed);
        self.quiet.lull.forget(self.group());
        self.turn.give_for(patience);
        self.raft().runtime_config().tick(true);
        self.quiet.woken.ring();
        true
    }

    /// Whether it is quiet under a leader that it has no reason to doubt, or as that leader, who wakes then: consensus would
    /// take the long silence for one, and promise its vote to anybody.
    pub(super) fn stands_by_leader(&self, now: Instant) -> bool {
        if !self.is_quiet() {
            return false;
        }
        if self.is_leader() {
            return self.wake(RAFT_ELECTION_MIN);
        }
        self.quiet.lull.is_led(self.group(), now) || !self.wake(Duration::ZERO)
    }

    /// Wakes it for work. A leader is heard by a majority again when this returns, unless that takes long: before that
    /// consensus refuses what it proposes.
    pub async fn rouse(&self) {
        let slept = self.wake(RAFT_ELECTION_MIN) || self.is_shelved();
        if !slept {
            return;
        }
        let raft = self.unshelved().await;
        if !raft.is_leader() {
            return;
        }
        let mut metrics = self.metrics();
        let patience = RAFT_HEARTBEAT + self.round_trip() * 2;
        let heard = async {
            raft.trigger().heartbeat().await.ok()?;
            while !self.was_answered_within(patience) {
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        let _ = R::Async::timeout(patience, heard).await;
    }
}
