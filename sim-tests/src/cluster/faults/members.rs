//! Nodes that leave, by an order or for good, and what goes wrong around a split.

use polyfs_master::operator::{Answer, Order as Wish};
use polyfs_schema::ids::{GroupId, NodeId};

use super::Cluster;
use crate::cluster::checkers::vacating;
use crate::cluster::operator::DEAD_AFTER;
use crate::cluster::programs::Order;

/// Everything has left a node within so many seconds of when it may: a retired replica is missed for half a minute first.
const EMPTIED_AFTER: u64 = 120;
/// A removed node has heard so, and ended, within so many.
const ENDS_AFTER: u64 = 30;

impl Cluster {
    fn id_of(&self, number: usize) -> Option<NodeId> {
        Some(self.shared.nodes.lock().get(&number)?.identity().node)
    }

    /// Whether a node loses every replica that it can within so many seconds. If not, that breaks an invariant.
    async fn is_emptied(&self, node: NodeId, seconds: u64) -> bool {
        let holds_nothing = || {
            let status = self.shared.status.lock();
            let status = status.1.as_ref();
            status.is_some_and(|status| vacating::is_vacated(node, status, &self.shared))
        };
        self.shared.status.lock().1 = None;
        let is_emptied = self.soon(seconds, holds_nothing).await;
        if !is_emptied {
            let status = self.shared.status.lock().1.clone();
            self.shared
                .laws
                .break_one(format!("{node} keeps its replicas: {status:#?}"));
        }
        is_emptied
    }

    /// The machine comes back as another node, with an empty disk.
    async fn remove(&self, number: usize, node: NodeId) -> bool {
        self.shared.rotten.lock().insert(number);
        let answer = self.order_master(Wish::Remove { node, force: false }).await;
        let is_removed = matches!(answer, Answer::Done { .. });
        *self.shared.removed.lock() += usize::from(is_removed);
        is_removed
    }

    pub(super) async fn drain(&self, number: usize) {
        let Some(node) = self.id_of(number) else {
            return;
        };
        if let Answer::Refused(_) = self.order_master(Wish::Drain { node, force: false }).await {
            return self.shared.seen.mark("drain refused");
        }
        if self.below(4) == 0 {
            self.a_while(1, 4_000).await;
        } else if self.is_emptied(node, EMPTIED_AFTER).await {
            self.shared.seen.mark("node drained");
            if self.below(2) == 0 && self.remove(number, node).await {
                let has_ended = || !self.machines.nodes[number].is_running();
                if !self.soon(ENDS_AFTER, has_ended).await {
                    self.shared
                        .laws
                        .break_one(format!("{node} was removed, and goes on"));
                }
                return;
            }
        }
        self.order_master(Wish::Undrain { node }).await;
    }

    /// Until its replicas are elsewhere. Then it comes back late, or its disk is gone for good.
    pub(in crate::cluster) async fn lose(&self, number: usize) {
        let Some(node) = self.id_of(number) else {
            return;
        };
        self.power_off(number);
        if self
            .is_emptied(node, DEAD_AFTER.as_secs() + EMPTIED_AFTER)
            .await
        {
            self.shared.seen.mark("lost node replaced");
        }
        if self.below(2) == 0 {
            self.shared.seen.mark("dead node came back");
            self.machines.nodes[number].restart();
        } else {
            self.remove(number, node).await;
        }
    }

    /// Whether some region splits soon.
    async fn provoke_split(&self) -> bool {
        let before = self.shared.groups();
        *self.shared.splits_wanted.lock() = true;
        let has_split = self
            .soon(12, || !self.shared.groups().is_subset(&before))
            .await;
        *self.shared.splits_wanted.lock() = false;
        has_split
    }

    /// When the new replicas have just given their first votes.
    pub(super) async fn cut_birth(&self) {
        if self.provoke_split().await {
            self.a_while(1, 300).await;
            let dark = self.most_nodes();
            dark.iter().for_each(|number| self.power_off(*number));
            self.shared.seen.mark("power cut during a split");
            self.a_while(1, 2_000).await;
            dark.iter()
                .for_each(|number| self.machines.nodes[*number].restart());
        }
    }

    /// The master hears it, and misses the new replicas there.
    pub(super) async fn lag_behind_split(&self, number: usize) {
        let (nodes, master) = (&self.machines.nodes, self.shared.leader(GroupId::MASTER));
        // The master cannot be the node that lags.
        let number = (number + usize::from(master == Some(number))) % nodes.len();
        let others = (0..nodes.len()).filter(|other| *other != number && Some(*other) != master);
        let others: Vec<_> = others.map(|other| &nodes[other]).collect();
        nodes.iter().for_each(|node| self.disturb(node));
        self.world.network().partition(&[&nodes[number]], &others);
        self.world.network().set_relaying(&nodes[number], false);
        if master != Some(number) && self.provoke_split().await {
            self.a_while(4_000, 6_000).await;
            self.shared.seen.mark("split while a node lagged");
        }
        self.world.network().set_relaying(&nodes[number], true);
        for other in others {
            self.world.network().heal_between(&nodes[number], other);
        }
    }

    /// A node is away during a split, and comes back to logs that have it no more.
    pub(super) async fn miss_split(&self, number: usize) {
        self.power_off(number);
        if self.provoke_split().await {
            self.a_while(500, 1_000).await;
            for other in (0..self.plan.nodes).filter(|other| *other != number) {
                self.order(other, Order::Purge);
            }
            self.a_while(1_500, 2_500).await;
        }
        self.machines.nodes[number].restart();
        self.a_while(4_000, 6_000).await;
    }
}
