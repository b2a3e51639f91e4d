//! The operator of an elastic world: keeps regions splitting while faults come and go, and changes how many copies there are.
//!
//! Owns the settings of a run. Deliberately places and cuts nothing: the master does.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{Either, select};
use polyfs_master::operator::{Answer, Order as Wish};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{MRG_REPLICAS_GOAL, REGION_REPLICAS_GOAL};

use super::checkers::vacating;
use super::programs::Order;
use super::{Cluster, POLL_INTERVAL};

/// Longer than any fault of a node that is to come back.
pub(super) const DEAD_AFTER: Duration = Duration::from_secs(20);
/// Regions are cut at this size at first, and at half of that whenever there are too few.
const SIZE_FIRST: u64 = 4 << 20;
const SIZE_MIN: u64 = 1 << 10;
/// Nothing here is cut at this.
const SIZE_NEVER: u64 = 1 << 30;
/// The master has looked twice by then.
const PAUSE: Duration = Duration::from_millis(2500);
/// One more group is wanted after each such time of work.
const GROWTH: Duration = Duration::from_secs(6);
/// An order is answered within this, or given again.
const PATIENCE: Duration = Duration::from_secs(3);

impl Cluster {
    /// Gives an order through any node, until the master answers.
    pub(super) async fn order_master(&self, wish: Wish) -> Answer {
        loop {
            let (answer, answered) = oneshot::channel();
            self.order(
                self.below(self.plan.nodes),
                Order::Tell(wish.clone(), answer),
            );
            match select(answered, Box::pin(self.world.sleep(PATIENCE))).await {
                Either::Left((Ok(answer), _)) => {
                    self.note(format!("{wish:?}: {answer:?}"));
                    return answer;
                }
                Either::Left((Err(_), _)) | Either::Right(_) => {
                    self.world.sleep(POLL_INTERVAL).await
                }
            }
        }
    }

    pub(super) async fn set(&self, name: &str, value: impl ToString) {
        let (name, value) = (name.to_owned(), value.to_string());
        let answer = self.order_master(Wish::Set { name, value }).await;
        assert!(matches!(answer, Answer::Done { .. }), "{answer:?}");
    }

    /// Beside the work, for as long as that lasts.
    pub(super) async fn operate(&self) {
        let Some(groups_max) = self.plan.elastic else {
            return std::future::pending().await;
        };
        self.set("dead_after", format!("{}s", DEAD_AFTER.as_secs()))
            .await;
        let (began, first) = (self.world.now(), self.shared.groups().len());
        let (mut size, mut told) = (SIZE_FIRST, SIZE_NEVER);
        loop {
            let grown = (self.world.now() - began).div_duration_f64(GROWTH);
            let groups = self.shared.groups().len();
            let is_due = (groups.saturating_sub(first) as f64) < grown;
            if is_due && groups < groups_max || *self.shared.splits_wanted.lock() {
                size = (size / 2).max(SIZE_MIN);
            }
            let is_enough = groups >= groups_max && !*self.shared.splits_wanted.lock();
            let wanted = if is_enough { SIZE_NEVER } else { size };
            if std::mem::replace(&mut told, wanted) != wanted {
                self.set("region_size", wanted).await;
            }
            if self.plan.nodes >= MRG_REPLICAS_GOAL && self.below(12) == 0 {
                let name = ["replicas", "master_replicas"][self.below(2)];
                self.set(name, [3, 5][self.below(2)]).await;
                self.shared.seen.mark("number of copies changed");
            }
            self.world.sleep(PAUSE).await;
        }
    }

    /// Nothing splits or moves any more when this returns: which nodes may go for good is judged by where the votes are.
    pub(super) async fn stabilise(&self) {
        if self.plan.elastic.is_none() {
            return;
        }
        self.set("region_size", SIZE_NEVER).await;
        self.set("replicas", REGION_REPLICAS_GOAL).await;
        self.set("master_replicas", MRG_REPLICAS_GOAL).await;
        let mut removed = BTreeSet::new();
        for _ in 0..2 {
            self.world.sleep(PAUSE).await;
            self.until_replicated(&mut removed).await;
        }
    }

    /// Waits until every group has all its replicas. Where only the operator can bring that about, it follows the advice of the
    /// status and removes the node.
    async fn until_replicated(&self, removed: &mut BTreeSet<NodeId>) {
        let is_replicated = || {
            let status = self.shared.status.lock();
            let status = status.1.as_ref();
            status.is_some_and(|it| it.moves.is_empty() && it.regions.under_replicated == 0)
        };
        let give_up = self.world.now() + super::PATIENCE;
        while !is_replicated() {
            if self.world.now() >= give_up {
                self.fail_liveness("moves end");
            }
            if let Some(node) = self.irreplaceable_node().filter(|it| !removed.contains(it))
                && let Answer::Done { .. } =
                    self.order_master(Wish::Remove { node, force: false }).await
            {
                removed.insert(node);
                *self.shared.removed.lock() += 1;
            }
            self.restart_stopped();
            self.world.sleep(POLL_INTERVAL).await;
        }
    }

    /// A member whose disk is gone for good, and whose voters no node is free to replace.
    fn irreplaceable_node(&self) -> Option<NodeId> {
        let running = Vec::from_iter(
            self.shared
                .nodes
                .lock()
                .values()
                .map(|it| it.identity().node),
        );
        let status = self.shared.status.lock();
        let status = status
            .1
            .as_ref()
            .filter(|_| running.len() == self.plan.nodes)?;
        let mut gone = status
            .nodes
            .iter()
            .map(|it| it.id)
            .filter(|it| !running.contains(it));
        gone.find(|it| vacating::awaits_replacement(*it, status, &self.shared))
    }
}
