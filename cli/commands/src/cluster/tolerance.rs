//! What may stop now, for status, doctor, the console, metrics and the `node` commands.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use futures::future::join_all;
use polyfs_access::status::ClusterView;
use polyfs_access::tolerance::{self, Assessment, Depth};
use polyfs_master::tolerance::{FailureDomain, Tolerance};
use polyfs_net::waypoint::probe;
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_schema::host::Installation;
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::List;
use serde::Serialize;
use tokio::time::timeout;

use crate::cluster::ClusterAccess;
use crate::cluster::hosts::Hosts;

/// For resolving a name, or probing a waypoint.
const TIMEOUT: Duration = Duration::from_secs(1);
const VOLUMES_NAMED_MAX: usize = 8;

/// Assesses the nodes and these waypoints.
pub(crate) async fn assess(
    access: &ClusterAccess,
    (known, hosts): (&ClusterView, &Hosts),
    waypoints: &[String],
    depth: Depth,
) -> Assessment {
    let limit = access.links().deadline(TIMEOUT) * if depth == Depth::Quick { 1 } else { 3 };
    let (mut assessment, responding) = tokio::join!(
        tolerance::assess(access, known, depth),
        join_all(waypoints.iter().map(|it| locate(it, limit)))
    );
    // Docker and Kubernetes place waypoints themselves.
    let is_native = |id| (hosts.installation(id)).is_none_or(|it| *it == Installation::Native);
    let nodes = assessment.tolerance.running().to_vec();
    let addresses = join_all(nodes.iter().map(|it| resolve(&it.address, limit))).await;
    let beside = |(waypoint, ips): (String, BTreeSet<IpAddr>)| {
        let is_here = ips.iter().any(IpAddr::is_loopback);
        let is_its_host = |ip: &IpAddr| ips.contains(ip) || is_here && is_local(*ip);
        let nodes = nodes.iter().zip(&addresses);
        let nodes = nodes.filter(|(node, ips)| is_native(node.id) && ips.iter().any(is_its_host));
        (waypoint, nodes.map(|(node, _)| node.id).collect())
    };
    let located = Vec::from_iter(responding.into_iter().flatten().map(beside));
    assessment.tolerance.set_waypoints(&located);
    assessment
}

/// A waypoint with its IP addresses, if it responds.
async fn locate(waypoint: &str, limit: Duration) -> Option<(String, BTreeSet<IpAddr>)> {
    timeout(limit, probe(&TokioRuntime::new(), waypoint))
        .await
        .ok()?
        .ok()?;
    Some((waypoint.into(), resolve(waypoint, limit).await))
}

async fn resolve(address: &str, limit: Duration) -> BTreeSet<IpAddr> {
    match timeout(limit, polyfs_threads::lookup_host(address)).await {
        Ok(Ok(found)) => found.map(|it| it.ip()).collect(),
        _ => BTreeSet::new(),
    }
}

fn is_local(ip: IpAddr) -> bool {
    !ip.is_loopback() && UdpSocket::bind((ip, 0)).is_ok()
}

fn list(nodes: &[NodeId]) -> List<NodeId> {
    List::abridged(nodes.to_vec(), usize::MAX)
}

/// A warning for each machine that data depends on only because it has several nodes.
pub(crate) fn shared_machines(tolerance: &Tolerance) -> Vec<String> {
    let machines = tolerance.machines().into_iter();
    let warning = |it: FailureDomain| {
        let (nodes, name) = (list(&it.nodes), it.name);
        format!("{nodes} share the machine {name}, whose failure would make data unavailable")
    };
    machines
        .filter(|it| tolerance.is_concentrated(it))
        .map(warning)
        .collect()
}

pub(crate) fn summary(tolerance: &Tolerance) -> String {
    let names = |all: &[FailureDomain], may_fail: bool| {
        // Cloned virtual machines often share a host name.
        let label =
            |domain: &FailureDomain| match all.iter().filter(|it| it.name == domain.name).count() {
                1 => domain.name.clone(),
                _ => format!("{} ({})", domain.name, list(&domain.nodes)),
            };
        let names = all.iter().filter(|it| it.may_fail == may_fail).map(label);
        names.collect::<Vec<_>>().join(", ")
    };
    let (nodes, machines, zones) = (tolerance.nodes(), tolerance.machines(), tolerance.zones());
    let (spare, critical) = (names(&machines, true), names(&machines, false));
    let failures = tolerance.failures();
    let mut text = match failures {
        1 => "Any one machine may fail now.".into(),
        count @ 2.. => format!("Any {count} machines may fail now."),
        0 if !spare.is_empty() => format!("One machine may fail now, but not {critical}."),
        0 if !nodes.is_empty() && nodes.iter().all(|it| it.may_fail) => {
            "Any one node may fail now, but no whole machine.".into()
        }
        0 if !tolerance.unreplicated().is_empty() => "No machine may fail now.".into(),
        0 => return "No machine may fail now.".into(),
    };
    let named = |(volume, nodes): &(String, Vec<NodeId>)| format!("{volume} ({})", list(nodes));
    let volumes = List::abridged(
        Vec::from_iter(tolerance.unreplicated().iter().map(named)),
        VOLUMES_NAMED_MAX,
    );
    if !volumes.named.is_empty() {
        text += &format!(" Volumes with one replica depend on their nodes: {volumes}.");
    }
    if let Some(host) = (machines.iter()).find(|it| {
        tolerance.check_waypoints(&it.nodes).is_err() && tolerance.keeps_quorums(&it.nodes)
    }) {
        text += &format!(" The only known waypoint is on {}.", host.name);
    }
    let critical = names(&zones, false);
    if !critical.is_empty() {
        text += &format!(" Zones that must not fail: {critical}.");
    } else if !zones.is_empty() && failures > 0 {
        text += " So may any one zone instead.";
    }
    if tolerance.is_estimate() {
        text += " This assumes that all replicas are caught up.";
    }
    text
}

/// The JSON key `tolerance`.
#[derive(Clone, Serialize)]
pub(crate) struct ToleranceReport {
    summary: String,
    failures: usize,
    exact: bool,
    nodes: Vec<NodeRow>,
    machines: Vec<DomainRow>,
    zones: Vec<DomainRow>,
    /// The nodes of each volume with one replica.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    unreplicated: BTreeMap<String, Vec<NodeId>>,
}

#[derive(Clone, Serialize)]
struct NodeRow {
    id: NodeId,
    may_fail: bool,
}

#[derive(Clone, Serialize)]
struct DomainRow {
    name: String,
    nodes: Vec<NodeId>,
    may_fail: bool,
}

impl ToleranceReport {
    pub(crate) fn new(tolerance: &Tolerance) -> Self {
        let node = |it: FailureDomain| NodeRow {
            id: it.nodes[0],
            may_fail: it.may_fail,
        };
        let domain = |it: FailureDomain| DomainRow {
            name: it.name,
            nodes: it.nodes,
            may_fail: it.may_fail,
        };
        Self {
            summary: summary(tolerance),
            failures: tolerance.failures(),
            unreplicated: tolerance.unreplicated().iter().cloned().collect(),
            exact: !tolerance.is_estimate(),
            nodes: tolerance.nodes().into_iter().map(node).collect(),
            machines: tolerance.machines().into_iter().map(domain).collect(),
            zones: tolerance.zones().into_iter().map(domain).collect(),
        }
    }
}
