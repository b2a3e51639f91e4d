//! Reports the usage of a node's metadata regions to the master, and receives the quotas in return.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft_rt::{AsyncRuntime as _, Select2};
use polyfs_access::volume::{IDLE_REPORT_INTERVAL, REPORT_INTERVAL};
use polyfs_collections::CompactCollect as _;
use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_schema::ids::GroupId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::request::Space;
use polyfs_schema::time::Instant;
use polyfs_schema::volume::{RegionUsage, UsageReport, VolumeReply, VolumeRequest};

use crate::context::Context;
use crate::groups::Groups;
use crate::master_client::MasterClient;
use crate::quotas::{LedRegion, Quotas};

/// Keeps a report within one frame. The remaining regions go in the next.
const ROWS_MAX: usize = 32_768;

/// The usage reports of one node.
pub(crate) struct UsageReporter<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
    quotas: Arc<Quotas>,
}

impl<R: Runtime> UsageReporter<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
        quotas: &Arc<Quotas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
            quotas: Arc::clone(quotas),
        })
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let runtime = self.context.runtime();
        // The applied index of each region that the master is known to have.
        let mut delivered = BTreeMap::new();
        // A region never changes its space, so each data region is examined only once.
        let mut data_regions = BTreeSet::<GroupId>::new();
        let (mut due, mut master) = (Instant::default(), None);
        while !self.context.is_stopped() {
            let woken = R::Async::select2(
                self.quotas.outdated.notified(),
                runtime.rest(REPORT_INTERVAL),
            )
            .await;
            if self.context.links().gate().level().is_none() {
                continue;
            }
            let now = runtime.now().mono;
            if master != self.master_client.master_node() {
                (master, due) = (self.master_client.master_node(), now);
                delivered.clear();
            }
            if data_regions.len() > self.groups.lock().len() {
                data_regions.retain(|id| self.groups.lock().contains_key(id));
            }
            let led = self
                .groups
                .all_except(data_regions.iter().copied())
                .iter()
                .filter_map(|group| measure(group.replica(), &mut data_regions))
                .compact_collect();
            let report = report(&led, &delivered);
            if report.changed.is_empty() && now < due && matches!(woken, Select2::Second(())) {
                continue;
            }
            let sent = report.led.clone();
            let reply = self
                .master_client
                .ask_master(MasterRequest::Operator(Request::Volume(
                    VolumeRequest::Report(report),
                )))
                .await;
            due = now;
            let Some(MasterReply::Operator(Answer::Volume(VolumeReply::Quotas(update)))) = reply
            else {
                continue;
            };
            delivered = sent;
            delivered.retain(|group, _| !update.missing.contains(group));
            if let Some(table) = update.table {
                if table.limited.is_empty() {
                    due = now + IDLE_REPORT_INTERVAL - REPORT_INTERVAL / 2;
                }
                self.quotas.update(table, led.into_values().collect());
            }
        }
    }
}

/// `None` unless the replica leads a metadata region whose inodes are counted. Adds a data region to `data_regions`.
fn measure<R: Runtime>(
    replica: &Replica<R>,
    data_regions: &mut BTreeSet<GroupId>,
) -> Option<(GroupId, LedRegion)> {
    let state = replica.state();
    // Read first: if an entry is applied meanwhile, the next report has a higher index and replaces this one.
    let index = state.record().applied?.index();
    let region = state.descriptor()?;
    if region.space != Space::Meta {
        data_regions.insert(replica.group());
        return None;
    }
    let counter = replica
        .is_leader()
        .then(|| Arc::clone(state.inode_counter()))?;
    let volumes = counter.read(|tally| tally.volumes().compact_collect())?;
    let reported = RegionUsage {
        epoch: region.epoch,
        index,
        volumes,
    };
    Some((replica.group(), LedRegion { counter, reported }))
}

fn report(led: &BTreeMap<GroupId, LedRegion>, delivered: &BTreeMap<GroupId, u64>) -> UsageReport {
    let (mut report, mut rows) = (UsageReport::default(), 0);
    for (group, LedRegion { reported, .. }) in led {
        report.led.insert(*group, reported.index);
        if delivered.get(group) != Some(&reported.index) && rows < ROWS_MAX {
            rows += reported.volumes.len();
            report.changed.insert(*group, reported.clone());
        }
    }
    report
}
