//! Decides from `polyfs status` when a rolling upgrade may restart this host's node, and when it may move on.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde::Deserialize;

use crate::command;
use crate::host_dir::HostDir;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
pub(crate) struct Status {
    health: String,
    why: Vec<String>,
    nodes: Vec<Node>,
    regions: Regions,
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
}

impl Node {
    fn is_up(&self) -> bool {
        matches!(self.state.as_str(), "alive" | "draining")
    }
}

impl Status {
    pub(crate) async fn fetch(dir: &HostDir) -> Result<Self> {
        let output = command::output(dir, &["status", "--json"], TIMEOUT).await?;
        // An unavailable cluster has a status too, although the command fails.
        serde_json::from_slice(&output.stdout).or_else(|error| {
            command::checked(output)?;
            bail!("cannot parse the cluster's status: {error}")
        })
    }

    pub(crate) fn is_available(&self) -> bool {
        self.health != "unavailable"
    }

    /// Fails if stopping a running node could cost a group its quorum.
    pub(crate) fn allows_restart(&self) -> Result<()> {
        ensure!(
            self.is_available(),
            "the cluster is unavailable; postponing this node's restart"
        );
        match self
            .nodes
            .iter()
            .find(|node| !node.is_up() && node.replicas > 0)
        {
            Some(node) => bail!(
                "node n{} at {} is down; start or remove it, so that this host's node can restart",
                node.id.unwrap_or_default(),
                node.address
            ),
            // Fewer than three nodes are always under-replicated.
            None if self.regions.under_replicated > 0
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

    /// Fails unless every region is served and the node at `address`, if any, sends heartbeats.
    pub(crate) fn is_serving(&self, address: Option<&str>) -> Result<()> {
        ensure!(
            self.is_available(),
            "the cluster is unavailable: {}",
            self.why.join("; ")
        );
        let is_up = |address| {
            self.nodes
                .iter()
                .any(|node| node.address == address && node.is_up())
        };
        ensure!(
            address.is_none_or(is_up),
            "the master has no heartbeat from this host's node"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(health: &str, state: &str, replicas: u64) -> Status {
        let node = Node {
            id: Some(2),
            address: "b".into(),
            state: state.into(),
            replicas,
        };
        Status {
            health: health.into(),
            why: Vec::new(),
            nodes: vec![node; 3],
            regions: Regions::default(),
        }
    }

    #[test]
    fn a_restart_waits_for_repairs_that_can_finish() {
        let mut status = status("degraded", "alive", 3);
        status.regions.under_replicated = 1;
        assert!(status.allows_restart().is_err());
        status.nodes.pop();
        assert!(status.allows_restart().is_ok());
    }

    #[test]
    fn a_restart_waits_for_every_node_that_holds_replicas() {
        assert!(status("ok", "alive", 3).allows_restart().is_ok());
        assert!(status("ok", "dead", 0).allows_restart().is_ok());
        for state in ["silent", "dead", "stalled"] {
            assert!(status("degraded", state, 3).allows_restart().is_err());
        }
    }

    #[test]
    fn a_host_is_ready_when_its_own_node_serves() {
        assert!(status("degraded", "alive", 3).is_serving(Some("b")).is_ok());
        assert!(status("degraded", "silent", 3).is_serving(None).is_ok());
        assert!(
            status("degraded", "silent", 3)
                .is_serving(Some("b"))
                .is_err()
        );
        assert!(status("ok", "alive", 3).is_serving(Some("a")).is_err());
        assert!(
            status("unavailable", "alive", 3)
                .is_serving(Some("b"))
                .is_err()
        );
    }
}
