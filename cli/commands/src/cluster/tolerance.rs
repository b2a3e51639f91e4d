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

/// Each waypoint's address, with its IP addresses if it responds, and else the error.
pub(crate) type Waypoints = Vec<(String, Result<BTreeSet<IpAddr>, String>)>;

/// Assesses the nodes and these waypoints.
pub(crate) async fn assess(
    access: &ClusterAccess,
    (known, hosts): (&ClusterView, &Hosts),
    waypoints: &[String],
    depth: Depth,
) -> (Assessment, Waypoints) {
    let limit = access.links().deadline(TIMEOUT) * if depth == Depth::Quick { 1 } else { 3 };
    let (mut assessment, probes) = tokio::join!(
        tolerance::assess(access, known, depth),
        probe_all(waypoints, limit)
    );
    // Docker and Kubernetes place waypoints themselves.
    let is_native = |id| (hosts.installation(id)).is_none_or(|it| *it == Installation::Native);
    let nodes = assessment.tolerance.running().to_vec();
    let addresses = join_all(nodes.iter().map(|it| resolve(&it.address, limit))).await;
    let beside = |(waypoint, ips): (&String, &BTreeSet<IpAddr>)| {
        let is_here = ips.iter().any(IpAddr::is_loopback);
        let is_its_host = |ip: &IpAddr| ips.contains(ip) || is_here && is_local(*ip);
        let nodes = nodes.iter().zip(&addresses);
        let nodes = nodes.filter(|(node, ips)| is_native(node.id) && ips.iter().any(is_its_host));
        (waypoint.clone(), nodes.map(|(node, _)| node.id).collect())
    };
    let responding =
        (probes.iter()).filter_map(|(address, ips)| Some((address, ips.as_ref().ok()?)));
    let located = Vec::from_iter(responding.map(beside));
    assessment.tolerance.set_waypoints(&located);
    (assessment, probes)
}

pub(crate) async fn probe_all(waypoints: &[String], limit: Duration) -> Waypoints {
    let locate = |address: String| async move {
        let ips = match timeout(limit, probe(&TokioRuntime::new(), &address)).await {
            Ok(Ok(_)) => Ok(resolve(&address, limit).await),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("no response in time".into()),
        };
        (address, ips)
    };
    join_all(Vec::from_iter(waypoints.iter().cloned().map(locate))).await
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
        _ if !spare.is_empty() && !critical.is_empty() => {
            format!("One machine may fail now, but not {critical}.")
        }
        _ if !spare.is_empty() && failures > 1 => format!("Any {failures} machines may fail now."),
        1.. if !spare.is_empty() => "Any one machine may fail now.".into(),
        _ if !nodes.is_empty() && nodes.iter().all(|it| it.may_fail) => {
            "Any one node may fail now, but no whole machine.".into()
        }
        _ if !tolerance.unreplicated().is_empty() => "No machine may fail now.".into(),
        _ => return "No machine may fail now.".into(),
    };
    let named = |(volume, nodes): &(String, Vec<NodeId>)| {
        let holds = |it: &&FailureDomain| it.nodes.iter().any(|node| nodes.contains(node));
        let hosts = Vec::from_iter(machines.iter().filter(holds).map(|it| it.name.as_str()));
        format!("{volume} ({})", hosts.join(", "))
    };
    let volumes = List::abridged(
        Vec::from_iter(tolerance.unreplicated().iter().map(named)),
        VOLUMES_NAMED_MAX,
    );
    if !volumes.named.is_empty() {
        text += &format!(" Volumes with one replica need their hosts to stay up: {volumes}.");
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
