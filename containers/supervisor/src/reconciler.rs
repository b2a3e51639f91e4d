//! Applies the agent's settings to the running processes. An upgrade replaces the mount workers first, then the node.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::sync::watch;

use crate::command;
use crate::health::Status;
use crate::host_dir::{Entry, HostDir};
use crate::mounts::Mounts;
use crate::service::{Failed, Service};
use crate::settings::{NODE_PORT, Settings, WAYPOINT_PORT, listen_ip};
use crate::stop_gate::RestartGate;

const INTERVAL: Duration = Duration::from_secs(1);
/// A stopped node counts as alive for 5 s, so an earlier status may describe the previous process.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// An outage this long is no failover. The node restarts regardless, because the new release may be the fix.
const OUTAGE_TIME: Duration = Duration::from_secs(60);

/// How far the supervisor has got with its settings.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    pub settings: Settings,
    /// What the supervisor is waiting for, or `None` once the settings are in effect.
    pub pending: Option<String>,
    /// Whether `pending` is the error with which the node or the waypoint exited.
    pub has_failed: bool,
}

impl Progress {
    /// Fails with the reason unless `wanted` is in effect.
    pub fn check(&self, wanted: &Settings) -> Result<()> {
        // An older supervisor drops the fields that it does not know, so the whole settings cannot be compared.
        ensure!(
            self.settings.release == wanted.release
                && self.settings.node_flags == wanted.node_flags,
            "new settings are being applied"
        );
        self.pending.clone().map_or(Ok(()), |reason| bail!(reason))
    }
}

pub struct Reconciler {
    dir: HostDir,
    mounts: Arc<Mounts>,
    waypoint: Service,
    node: Service,
    /// The settings of the waypoint and the node.
    applied: Settings,
    /// Whether the cluster was available at some time since the node started.
    has_served: bool,
    /// Since when a pending restart has found the cluster unavailable.
    outage_since: Option<Instant>,
    gate: RestartGate,
}

impl Reconciler {
    pub fn new(dir: HostDir, mounts: Arc<Mounts>) -> Self {
        Self {
            dir,
            mounts,
            waypoint: Service::new("waypoint"),
            node: Service::new("node"),
            applied: Settings::default(),
            has_served: false,
            outage_since: None,
            gate: RestartGate::default(),
        }
    }

    /// Never returns.
    pub async fn run(&mut self, progress: &watch::Sender<Progress>) {
        loop {
            let settings = Settings::load(&self.dir).unwrap_or_else(|error| {
                tracing::warn!("{error:#}");
                self.applied.clone()
            });
            let pending = self.step(&settings).await.err();
            let has_failed = pending.as_ref().is_some_and(|error| error.is::<Failed>());
            let pending = pending.map(|error| format!("{error:#}"));
            progress.send_replace(Progress {
                settings,
                pending,
                has_failed,
            });
            tokio::time::sleep(INTERVAL).await;
        }
    }

    pub async fn stop(&mut self) {
        self.node.stop().await;
        self.waypoint.stop().await;
    }

    /// An error gives the reason why the settings are not in effect yet.
    async fn step(&mut self, wanted: &Settings) -> Result<()> {
        let applied = self.apply(wanted).await;
        let running = self.supervise().await;
        self.has_served &= running.is_ok();
        applied.and(running)?;
        if !self.has_served {
            let status = Status::fetch(&self.dir).await?;
            status.is_serving(wanted.address)?;
            self.has_served = true;
        }
        Ok(())
    }

    async fn apply(&mut self, wanted: &Settings) -> Result<()> {
        let upgraded = self.mounts.upgrade(&wanted.release);
        let has_moved = wanted.address != self.applied.address;
        let is_member = self.node.uptime().is_ok();
        if needs_restart(&self.applied, wanted, is_member) {
            if let Some(host) = wanted.address.filter(|_| is_member && !has_moved) {
                self.check_restart(host, upgraded).await?;
                tracing::info!(release = wanted.release, "restarting the node");
            }
            self.node.stop().await;
            if has_moved || wanted.release != self.applied.release {
                self.waypoint.stop().await;
            }
            self.has_served = false;
        }
        self.outage_since = None;
        self.applied = wanted.clone();
        ensure!(upgraded, "upgrading the mounts");
        Ok(())
    }

    async fn check_restart(&mut self, host: IpAddr, mounts_upgraded: bool) -> Result<()> {
        let status = Status::fetch(&self.dir).await;
        if status.as_ref().is_ok_and(|it| !it.is_outage()) {
            self.outage_since = None;
        } else {
            let since = self.outage_since.get_or_insert_with(Instant::now);
            if since.elapsed() > OUTAGE_TIME {
                return Ok(());
            }
        }
        ensure!(mounts_upgraded, "upgrading the mounts");
        self.gate.check(&self.dir, &status?, host).await
    }

    async fn supervise(&mut self) -> Result<()> {
        let Some(address) = self.applied.address else {
            return Ok(());
        };
        let mut waypoint = command::polyfs(&self.dir, &self.applied);
        waypoint.args(["waypoint", "--listen", &listen(address, WAYPOINT_PORT)]);
        waypoint
            .arg("--state")
            .arg(self.dir.path(Entry::WaypointState));
        self.waypoint.poll(waypoint).await?;
        // If the port is taken, the waypoint there may belong to another cluster.
        if !self.dir.has_joined() {
            self.waypoint.uptime()?;
        }
        self.node
            .poll(node_command(&self.dir, &self.applied, address))
            .await?;
        // The node exits when it is stopped, and the operator may fix an earlier failure before starting it.
        if self.dir.is_stopped() {
            self.node.forget_failure();
        }
        self.waypoint.uptime()?;
        let uptime = self.node.uptime()?;
        self.dir.write(Entry::Joined, "")?;
        ensure!(uptime >= SETTLE_TIME, "the node is catching up");
        Ok(())
    }
}

/// A change of managers restarts no member, or all would restart at once. A new manager's waypoint still leads to the
/// cluster, because every node registers with the waypoint of its own host.
fn needs_restart(old: &Settings, new: &Settings, is_member: bool) -> bool {
    old.release != new.release
        || old.address != new.address
        || old.node_flags != new.node_flags
        || !is_member && (old.waypoints != new.waypoints || old.bootstrap != new.bootstrap)
}

fn node_command(dir: &HostDir, settings: &Settings, address: IpAddr) -> Command {
    let mut command = command::polyfs(dir, settings);
    command.args(["node", "--listen", &listen(address, NODE_PORT)]);
    command.arg("--advertise").args(settings.node_address());
    command.arg("--data").arg(dir.path(Entry::NodeData));
    command.args(&settings.node_flags);
    if !settings.bootstrap || dir.has_joined() {
        command.arg("--join-only");
    }
    command
}

fn listen(advertised: IpAddr, port: u16) -> String {
    SocketAddr::new(listen_ip(advertised), port).to_string()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn new_managers_restart_only_a_node_that_has_not_joined() {
        let (old, mut new) = (Settings::default(), Settings::default());
        new.waypoints.push("10.0.0.4:7790".into());
        assert!(needs_restart(&old, &new, false));
        assert!(!needs_restart(&old, &new, true));
        new.release = "next".into();
        assert!(needs_restart(&old, &new, true));
    }

    #[test]
    fn only_the_claimant_bootstraps_and_only_once() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir(temporary.path().into());
        let may_bootstrap = |bootstrap| {
            let settings = Settings {
                bootstrap,
                ..Settings::default()
            };
            let command = node_command(&dir, &settings, Ipv4Addr::LOCALHOST.into());
            command
                .as_std()
                .get_args()
                .all(|flag| flag != "--join-only")
        };
        assert!(may_bootstrap(true) && !may_bootstrap(false));
        dir.write(Entry::Joined, "").unwrap();
        assert!(!may_bootstrap(true));
    }
}
