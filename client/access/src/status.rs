//! Requests a cluster's status, and sends admin commands.
//!
//! If no master responds, the status is built from the nodes that do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use polyfs_collections::CompactCollect as _;
use polyfs_master::controller::health::Verdict;
use polyfs_master::operator::{Answer, Request};
use polyfs_master::status::{ClusterStatus, NodeState};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{ClusterId, GroupId, NodeId};
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::{HealthReason, List};
use polyfs_schema::mount_health::FIRST_REPORT_WITHIN;
use polyfs_schema::typed_reasons::TypedStatus;

use crate::Access;

/// How long to wait for the election of a master.
const ELECTION_WAIT: Duration = Duration::from_secs(4);

/// An admin command waits for an election, and for the new master to receive all heartbeats.
const COMMAND_WAIT: Duration = Duration::from_secs(12);

/// A new master receives all heartbeats within this time. Before that, it may report live nodes as down.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(1500);
/// The pause before a retry.
const PAUSE: Duration = Duration::from_millis(100);

/// A cluster's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterView {
    /// The master's report.
    Cluster(ClusterStatus),
    /// No master responds.
    Headless(Headless),
}

/// The status of a cluster without a master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Headless {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The nodes that respond, with their addresses.
    pub reachable: BTreeMap<NodeId, String>,
    /// The nodes that do not respond, with their addresses.
    pub unreachable: BTreeMap<NodeId, String>,
    /// The members' addresses according to the waypoints, if no node responds to identify them.
    pub nobody_at: Vec<String>,
    /// The groups for which no responding node knows a leader.
    pub unled: BTreeSet<GroupId>,
}

impl ClusterView {
    /// The reasons for the cluster's health, decoded from their texts. Prefer [`look_with_reasons`].
    #[must_use]
    pub fn reasons(&self) -> Vec<HealthReason> {
        match self {
            Self::Cluster(status) => status.reasons(),
            Self::Headless(left) => left.reasons(),
        }
    }
}

impl Headless {
    /// Why the cluster is unavailable.
    #[must_use]
    pub fn reasons(&self) -> Vec<HealthReason> {
        let missing = self.unreachable.iter();
        let missing = missing.map(|(node, at)| format!("{node} at {at}"));
        let missing: Vec<String> = missing.chain(self.nobody_at.iter().cloned()).collect();
        let reachable = self.reachable.len();
        let total = reachable + missing.len();
        let mut reasons = vec![HealthReason::MasterUnreachable { reachable, total }];
        if !missing.is_empty() {
            let nodes = missing.join(", ");
            reasons.push(HealthReason::NodesUnreachable { nodes });
        }
        let regions = self.unled.iter().filter(|group| **group != GroupId::MASTER);
        let named: Vec<GroupId> = regions.copied().collect();
        if !named.is_empty() {
            let regions = List { named, more: 0 };
            reasons.push(HealthReason::LeaderlessRegions { regions });
        }
        reasons.push(match reachable > 0 && missing.is_empty() {
            true => HealthReason::NoElection,
            false => HealthReason::RecoveryHint,
        });
        reasons
    }

    /// The released texts of [`Self::reasons`].
    #[must_use]
    pub fn why(&self) -> Vec<String> {
        self.reasons()
            .iter()
            .map(HealthReason::released_text)
            .collect()
    }
}

/// Sends an admin request to the master. `None` if none responds; a command may still have been executed.
pub async fn operate<R: Runtime>(access: &Access<R>, request: &Request) -> Option<Answer> {
    let now = || access.runtime().now().mono;
    let give_up = now() + COMMAND_WAIT;
    while now() < give_up {
        let within = access.links().deadline(ELECTION_WAIT);
        let asked = access.ask_master_within(MasterRequest::Operator(request.clone()), within);
        if let Some(MasterReply::Operator(answer)) = asked.await {
            return Some(answer);
        }
    }
    None
}

/// The members that are not down. A node is down if the master lacks its heartbeats, and it does not respond to this
/// process either. A check skips such a node instead of waiting for its timeouts.
pub async fn running_nodes<R: Runtime>(
    access: &Access<R>,
    status: &ClusterStatus,
) -> BTreeSet<NodeId> {
    let checks = status.nodes.iter().map(|node| async {
        let is_running = !matches!(node.state, NodeState::Silent | NodeState::Dead)
            || access.members_of(node.id).await.is_some();
        is_running.then_some(node.id)
    });
    let found = join_all(checks).await;
    found.into_iter().flatten().compact_collect()
}

/// How long to keep asking a master that may report this only because it is new.
fn settling_time(report: &TypedStatus) -> Duration {
    if report.status.health == Verdict::Unavailable {
        HEARTBEAT_WAIT
    } else if report.reasons.contains(&HealthReason::MasterNew) {
        FIRST_REPORT_WITHIN + PAUSE
    } else {
        Duration::ZERO
    }
}

/// Requests the cluster's status.
pub async fn look<R: Runtime>(access: &Access<R>) -> ClusterView {
    look_with_reasons(access).await.0
}

/// Requests the cluster's status, and the reasons for its health.
pub async fn look_with_reasons<R: Runtime>(access: &Access<R>) -> (ClusterView, Vec<HealthReason>) {
    let now = || access.runtime().now().mono;
    let mut give_up = now() + access.links().deadline(ELECTION_WAIT);
    // When a master first responded, and its latest report.
    let mut latest = None;
    while now() < give_up {
        let within = give_up
            .since(now())
            .max(access.links().deadline(REQUEST_DEADLINE));
        let reply = access
            .ask_master_within(MasterRequest::TypedStatus, within)
            .await;
        let Some(report) = reply.and_then(TypedStatus::from_reply) else {
            continue;
        };
        let since = latest.as_ref().map_or_else(now, |(since, _)| *since);
        let settled = since + settling_time(&report);
        if now() >= settled {
            return (ClusterView::Cluster(report.status), report.reasons);
        }
        give_up = give_up.max(settled + HEARTBEAT_WAIT);
        latest = Some((since, report));
        access.runtime().sleep(PAUSE).await;
    }
    if let Some((_, report)) = latest {
        return (ClusterView::Cluster(report.status), report.reasons);
    }
    let mut headless = Headless {
        cluster: access.cluster(),
        reachable: BTreeMap::new(),
        unreachable: BTreeMap::new(),
        nobody_at: Vec::new(),
        unled: BTreeSet::new(),
    };
    for (node, address) in access.links().addresses() {
        match access.members_of(node).await {
            Some(members) => {
                headless.reachable.insert(node, address);
                headless.unled.extend(members.unled);
            }
            None => drop(headless.unreachable.insert(node, address)),
        }
    }
    let reasons = headless.reasons();
    (ClusterView::Headless(headless), reasons)
}
