//! `polyfs node ok-to-stop`, and the check that a removal leaves a waypoint.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures::future::join_all;
use polyfs_access::status::Known;
use polyfs_args::{Cluster, OkToStop};
use polyfs_cli_support::output;
use polyfs_master::tolerance::broken_quorums;
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_schema::escape::escaped;
use polyfs_schema::host::Installation;
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::{List, RefusalReason};
use serde_json::json;

use crate::cluster::{self, ClusterAccess};
use crate::doctor::facts::Facts;
use crate::operator;

const POLL: Duration = Duration::from_secs(1);
/// A master needs 5 s to notice that a replica lags, so its answer must hold for longer.
const SETTLE_TIME: Duration = Duration::from_secs(6);
/// Probing the links takes a round trip for each pair of nodes.
const PROBED_NODES_MAX: usize = 16;

/// Fails unless all data stays available without these nodes.
pub(crate) async fn ok_to_stop(options: &OkToStop) -> anyhow::Result<()> {
    let access = cluster::reach(&options.common.cluster).await?;
    let nodes = List::abridged(options.nodes.clone(), usize::MAX);
    let (mut announced, mut safe_since) = (None, None);
    loop {
        let (obstacle, causes) = check(&access, options).await;
        let Some(obstacle) = obstacle else {
            if safe_since.get_or_insert_with(Instant::now).elapsed() < SETTLE_TIME {
                tokio::time::sleep(POLL).await;
                continue;
            }
            let json = json!({ "ok_to_stop": true, "code": null, "why": [] });
            return operator::print(&options.common, &json, &format!("{nodes} may stop now"));
        };
        safe_since = None;
        let why = [vec![obstacle.to_string()], causes].concat();
        let text = escaped(&why.join("; ")).to_string();
        let waits = options.wait && !matches!(obstacle, RefusalReason::UnknownNode { .. });
        if !waits && options.common.json {
            let json = json!({ "ok_to_stop": false, "code": obstacle.code(), "why": why });
            output::print(&format!("{json:#}"))?;
        }
        ensure!(waits, "{nodes} must not stop now: {text}");
        if announced.replace(obstacle.code()) != Some(obstacle.code()) {
            output::notice(&format!("waiting: {text}"));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The first obstacle, and the cluster's health reasons.
async fn check(access: &ClusterAccess, options: &OkToStop) -> (Option<RefusalReason>, Vec<String>) {
    let (facts, stopping) = (
        Facts::gather(access, PROBED_NODES_MAX).await,
        &options.nodes,
    );
    if let Known::Cluster(status) = &facts.known
        && let Some(node) = stopping
            .iter()
            .find(|id| status.nodes.iter().all(|it| it.id != **id))
    {
        return (Some(RefusalReason::UnknownNode { node: *node }), Vec::new());
    }
    let running = Vec::from_iter(facts.running().map(|(id, _)| id));
    let is_broken = facts
        .exact_quorums()
        .map(|it| broken_quorums(it, &running, stopping).next().is_some());
    let obstacle = match is_broken {
        None => Some(RefusalReason::StateUnknown),
        Some(true) => Some(RefusalReason::StopLosesQuorum),
        Some(false) => last_waypoint(&facts, &options.common.cluster, stopping).await,
    };
    (
        obstacle,
        facts
            .known
            .reasons()
            .iter()
            .map(ToString::to_string)
            .collect(),
    )
}

/// The reason to refuse a removal, which makes the node exit.
pub(crate) async fn check_removal(
    flags: &Cluster,
    node: NodeId,
) -> anyhow::Result<Option<RefusalReason>> {
    let facts = Facts::gather(&cluster::reach(flags).await?, 0).await;
    Ok(last_waypoint(&facts, flags, &[node]).await)
}

/// Whether every waypoint that responds is on a host whose nodes all stop. Docker and Kubernetes place waypoints themselves.
async fn last_waypoint(
    facts: &Facts,
    flags: &Cluster,
    stopping: &[NodeId],
) -> Option<RefusalReason> {
    let is_native = |id| {
        facts
            .hosts
            .installation(id)
            .is_none_or(|it| *it == Installation::Native)
    };
    let (mut leaving, mut staying) = (BTreeSet::new(), BTreeSet::new());
    for (id, address) in facts.running() {
        match stopping.contains(&id) && is_native(id) {
            true => leaving.extend(resolve(address).await),
            false => staying.extend(resolve(address).await),
        }
    }
    let (leaving, runtime) = (&leaving - &staying, TokioRuntime::new());
    let is_local = |ip: &IpAddr| !ip.is_loopback() && UdpSocket::bind((*ip, 0)).is_ok();
    let is_this_host = leaving.iter().any(is_local) && !staying.iter().any(is_local);
    let leaves = |ip: &IpAddr| leaving.contains(ip) || (ip.is_loopback() && is_this_host);
    let probes = flags
        .waypoint
        .iter()
        .map(|it| polyfs_net::waypoint::probe(&runtime, it));
    let mut last = None;
    for (address, response) in flags.waypoint.iter().zip(join_all(probes).await) {
        if response.is_ok() {
            if !resolve(address).await.iter().any(leaves) {
                return None;
            }
            last = Some(address.clone());
        }
    }
    last.map(|address| RefusalReason::LastWaypoint { address })
}

async fn resolve(address: &str) -> BTreeSet<IpAddr> {
    let found = tokio::net::lookup_host(address).await;
    found.into_iter().flatten().map(|it| it.ip()).collect()
}
