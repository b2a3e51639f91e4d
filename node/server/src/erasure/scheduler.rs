//! Tracks the data regions that this node leads, keeps their reports current, and gives them turns.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc;
use openraft_rt::{AsyncRuntime as _, Select2};
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_net::runtime::Runtime;
use polyfs_region::erasure::{Pacer, Roster};
use polyfs_schema::ids::GroupId;

use super::leadership::Leadership;
use super::region::LedRegion;
use crate::erasure::context::ErasureContext;

const TICK: Duration = Duration::from_secs(1);
/// The turns that run at a time. Each holds one batch of blocks in memory.
const TURNS_MAX: usize = 2;

struct Scheduler<R: Runtime> {
    node: Arc<ErasureContext<R>>,
    roster: Roster,
    pacer: Arc<Mutex<Pacer>>,
    waiting: SortedMap<GroupId, LedRegion<R>>,
    /// The regions in a turn, with their numbers of shards.
    running: SortedMap<GroupId, u64>,
    finished: mpsc::UnboundedSender<(GroupId, LedRegion<R>)>,
}

/// Runs until the node stops. Without a plan from the master, it reads and sends nothing.
pub(crate) async fn run<R: Runtime>(node: Arc<ErasureContext<R>>) {
    let (finished, mut returns) = mpsc::unbounded();
    let mut scheduler = Scheduler {
        node: Arc::clone(&node),
        roster: Roster::default(),
        pacer: Arc::default(),
        waiting: SortedMap::new(),
        running: SortedMap::new(),
        finished,
    };
    while !node.context.is_stopped() {
        let woken = R::Async::select2(returns.next(), node.context.runtime().rest(TICK)).await;
        if let Select2::First(Some((group, region))) = woken {
            scheduler.running.remove(&group);
            scheduler.waiting.insert(group, region);
        }
        let now = node.context.runtime().now().mono;
        if let Some(plan) = node.seal_exchange.plan(now) {
            scheduler.roster.update(now, plan);
            scheduler.follow_leaderships();
            for region in scheduler.waiting.values_mut() {
                region.refresh(&scheduler.roster).await;
            }
            scheduler.start_turns();
        }
    }
}

impl<R: Runtime> Scheduler<R> {
    fn follow_leaderships(&mut self) {
        self.waiting.retain(|_, it| it.is_led());
        for group in self.node.groups.all() {
            let id = group.replica().group();
            let is_known = self.waiting.contains_key(&id) || self.running.contains_key(&id);
            if !is_known && let Some(leader) = Leadership::of(&self.node, &group) {
                self.waiting
                    .insert(id, LedRegion::new(leader, Arc::clone(&self.pacer)));
            }
        }
    }

    fn start_turns(&mut self) {
        let now = self.node.context.runtime().now().mono;
        let waiting = self.waiting.values().map(LedRegion::shards);
        let led_shards: u64 = waiting.chain(self.running.values().copied()).sum();
        while self.running.len() < TURNS_MAX {
            let ranks = self
                .waiting
                .iter()
                .filter_map(|(id, it)| Some((it.rank(now)?, *id)));
            let Some((_, id)) = ranks.min() else {
                return;
            };
            let mut region = self.waiting.remove(&id).expect("it was just ranked");
            self.running.insert(id, region.shards());
            let (roster, finished) = (self.roster.clone(), self.finished.clone());
            self.node.context.runtime().spawn(async move {
                region.take_turn(&roster, led_shards).await;
                drop(finished.unbounded_send((id, region)));
            });
        }
    }
}
