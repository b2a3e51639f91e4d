//! Coalesced heartbeats: one message for all quiescent groups of a pair of nodes.
//!
//! Sends them, and wakes groups when they are missing. [`polyfs_raft`] decides which groups are quiescent.

use std::sync::Arc;
use std::time::Duration;

use polyfs_collections::SortedSet;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Message;
use polyfs_raft::quiescence::CoalescedHeartbeat;
use polyfs_raft::wakeups::WakeReason;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::{RAFT_ELECTION_MAX, RAFT_ELECTION_MIN, RAFT_HEARTBEAT};

use crate::context::Context;
use crate::groups::Groups;

/// Sends and receives the coalesced heartbeats of quiescent groups.
pub(crate) struct CoalescedHeartbeats<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
}

impl<R: Runtime> CoalescedHeartbeats<R> {
    pub(crate) fn new(context: &Arc<Context<R>>, groups: &Arc<Groups<R>>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
        })
    }

    /// Runs until the node stops, and never waits for the disk.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut disconnected = SortedSet::new();
        while !self.context.is_stopped() {
            let before = self.context.runtime().now().mono;
            self.context.runtime().rest(RAFT_HEARTBEAT).await;
            if self.context.runtime().now().mono.since(before) > RAFT_ELECTION_MAX + self.grace() {
                // The process was paused, and other replicas may lead by now. Only an awake leader finds that out.
                let led = self
                    .context
                    .replica_context()
                    .lull
                    .heartbeats()
                    .into_values();
                self.catch_up(led.flat_map(CoalescedHeartbeat::into_keys).collect());
            }
            self.send(&mut disconnected);
        }
    }

    /// How much longer a node with many groups tolerates a pause of its own or of a peer, before it queues them all for a
    /// wake-up. An election for a request does not wait for this.
    fn grace(&self) -> Duration {
        self.groups.scan_interval() * 2
    }

    /// `disconnected` has the peers whose loss has been handled.
    fn send(&self, disconnected: &mut SortedSet<NodeId>) {
        let (replicas, now) = (
            self.context.replica_context(),
            self.context.runtime().now().mono,
        );
        replicas.lull.set_replica_count(self.groups.lock().len());
        // P2: a node with a stalled disk must lose its leaderships.
        if !replicas.log.anything_stands_still() {
            let handled = std::mem::take(disconnected);
            let pulses = replicas.lull.heartbeats();
            // So must one that hears no follower, although they may still hear it.
            let is_deaf = pulses.len() > 1
                && pulses.keys().all(|node| {
                    let conn = self.context.links().to(*node);
                    conn.is_none_or(|it| it.is_stalled())
                });
            for (node, pulse) in pulses {
                if let Some(conn) = self.context.links().to(node) {
                    // A follower that misses this one receives the next, or wakes.
                    if !is_deaf {
                        let _ = conn.send(&Message::Pulse(pulse), vec![]);
                    }
                    if conn.stats().is_responsive() {
                        self.catch_up(replicas.lull.returned(node).into_iter().collect());
                    }
                    continue;
                }
                disconnected.insert(node);
                if !handled.contains(&node) {
                    let is_partitioned = |id: &GroupId| {
                        self.groups
                            .group(*id)
                            .is_some_and(|it| !it.replica().reaches_quorum())
                    };
                    self.catch_up(pulse.into_keys().filter(is_partitioned).collect());
                }
            }
        }
        let expired = replicas.lull.expired(now - self.grace());
        if !expired.is_empty() {
            polyfs_log::debug!(name: LogEvent::QuiescentGroupsWoken.name(), "waking quiescent groups: their leader's node is unreachable");
            self.lose_leaders(expired, Duration::ZERO);
        }
    }

    /// Handles a node's list of the quiescent groups that it leads.
    pub(crate) fn receive(&self, from: NodeId, pulse: CoalescedHeartbeat) {
        let (lull, now) = (
            &self.context.replica_context().lull,
            self.context.runtime().now().mono,
        );
        if lull.receive_unchanged(from, &pulse, now) {
            return;
        }
        // Groups missing from the list have a leader that is either awake or gone.
        self.lose_leaders(lull.receive(from, &pulse, now), RAFT_ELECTION_MIN);
        for (group, last) in lull.still_awake(from, pulse) {
            if let Some(group) = self.groups.group(group) {
                group.replica().quiesce_follower(from, last);
            }
        }
    }

    fn catch_up(&self, groups: SortedSet<GroupId>) {
        for group in groups.into_iter().filter_map(|id| self.groups.group(id)) {
            group.replica().wake_paced(WakeReason::CatchUp);
        }
    }

    fn lose_leaders(&self, groups: Vec<GroupId>, patience: Duration) {
        for replica in groups
            .into_iter()
            .filter_map(|group| self.groups.replica(group))
        {
            replica.lose_leader(patience);
        }
    }
}
