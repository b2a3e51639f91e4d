//! Derives a host's address and waypoints from its engine, and decides whether it may bootstrap the cluster.
//!
//! Waypoints prevent a second cluster only if all nodes have the same list of them, and the list of managers changes.
//! So Swarm's own consensus picks the one host that may bootstrap: the first to create the config [`CLAIM`].

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use serde_json::json;
use tokio::net::TcpStream;

use crate::engine::models::{Info, Node, SwarmInfo};
use crate::engine::{Docker, found};
use crate::host_dir::HostDir;
use crate::settings::{Settings, WAYPOINT_PORT};

/// Not part of the stack, so it outlives `docker stack rm`.
const CLAIM: &str = "polyfs-bootstrap";
const CLAIM_LABEL: &str = "polyfs.host-id";
/// A config cannot be empty. This is "polyfs" in base64.
const CLAIM_DATA: &str = "cG9seWZz";
/// With the host itself, these stay within the 16 waypoints that a node accepts.
const MANAGERS_MAX: usize = 12;
const SEEDS_MAX: usize = 3;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Discovery {
    docker: Docker,
    dir: HostDir,
    host_id: String,
    /// The host ID in the claim, as last read.
    claimant: Option<String>,
    /// Hosts that ran a waypoint before this one, through which a new manager joins if no older manager is left.
    seeds: Vec<IpAddr>,
}

impl Discovery {
    pub(super) fn new(docker: Docker, dir: HostDir) -> Result<Self> {
        let host_id = dir.host_id()?;
        Ok(Self {
            docker,
            dir,
            host_id,
            claimant: None,
            seeds: Vec::new(),
        })
    }

    /// Sets the address, the waypoints and the permission to bootstrap.
    pub(super) async fn fill(&mut self, info: &Info, settings: &mut Settings) -> Result<()> {
        let Some(swarm) = info.swarm() else {
            fill_standalone(Settings::load(&self.dir).unwrap_or_default(), settings);
            return Ok(());
        };
        let address = swarm.node_addr.parse().ok();
        let address: IpAddr = address.context("the engine has no swarm address yet")?;
        let is_manager = swarm.is_manager;
        let mut hosts = managers(swarm, &[]);
        ensure!(!hosts.is_empty(), "the engine knows no swarm manager yet");
        if is_manager && !self.dir.has_joined() {
            let nodes = self.docker.nodes().await?;
            let is_first_round = self.claimant.is_none();
            settings.bootstrap = self.claim().await?;
            // New waypoints restart a node that has not joined, which would interrupt the bootstrap.
            if self.seeds.is_empty() && (is_first_round || !settings.bootstrap) {
                self.seeds = probe(&nodes, address).await;
            }
            if settings.bootstrap {
                // Bootstrapping needs every listed waypoint.
                hosts = managers(swarm, &without_agent(&nodes));
            }
        } else if is_manager && self.claimant.is_none() {
            // The cluster may be older than this swarm.
            if let Err(error) = self.claim().await {
                tracing::warn!("{error:#}");
            }
        }
        hosts.extend(self.seeds.iter().chain([&address]));
        settings.address = Some(address);
        settings.waypoints = hosts.into_iter().map(waypoint).collect();
        Ok(())
    }

    /// Creates the claim unless it exists. Returns whether it is this host's.
    async fn claim(&mut self) -> Result<bool> {
        let existing = found(self.docker.config(CLAIM).await);
        let claimant = match existing.context("cannot read the bootstrap claim")? {
            Some(mut config) => config.spec.labels.remove(CLAIM_LABEL).unwrap_or_default(),
            None => {
                let labels = json!({CLAIM_LABEL: self.host_id});
                let spec = json!({"Name": CLAIM, "Labels": labels, "Data": CLAIM_DATA});
                let created = self.docker.create_config(&spec).await;
                created.context("cannot create the bootstrap claim")?;
                self.host_id.clone()
            }
        };
        let is_ours = claimant == self.host_id;
        if self.claimant.replace(claimant).is_none() && !is_ours && !self.dir.has_joined() {
            tracing::info!(
                "joining this swarm's cluster; if all its data was deleted, `docker config rm {CLAIM}` allows a new one"
            );
        }
        Ok(is_ours)
    }
}

/// A host outside a swarm is a cluster on loopback. One that has left its swarm stays in that swarm's cluster.
fn fill_standalone(previous: Settings, settings: &mut Settings) {
    if previous
        .address
        .is_some_and(|address| !address.is_loopback())
    {
        settings.address = previous.address;
        settings.waypoints = previous.waypoints;
    } else {
        settings.address = Some(Ipv4Addr::LOCALHOST.into());
        settings.waypoints = vec![waypoint(Ipv4Addr::LOCALHOST.into())];
        settings.bootstrap = true;
    }
}

/// The waypoints of the other managers.
pub(super) fn other_managers(info: &Info) -> Vec<String> {
    let others = info
        .swarm()
        .map(|swarm| managers(swarm, std::slice::from_ref(&swarm.node_id)));
    others.into_iter().flatten().map(waypoint).collect()
}

fn waypoint(host: IpAddr) -> String {
    SocketAddr::new(host, WAYPOINT_PORT).to_string()
}

/// The addresses of the managers, except those with the given node IDs.
fn managers(swarm: &SwarmInfo, except: &[String]) -> BTreeSet<IpAddr> {
    let peers = swarm.remote_managers.iter();
    let peers = peers.filter(|peer| !except.contains(&peer.node_id));
    let addresses = peers.filter_map(|peer| peer.addr.parse::<SocketAddr>().ok());
    let sorted: BTreeSet<IpAddr> = addresses.map(|address| address.ip()).collect();
    sorted.into_iter().take(MANAGERS_MAX).collect()
}

/// The IDs of the nodes on which Swarm starts no task.
fn without_agent(nodes: &[Node]) -> Vec<String> {
    let unavailable = nodes.iter().filter(|it| !it.is_active() || !it.is_ready());
    unavailable.map(|node| node.id.clone()).collect()
}

/// Finds a few other hosts of the swarm that listen on the waypoint port.
async fn probe(nodes: &[Node], own: IpAddr) -> Vec<IpAddr> {
    let hosts = nodes
        .iter()
        .filter_map(|node| node.status.addr.parse().ok());
    let is_other = |host: &IpAddr| *host != own && !host.is_unspecified() && !host.is_loopback();
    let probes = hosts.filter(is_other).map(async |host| {
        let connect = TcpStream::connect((host, WAYPOINT_PORT));
        matches!(
            tokio::time::timeout(PROBE_TIMEOUT, connect).await,
            Ok(Ok(_))
        )
        .then_some(host)
    });
    join_all(probes)
        .await
        .into_iter()
        .flatten()
        .take(SEEDS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn a_drained_manager_is_left_out() {
        let swarm = from_value(json!({"RemoteManagers": [
            {"NodeID": "a", "Addr": "[fd00::1]:2377"},
            {"NodeID": "b", "Addr": "10.0.0.2:2377"},
        ]}));
        let nodes = from_value::<Vec<Node>>(json!([
            {"ID": "a", "Spec": {"Availability": "active"}, "Status": {"State": "ready"}},
            {"ID": "b", "Spec": {"Availability": "drain"}, "Status": {"State": "ready"}},
        ]));
        let hosts = managers(&swarm.unwrap(), &without_agent(&nodes.unwrap()));
        let waypoints: Vec<_> = hosts.into_iter().map(waypoint).collect();
        assert_eq!(waypoints, ["[fd00::1]:7790"]);
    }

    #[test]
    fn a_host_that_left_its_swarm_does_not_bootstrap() {
        let previous = Settings {
            address: Some([10, 0, 0, 2].into()),
            waypoints: vec!["10.0.0.1:7790".into()],
            ..Settings::default()
        };
        let mut settings = Settings::default();
        fill_standalone(previous.clone(), &mut settings);
        assert_eq!(settings, previous);
    }
}
