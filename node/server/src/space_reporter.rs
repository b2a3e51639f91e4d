//! Sends the master the measurements of the regions that this node leads. It never scans or wakes a region.

use std::sync::Arc;
use std::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::space::SpaceReport;
use polyfs_schema::volume::{VolumeReply, VolumeRequest};

use crate::context::Context;
use crate::groups::Groups;
use crate::master_client::MasterClient;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// An empty report at this interval detects a new master on the same node.
const IDLE_INTERVAL: Duration = Duration::from_secs(9);
/// A report ends with the region that reaches this many rows, about 10 kB, so that it passes a slow link in time.
const ROWS_PER_REPORT: usize = 1024;

/// Runs until the node stops.
pub(crate) async fn run<R: Runtime>(
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
) {
    // The index of each measurement that the master's ledger has.
    let (mut delivered, mut ledger) = (SortedMap::new(), None);
    let (mut due, mut master, mut has_more) = (Instant::default(), None, false);
    while !context.is_stopped() {
        if !std::mem::take(&mut has_more) {
            let interval = CHECK_INTERVAL + groups.scan_interval() * 4;
            context.runtime().rest(interval).await;
        }
        if context.links().gate().level().is_none() {
            continue;
        }
        let (report, is_partial) = changes(&groups, &delivered);
        let (now, target) = (context.runtime().now().mono, master_client.master_node());
        if report.is_empty() && now < due && master == target {
            continue;
        }
        let sent = Vec::from_iter(report.iter().map(|(group, it)| (*group, it.index)));
        let request = Request::Volume(VolumeRequest::ReportSpace(report));
        let reply = master_client.ask_master(MasterRequest::Operator(request));
        if let Some(MasterReply::Operator(Answer::Volume(VolumeReply::SpaceLedger(id)))) =
            reply.await
        {
            let is_new = ledger.replace(id) != Some(id);
            if is_new {
                delivered.clear();
            }
            delivered.extend(sent);
            if delivered.len() > groups.lock().len() {
                delivered.retain(|id, _| groups.lock().contains_key(id));
            }
            (due, master, has_more) = (now + IDLE_INTERVAL, target, is_new || is_partial);
        }
    }
}

/// The next measurements to deliver, and whether more may remain.
fn changes<R: Runtime>(
    groups: &Groups<R>,
    delivered: &SortedMap<GroupId, u64>,
) -> (SpaceReport, bool) {
    let (mut report, mut rows) = (SpaceReport::new(), 0);
    for group in groups.all() {
        let replica = group.replica();
        if let Some(space) = replica.state().space()
            && delivered.get(&replica.group()) != Some(&space.index)
            && replica.is_leader()
        {
            rows += space.rows.len();
            report.push((replica.group(), Arc::unwrap_or_clone(space)));
            if rows >= ROWS_PER_REPORT {
                return (report, true);
            }
        }
    }
    (report, false)
}
