//! What happens to groups at awkward moments: other leaders, purged logs and snapshots, members that are not there.

use openraft_rt::watch::WatchReceiver as _;
use polyfs_master::controller::Directive;
use polyfs_runtime_sim::LinkSettings;
use polyfs_schema::ids::{GroupId, ReplicaId};

use super::Cluster;
use crate::cluster::programs::Order;

/// An id that no master draws in a run.
const UNBORN: ReplicaId = ReplicaId(1 << 40);
/// A snapshot is on its way for a while at this rate.
const BYTES_PER_SECOND: u64 = 2 << 20;

impl Cluster {
    pub(in crate::cluster) fn order(&self, number: usize, order: Order) {
        self.shared
            .orders
            .lock()
            .entry(number)
            .or_default()
            .push(order);
    }

    /// To any other voter, be it behind, or down.
    pub(super) async fn hand_over(&self, number: usize) {
        let groups = self.shared.led_only_by(number);
        for group in groups.iter().copied() {
            let heirs = self.other_voters(number, group);
            let to = heirs[self.below(heirs.len())];
            self.order(number, Order::Obey(Directive::TransferLeader { group, to }));
        }
        let has_moved =
            |group: &GroupId| self.shared.leader(*group).is_some_and(|now| now != number);
        // Sooner than an election would begin.
        if self.soon(1, || groups.iter().any(has_moved)).await {
            self.shared.seen.mark("leadership handed over");
        }
    }

    /// Makes a node the master again, if it votes.
    pub(in crate::cluster) async fn hand_back(&self, number: usize) {
        let group = GroupId::MASTER;
        let heir = {
            let nodes = self.shared.nodes.lock();
            nodes.get(&number).and_then(|node| node.replica(group))
        };
        let (Some(heir), Some(master)) = (heir, self.shared.leader(group)) else {
            return;
        };
        let to = heir.id();
        drop(heir);
        if master != number {
            self.order(master, Order::Obey(Directive::TransferLeader { group, to }));
            self.soon(3, || self.shared.leader(group) == Some(number))
                .await;
        }
    }

    fn other_voters(&self, number: usize, group: GroupId) -> Vec<ReplicaId> {
        let leader = self.shared.nodes.lock()[&number].replica(group);
        let leader = leader.expect("it leads");
        let metrics = leader.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.voter_ids().map(ReplicaId);
        voters.filter(|voter| *voter != leader.id()).collect()
    }

    pub(super) async fn cut_snapshot(&self, number: usize) {
        let receiver = &self.machines.nodes[number];
        self.power_off(number);
        self.a_while(3_000, 5_000).await;
        let narrow = LinkSettings {
            bytes_per_second: Some(BYTES_PER_SECOND),
            ..self.plan.ways()
        };
        for other in (0..self.plan.nodes).filter(|other| *other != number) {
            self.order(other, Order::Purge);
            self.world
                .network()
                .set_link(&self.machines.nodes[other], receiver, narrow.clone());
        }
        self.a_while(500, 1_000).await;
        receiver.restart();
        let receives = || {
            let nodes = self.shared.nodes.lock();
            let groups = nodes.get(&number).map(|node| node.groups());
            (groups.iter().flatten()).any(|it| it.replica().received_bytes() > 0)
        };
        if self.soon(5, receives).await {
            let victim = match self.below(3) {
                0 => number,
                _ => self.victim(super::Fault::LeaderCrash),
            };
            if victim == number {
                self.shared.seen.mark("power cut during a snapshot");
            }
            self.note(format!("the power of node {victim} fails"));
            self.power_off(victim);
            self.a_while(1, 4_000).await;
            self.machines.nodes[victim].restart();
        }
        self.world.network().set_all(self.plan.ways());
    }

    /// No message of the consensus makes a replica (P1, P5).
    pub(super) async fn feed_unborn(&self, number: usize) {
        let other = (number + 1) % self.plan.nodes;
        let host = self.shared.nodes.lock().get(&other).cloned();
        let (Some(group), Some(host)) = (self.shared.led_only_by(number).pop(), host) else {
            return;
        };
        let refused = || {
            self.shared
                .seen
                .marks()
                .times("frame for an absent replica refused")
        };
        let (before, replica, node) = (refused(), UNBORN, host.identity().node);
        self.order(
            number,
            Order::Obey(Directive::AddLearner {
                group,
                replica,
                node,
            }),
        );
        // The master removes learners that it has not placed.
        self.a_while(2_000, 3_000).await;
        if host.replica(group).is_some_and(|held| held.id() == UNBORN) {
            self.shared.laws.break_one(format!(
                "a message has made a replica: of {group} on node {other}"
            ));
        } else if refused() > before {
            self.shared.seen.mark("unborn replica refused");
        }
    }
}
