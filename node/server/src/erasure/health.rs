//! A node's mailbox between the master and its leaders of data regions.

use std::sync::Arc;

use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_master::erasure::PLAN_LIFE;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::shard_health::{RegionShards, SealPlan, ShardReport};
use polyfs_schema::time::Instant;

use crate::context::Context;
use crate::groups::Groups;
use crate::master_client::MasterClient;

/// Keeps a response within one frame. The remaining regions go in the next.
const ROWS_MAX: usize = 16_384;

/// The latest plan, and the latest count of each region.
#[derive(Debug, Default)]
pub struct SealExchange(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    plan: Option<(Instant, Arc<SealPlan>)>,
    counts: ShardReport,
    /// The region that the next response starts with.
    next: GroupId,
    scrub_requests: u64,
}

impl SealExchange {
    /// `None` if the cluster has never used erasure coding, or the last plan has expired.
    #[must_use]
    pub fn plan(&self, now: Instant) -> Option<Arc<SealPlan>> {
        let (received, plan) = self.0.lock().plan.clone()?;
        (now.since(received) < PLAN_LIFE).then_some(plan)
    }

    /// Replaces a region's count. It is reported while this node leads the region in that term and epoch.
    pub fn publish(&self, group: GroupId, count: RegionShards) {
        self.0.lock().counts.insert(group, count);
    }

    /// Rises whenever the leaders should check that their shards exist.
    #[must_use]
    pub fn scrub_requests(&self) -> u64 {
        self.0.lock().scrub_requests
    }

    pub(crate) fn request_scrub(&self) {
        self.0.lock().scrub_requests += 1;
    }
}

/// Accepts the master's plans, and reports the shards of the regions led here.
pub(crate) struct ShardReporter<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
    seal_exchange: Arc<SealExchange>,
}

impl<R: Runtime> ShardReporter<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
        seal_exchange: &Arc<SealExchange>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
            seal_exchange: Arc::clone(seal_exchange),
        })
    }

    /// Serves [`polyfs_net::wire::Call::SealPlan`].
    pub(crate) fn respond(&self, plan: SealPlan) -> ShardReport {
        let now = self.context.runtime().now().mono;
        let mut led = std::collections::BTreeMap::new();
        for group in self.groups.all() {
            let replica = group.replica();
            if replica.is_leader()
                && let Some(region) = replica.state().descriptor()
            {
                let term = replica.metrics().borrow_watched().current_term;
                led.insert(replica.group(), (term, region.epoch));
            }
        }
        // A process that was paused finds outdated plans in its socket.
        let is_timely = self.master_client.contact().is_recent(now);
        let state = &mut *self.seal_exchange.0.lock();
        if is_timely
            && state
                .plan
                .as_ref()
                .is_none_or(|(_, old)| old.version < plan.version)
        {
            state.plan = Some((now, Arc::new(plan)));
        }
        state
            .counts
            .retain(|group, it| led.get(group) == Some(&(it.term, it.epoch)));
        let (mut report, mut rows) = (ShardReport::new(), 0);
        for (group, count) in state
            .counts
            .range(state.next..)
            .chain(state.counts.range(..state.next))
        {
            if rows >= ROWS_MAX {
                state.next = *group;
                break;
            }
            rows += 1 + count.stripes.len() + count.shards.len();
            report.insert(*group, count.clone());
        }
        report
    }
}
