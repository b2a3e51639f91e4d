//! Gathers the input of [`Tolerance`] from the master and the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use polyfs_collections::CompactCollect as _;
use polyfs_master::tolerance::{RunningNode, Tolerance};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::diagnosis::Quorum;
use polyfs_schema::ids::NodeId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::RefusalReason;
use polyfs_schema::relay::Routes;
use polyfs_schema::status::{ClusterStatus, NodeState, Verdict};

use crate::Access;
use crate::diagnosis::{self, Response};
use crate::status::{ClusterView, look};

/// A master needs 5 s to notice that a replica has begun to lag, so its answer must hold for longer.
const SETTLE_TIME: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_secs(1);
const QUICK_TIMEOUT: Duration = Duration::from_secs(1);
/// Pings grow with the square of the nodes.
const PROBED_NODES_MAX: usize = 9;

/// How much an assessment may cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// As [`Self::Normal`], but a node counts as stopped unless it responds within about a second.
    Quick,
    /// Links are probed only in small clusters.
    Normal,
    /// All links are probed.
    Full,
}

/// The best round trip of each pair of nodes, with the lower ID first; `None` if neither reached the other.
pub type RoundTrips = BTreeMap<(NodeId, NodeId), Option<Duration>>;

/// What may stop now, and the measurements behind that.
#[derive(Clone, Debug)]
pub struct Assessment {
    /// The result. It knows no waypoints.
    pub tolerance: Tolerance,
    /// The responses of the running nodes.
    pub responses: BTreeMap<NodeId, Response>,
    /// The probed links.
    pub round_trips: RoundTrips,
}

/// Asks the nodes that are up according to `view`. It works without a quorum, and with nodes of any release.
pub async fn assess<R: Runtime>(
    access: &Access<R>,
    view: &ClusterView,
    depth: Depth,
) -> Assessment {
    let up = nodes_up(view);
    let ids = Vec::from_iter(up.iter().map(|it| it.0));
    let timeout = match depth {
        Depth::Quick => QUICK_TIMEOUT,
        Depth::Normal | Depth::Full => diagnosis::TIMEOUT,
    };
    let responses = diagnosis::survey_within(access, &ids, &[], timeout).await;
    let mut volumes = BTreeMap::new();
    let (quorums, is_estimate) = match view {
        ClusterView::Cluster(status) if status.health != Verdict::Unavailable => {
            match responses.get(&status.master).map(|it| &it.diagnosis) {
                Some(Some(master)) => match crate::placement::status(access).await {
                    Some(placement) => {
                        volumes = placement.volumes;
                        (master.quorums.clone(), false)
                    }
                    None => Default::default(),
                },
                Some(None) => (estimate(access, status).await, true),
                None => Default::default(),
            }
        }
        _ => Default::default(),
    };
    let mut running = Vec::new();
    for (id, address, zone) in up {
        let diagnosis = responses.get(&id).map(|it| it.diagnosis.as_ref());
        running.extend(diagnosis.map(|it| RunningNode::new(id, address, zone, it)));
    }
    let mut tolerance = Tolerance::new(running, Vec::from_iter(quorums), is_estimate);
    for volume in volumes.into_values() {
        tolerance.add_unreplicated(volume.name, &volume.depends_on);
    }
    let ids = Vec::from_iter(responses.keys().copied());
    let round_trips = match depth == Depth::Full || ids.len() <= PROBED_NODES_MAX {
        true => round_trips(&diagnosis::survey(access, &ids, &ids).await),
        false => RoundTrips::new(),
    };
    for ((one, other), _) in round_trips.iter().filter(|(_, time)| time.is_none()) {
        tolerance.cut_link(*one, *other);
    }
    // After the pings, which find relays for links that were not in use.
    let relayed = routes(access, &ids, false, timeout).await;
    if relayed.values().any(|it| !it.relayed.is_empty()) {
        let mut all = routes(access, &ids, true, timeout).await;
        for (node, first) in relayed {
            all.entry(node).or_insert(first);
        }
        tolerance.set_routes(&all);
    }
    Assessment {
        tolerance,
        responses,
        round_trips,
    }
}

/// Returns after a few seconds in which all data would have stayed available without these nodes. It ignores waypoints.
///
/// # Errors
/// The first obstacle, at once. [`RefusalReason::StopsSoleReplica`] takes the same few seconds, because upgrades accept it.
pub async fn ok_to_stop<R: Runtime>(
    access: &Access<R>,
    nodes: &[NodeId],
) -> Result<(), RefusalReason> {
    let mut safe_since = None;
    loop {
        let view = look(access).await;
        if let ClusterView::Cluster(status) = &view
            && let Some(node) =
                (nodes.iter()).find(|id| status.nodes.iter().all(|it| it.id != **id))
        {
            return Err(RefusalReason::UnknownNode { node: *node });
        }
        let result = assess(access, &view, Depth::Normal)
            .await
            .tolerance
            .check(nodes);
        if !matches!(result, Ok(()) | Err(RefusalReason::StopsSoleReplica { .. })) {
            return result;
        }
        let now = access.runtime().now().mono;
        if now.since(*safe_since.get_or_insert(now)) >= SETTLE_TIME {
            return result;
        }
        access.runtime().sleep(POLL).await;
    }
}

/// The routes of those nodes that respond in time and can relay.
async fn routes<R: Runtime>(
    access: &Access<R>,
    nodes: &[NodeId],
    with_direct: bool,
    timeout: Duration,
) -> BTreeMap<NodeId, Routes> {
    let ask = |node: NodeId| async move {
        if access.here(node).is_some() {
            return Some((node, access.links().routes(with_direct, None)));
        }
        let conn = access.links().reach(node).await?;
        let call = Call::Routes { with_direct };
        match conn.call(call, vec![]).await.ok()?.0 {
            Reply::Routes(routes) => Some((node, routes)),
            _ => None,
        }
    };
    let (timeout, mut requests) = (access.links().deadline(timeout), Vec::new());
    for node in nodes {
        requests.push(access.in_time(timeout, ask(*node)));
    }
    let responses = join_all(requests).await.into_iter();
    responses.flatten().flatten().compact_collect()
}

/// The ID, address and zone of each.
fn nodes_up(view: &ClusterView) -> Vec<(NodeId, &str, &str)> {
    match view {
        ClusterView::Cluster(status) => (status.nodes.iter())
            .filter(|it| !matches!(it.state, NodeState::Silent | NodeState::Dead))
            .map(|it| (it.id, it.address.as_str(), it.zone.as_str()))
            .collect(),
        ClusterView::Headless(left) => (left.reachable.iter())
            .map(|(id, address)| (*id, address.as_str(), ""))
            .collect(),
    }
}

fn round_trips(responses: &BTreeMap<NodeId, Response>) -> RoundTrips {
    let mut links = RoundTrips::new();
    for (node, response) in responses {
        for (peer, time) in response.diagnosis.iter().flat_map(|it| &it.round_trips) {
            let best = links
                .entry((*node.min(peer), *node.max(peer)))
                .or_insert(*time);
            *best = best.iter().chain(time).min().copied();
        }
    }
    links
}

/// Takes every replica for a voter, unless it is the destination of a move.
async fn estimate<R: Runtime>(access: &Access<R>, status: &ClusterStatus) -> BTreeSet<Quorum> {
    let Some(MasterReply::Map { lines, .. }) = access.ask_master(MasterRequest::Map).await else {
        return BTreeSet::new();
    };
    let majority = |voters: BTreeSet<NodeId>| Quorum {
        needed: voters.len() / 2 + 1,
        voters,
    };
    let mut quorums = BTreeSet::from([majority(status.mrg.members.iter().copied().collect())]);
    for line in lines {
        let mut voters: BTreeSet<_> = line.replicas.iter().map(|it| it.node).compact_collect();
        for moving in status.moves.iter().filter(|it| it.group == line.group) {
            voters.remove(&moving.to);
        }
        quorums.insert(majority(voters));
    }
    quorums
}
