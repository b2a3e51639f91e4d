//! Decides from `polyfs status` when a rolling upgrade may restart this host's node, and when it may move on.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use polyfs_schema::level::Level;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::command;
use crate::host_dir::HostDir;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The part of `polyfs status --json` that these decisions need.
#[derive(Default, Deserialize)]
pub struct Status {
    health: String,
    why: Vec<String>,
    nodes: Vec<Node>,
    regions: Regions,
    #[serde(default)]
    moves: Vec<IgnoredAny>,
    feature_level: Option<FeatureLevel>,
    #[serde(default)]
    codes: Vec<String>,
    tolerance: Option<Tolerance>,
}

#[derive(Deserialize)]
struct Tolerance {
    failures: usize,
    unreplicated: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct FeatureLevel {
    current: Level,
}

#[derive(Default, Deserialize)]
struct Regions {
    under_replicated: u64,
}

#[derive(Clone, Deserialize)]
struct Node {
    id: Option<u64>,
    address: String,
    state: String,
    replicas: u64,
    #[serde(default)]
    shards: u64,
    installation: Option<String>,
    witness: Option<bool>,
    copy_only: Option<bool>,
}

impl Node {
    fn is_on(&self, host: IpAddr) -> bool {
        self.address
            .parse::<SocketAddr>()
            .is_ok_and(|it| it.ip() == host)
    }

    fn is_up(&self) -> bool {
        matches!(self.state.as_str(), "alive" | "draining")
    }
}

impl Status {
    pub async fn fetch(dir: &HostDir) -> Result<Self> {
        let output = command::output(dir, &["status", "--json"], TIMEOUT).await?;
        // An unavailable cluster has a status too, although the command fails.
        serde_json::from_slice(&output.stdout).or_else(|error| {
            command::checked(output)?;
            bail!("cannot parse the cluster's status: {error}")
        })
    }

    pub fn is_available(&self) -> bool {
        self.health != "unavailable"
    }

    /// Stalled commits alone are no outage: a replica may be catching up, which a restart would interrupt. Nor are the
    /// failing reads of a mount, while restarts could still cost a quorum.
    pub(crate) fn is_outage(&self) -> bool {
        let has = |code: &str| self.codes.iter().any(|it| it == code);
        let has_quorum = (has("commits_stalled") || has("reads_failing")) && !has("no_quorum");
        !self.is_available() && !has_quorum
    }

    /// Whether any one machine may stop at this instant.
    pub fn tolerates_any_host(&self) -> bool {
        self.tolerance
            .as_ref()
            .is_some_and(|it| it.failures > 0 && it.unreplicated.is_none())
    }

    /// Whether several nodes of `host` have shards, so that a block may depend on it.
    pub(crate) fn concentrates_shards(&self, host: IpAddr) -> bool {
        self.nodes
            .iter()
            .filter(|it| it.is_on(host) && it.shards > 0)
            .count()
            > 1
    }

    pub(crate) fn is_up(&self, host: IpAddr) -> bool {
        self.nodes.iter().any(|it| it.is_on(host) && it.is_up())
    }

    /// Whether the cluster has nothing left to repair or move.
    pub(crate) fn is_settled(&self) -> bool {
        self.health == "ok" && self.moves.is_empty()
    }

    pub(crate) fn host_count(&self) -> usize {
        let hosts = self
            .nodes
            .iter()
            .filter_map(|it| Some(it.address.rsplit_once(':')?.0));
        BTreeSet::from_iter(hosts).len()
    }

    /// The cluster's feature level, if a master responds.
    pub(crate) fn level(&self) -> Option<Level> {
        Some(self.feature_level.as_ref()?.current)
    }

    /// Whether any node has responded.
    pub(crate) fn has_nodes(&self) -> bool {
        self.nodes.iter().any(|it| it.id.is_some())
    }

    /// Whether a node of another host than `host` is running.
    pub fn has_running_peer(&self, host: IpAddr) -> bool {
        self.nodes.iter().any(|it| !it.is_on(host) && it.is_up())
    }

    /// Whether the master has no heartbeat from `host`.
    pub fn is_down(&self, host: IpAddr) -> bool {
        let mut own = self.nodes.iter().filter(|it| it.is_on(host));
        self.is_available() && own.all(|it| matches!(it.state.as_str(), "silent" | "dead"))
    }

    /// The ID and host of each node that runs in Kubernetes and is not marked dead.
    pub fn kubernetes_nodes(&self) -> impl Iterator<Item = (u64, IpAddr)> {
        self.nodes
            .iter()
            .filter(|it| it.installation.as_deref() == Some("kubernetes") && it.state != "dead")
            .filter_map(|it| Some((it.id?, it.address.parse::<SocketAddr>().ok()?.ip())))
    }

    pub(crate) fn ids_on(&self, host: IpAddr) -> impl Iterator<Item = u64> {
        self.nodes
            .iter()
            .filter(move |it| it.is_on(host))
            .filter_map(|it| it.id)
    }

    /// How many hosts besides `host` have a live storage node, and whether one has a live witness.
    pub(crate) fn voters_besides(&self, host: IpAddr) -> (usize, bool) {
        let others = self
            .nodes
            .iter()
            .filter(|it| !it.is_on(host) && it.state == "alive");
        let storage = others
            .clone()
            .filter(|it| (it.witness, it.copy_only) == (Some(false), Some(false)));
        let hosts = storage.filter_map(|it| Some(it.address.rsplit_once(':')?.0));
        (
            BTreeSet::from_iter(hosts).len(),
            others.clone().any(|it| it.witness == Some(true)),
        )
    }

    /// Whether `host` has no data, and gets none.
    pub fn is_vacated(&self, host: IpAddr) -> bool {
        let mut own = self.nodes.iter().filter(|it| it.is_on(host));
        self.is_available() && own.all(|it| it.state != "alive" && it.replicas + it.shards == 0)
    }

    /// Fails while a repair should finish before `host` restarts. Its own failed disks are no reason: the restart may be their fix.
    pub(crate) fn allows_restart(&self, host: IpAddr) -> Result<()> {
        let is_missed = |node: &Node| !node.is_up() && node.replicas > 0;
        ensure!(
            self.is_available(),
            "the cluster is unavailable; postponing this node's restart"
        );
        match self
            .nodes
            .iter()
            .find(|node| is_missed(node) && !node.is_on(host))
        {
            Some(node) => bail!(
                "node n{} at {} is down; start or remove it, so that this host's node can restart",
                node.id.unwrap_or_default(),
                node.address
            ),
            // Fewer than three nodes are always under-replicated.
            None if self.regions.under_replicated > 0
                && !self.nodes.iter().any(is_missed)
                && self.nodes.iter().filter(|node| node.is_up()).count() >= 3 =>
            {
                bail!(
                    "waiting for full replication before this node restarts: {}",
                    self.why.join("; ")
                )
            }
            None => Ok(()),
        }
    }

    /// Fails unless every region is served and a node of `host`, if any, sends heartbeats.
    pub(crate) fn is_serving(&self, host: Option<IpAddr>) -> Result<()> {
        ensure!(
            self.is_available(),
            "the cluster is unavailable: {}",
            self.why.join("; ")
        );
        ensure!(
            host.is_none_or(|it| self.is_up(it)),
            "the master has no heartbeat from this host's node"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const B: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn status(health: &str, state: &str, replicas: u64) -> Status {
        let node = Node {
            id: Some(2),
            address: "10.0.0.2:7792".into(),
            state: state.into(),
            replicas,
            shards: 0,
            installation: None,
            witness: None,
            copy_only: None,
        };
        Status {
            health: health.into(),
            nodes: vec![node; 3],
            ..Status::default()
        }
    }

    #[test]
    fn stalled_commits_or_failing_reads_alone_are_no_outage() {
        for code in ["commits_stalled", "reads_failing"] {
            let mut status = status("unavailable", "alive", 3);
            assert!(status.is_outage());
            status.codes.push(code.into());
            assert!(!status.is_outage() && status.allows_restart(B).is_err());
            status.codes.push("no_quorum".into());
            assert!(status.is_outage());
        }
    }

    #[test]
    fn a_restart_waits_for_repairs_that_can_finish() {
        let mut status = status("degraded", "alive", 3);
        status.regions.under_replicated = 1;
        assert!(status.allows_restart(A).is_err());
        status.nodes.pop();
        assert!(status.allows_restart(A).is_ok());
    }

    #[test]
    fn a_restart_waits_for_every_node_that_holds_replicas() {
        assert!(status("ok", "alive", 3).allows_restart(A).is_ok());
        assert!(status("ok", "dead", 0).allows_restart(A).is_ok());
        for state in ["silent", "dead", "stalled"] {
            assert!(status("degraded", state, 3).allows_restart(A).is_err());
            assert!(status("degraded", state, 3).allows_restart(B).is_ok());
        }
    }

    #[test]
    fn a_host_is_ready_when_its_own_node_serves() {
        assert!(status("degraded", "alive", 3).is_serving(Some(B)).is_ok());
        assert!(status("degraded", "silent", 3).is_serving(None).is_ok());
        assert!(status("degraded", "silent", 3).is_serving(Some(B)).is_err());
        assert!(status("ok", "alive", 3).is_serving(Some(A)).is_err());
        assert!(
            status("unavailable", "alive", 3)
                .is_serving(Some(B))
                .is_err()
        );
    }
}
