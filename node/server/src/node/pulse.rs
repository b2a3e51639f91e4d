//! One frame for all quiet groups of a pair of nodes, in the place of their heartbeats.
//!
//! Owns its sending, and what follows when it comes or stays away. Who is quiet is [`polyfs_raft::quiet`]'s to say.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Message;
use polyfs_raft::quiet::Pulse;
use polyfs_raft::replica::Replica;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::limits::{RAFT_ELECTION_MAX, RAFT_ELECTION_MIN, RAFT_HEARTBEAT};
use polyfs_schema::planted;

use super::Node;

impl<R: Runtime> Node<R> {
    /// For as long as the node runs; it waits for no disk.
    pub(super) async fn pulse_often(self) {
        while !self.is_stopped() {
            let before = self.runtime().now().mono;
            self.runtime().rest(RAFT_HEARTBEAT).await;
            if self.runtime().now().mono.since(before) > RAFT_ELECTION_MAX {
                // It has stood still, and others may lead by now: only who is awake finds that out.
                let led = self.inner.ground.lull.heartbeats().into_values();
                self.wake(led.flat_map(Pulse::into_keys).collect(), RAFT_ELECTION_MIN);
            }
            self.pulse();
        }
    }

    fn pulse(&self) {
        let (ground, now) = (&self.inner.ground, self.runtime().now().mono);
        ground
            .lull
            .set_replica_count(self.inner.groups.lock().len());
        // P2: a node whose disk stands still is to lose its leaders.
        if !ground.log.anything_stands_still() {
            for (node, pulse) in ground.lull.heartbeats() {
                if let Some(conn) = self.links().to(node) {
                    // Who does not hear it now hears the next, or wakes.
                    let _ = conn.send(&Message::Pulse(pulse), vec![]);
                } else if !planted!("cut_off_leader_sleeps_on") {
                    let led = pulse.into_keys().filter_map(|group| self.replica(group));
                    for leader in led.filter(|leader| self.is_cut_off(leader)) {
                        leader.wake(RAFT_ELECTION_MIN);
                    }
                }
            }
        }
        let forsaken = ground.lull.expired(now);
        if !forsaken.is_empty() && !planted!("quiet_group_never_wakes") {
            tracing::debug!(name: LogEvent::QuiescentGroupsWoken.name(), "waking quiescent groups: their leader's node is unreachable");
            self.wake(forsaken, Duration::ZERO);
        }
    }

    /// Whether others may elect a leader, and change the members, without this one hearing of it: on its word the master would
    /// destroy the replicas that it does not know. A quiet leader asks nobody, so connections speak for it.
    pub(crate) fn is_cut_off(&self, leader: &Replica<R>) -> bool {
        if leader.hears_majority() || planted!("cut_off_leader_reports") {
            return false;
        }
        let members = Arc::clone(&leader.metrics().borrow_watched().membership_config);
        let is_reached = |voter: &u64| {
            let node = self.links().node_of(leader.group(), ReplicaId(*voter));
            *voter == leader.id().0 || node.is_some_and(|node| self.links().reaches(node))
        };
        members.voter_ids().filter(is_reached).count() * 2 <= members.voter_ids().count()
    }

    /// Whether it has many replicas, and hardly any of them is awake.
    pub(crate) fn is_mostly_quiet(&self) -> bool {
        self.inner.ground.lull.is_mostly_quiescent()
    }

    /// A node says which quiet groups it leads.
    pub(crate) fn hear_pulse(&self, from: NodeId, pulse: Pulse) {
        let (lull, now) = (&self.inner.ground.lull, self.runtime().now().mono);
        // Their leaders are awake, and will be heard; or they are gone.
        self.wake(lull.receive(from, &pulse, now), RAFT_ELECTION_MIN);
        for (group, last) in lull.still_awake(from, pulse) {
            if let Some(replica) = self.replica(group) {
                replica.quiesce_follower(from, last);
            }
        }
    }

    fn wake(&self, groups: Vec<GroupId>, patience: Duration) {
        for replica in groups.into_iter().filter_map(|group| self.replica(group)) {
            replica.wake(patience);
        }
    }
}
