//! Makes upgrades and drains wait for `polyfs node ok-to-stop`, unless the cluster could never permit a stop.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde::Deserialize;

use crate::command;
use crate::health::Status;
use crate::host_dir::HostDir;
use crate::settings::Settings;

const TIMEOUT: Duration = Duration::from_secs(90);
/// How long a healthy, idle cluster may refuse if its layout can be the cause.
const FUTILE_AFTER: Duration = Duration::from_secs(60);
const USAGE_EXIT_CODE: i32 = 2;

#[derive(Deserialize)]
struct Answer {
    ok_to_stop: bool,
    code: Option<String>,
    why: Vec<String>,
}

/// Fails with the reason unless all nodes of `host` may stop now, or it is the only host.
pub async fn check_host(dir: &HostDir, status: &Status, host: IpAddr) -> Result<()> {
    check_stop(dir, status, host, false).await
}

/// A restart may pause the volumes with one replica. A drain may not, because the host might never return.
async fn check_stop(dir: &HostDir, status: &Status, host: IpAddr, is_restart: bool) -> Result<()> {
    if status.host_count() == 1 || !status.is_available() {
        return status.allows_restart(host);
    }
    let nodes = Vec::from_iter(status.ids_on(host).map(|id| id.to_string())).join(",");
    if nodes.is_empty() {
        return Ok(());
    }
    let output = command::output(dir, &["node", "ok-to-stop", &nodes, "--json"], TIMEOUT).await?;
    // After a rollback, the installed release may lack the command.
    if output.status.code() == Some(USAGE_EXIT_CODE) {
        return status.allows_restart(host);
    }
    let Ok(answer) = serde_json::from_slice::<Answer>(&output.stdout) else {
        return command::checked(output).map(drop);
    };
    if is_restart && answer.code.as_deref() == Some("stops_sole_replica") {
        tracing::warn!(
            why = answer.why.join("; "),
            "volumes with one replica pause during this host's restart"
        );
        return Ok(());
    }
    // Every host runs a waypoint, even if its agent has not reported yet.
    ensure!(
        answer.ok_to_stop || answer.code.as_deref() == Some("last_waypoint"),
        "the host {host} must not stop now: {}",
        answer.why.join("; ")
    );
    Ok(())
}

/// Whether the cluster's layout can explain a refusal, as opposed to a fault such as a broken link.
async fn may_always_need(dir: &HostDir, status: &Status, host: IpAddr) -> bool {
    for name in ["replicas", "master_replicas"] {
        let output = command::output(dir, &["settings", "get", name], TIMEOUT).await;
        if output.is_ok_and(|it| it.stdout.trim_ascii() == b"1") {
            return true;
        }
    }
    status.concentrates_shards(host)
}

/// Decides when new settings may restart this host's nodes.
#[derive(Default)]
pub struct RestartGate {
    /// Since when a healthy, idle cluster has refused.
    futile_since: Option<Instant>,
}

impl RestartGate {
    pub(crate) async fn check(
        &mut self,
        dir: &HostDir,
        status: &Status,
        host: IpAddr,
    ) -> Result<()> {
        let since = self.futile_since.take().unwrap_or_else(Instant::now);
        status.allows_restart(host)?;
        // One of two hosts has the quorum, and a restart only pauses calls.
        if status.host_count() < 3 {
            return Ok(());
        }
        let result = check_stop(dir, status, host, true).await;
        if result.is_err() && status.is_settled() && may_always_need(dir, status, host).await {
            if since.elapsed() > FUTILE_AFTER {
                tracing::warn!(
                    "the cluster is healthy, but needs this host; calls pause during its restart"
                );
                return Ok(());
            }
            self.futile_since = Some(since);
        }
        result
    }

    /// In an agent: saves `wanted`, but withholds the changes that restart the nodes while they must not stop, and then fails
    /// with the reason. The supervisor checks again, unless it is of an earlier release. It also decides during an outage.
    pub async fn save(&mut self, dir: &HostDir, wanted: &Settings) -> Result<()> {
        if let Ok(old) = Settings::load(dir)
            && let Some(host) = old.address.filter(|_| old.address == wanted.address)
            && (old.release != wanted.release || old.node_flags != wanted.node_flags)
            && dir.has_joined()
        {
            let (release, node_flags) = (old.release, old.node_flags);
            Settings {
                release,
                node_flags,
                ..wanted.clone()
            }
            .save(dir)?;
            if let Ok(status) = Status::fetch(dir).await
                && !status.is_outage()
                && status.is_up(host)
            {
                self.check(dir, &status, host).await?;
            }
        }
        wanted.save(dir)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::host_dir::{Entry, replace};

    /// Whether the first host gets a new release. `hosts` has each node's host, and only the nodes `spare` may stop.
    /// `spare` is also the code of the refusals.
    async fn upgrades(
        hosts: &[u8],
        health: &str,
        replicas: u8,
        spare: &str,
        waited: Duration,
    ) -> bool {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir::new(temporary.path());
        let nodes = Vec::from_iter(hosts.iter().zip(1..).map(|(host, id)| {
            json!({"id": id, "address": format!("10.0.0.{host}:779{id}"), "state": "alive", "replicas": 1})
        }));
        let status = json!({"health": health, "why": [], "nodes": nodes, "regions": {"under_replicated": 0}, "feature_level": {"current": 8}});
        let script = format!(
            "#!/bin/sh\ncase $1$3 in status) echo '{status}';; settingsreplicas) echo {replicas};; node{spare}) echo '{}';; *) echo '{}'; exit 1;; esac",
            json!({"ok_to_stop": true, "why": []}),
            json!({"ok_to_stop": false, "why": ["n3 lags"], "code": spare}),
        );
        replace(&dir.path(Entry::Binary), script.as_bytes(), 0o700).unwrap();
        dir.write(Entry::Joined, "").unwrap();
        let mut settings = Settings {
            address: Some([10, 0, 0, 1].into()),
            ..Settings::default()
        };
        settings.save(&dir).unwrap();
        // A child that another test has just forked may still have the script open for writing.
        for _ in 0..1000 {
            if Status::fetch(&dir).await.is_ok() {
                break;
            }
        }
        settings.release = "next".into();
        settings.waypoints = vec!["new".into()];
        let mut gate = RestartGate {
            futile_since: Instant::now().checked_sub(waited),
        };
        let is_passed = gate.save(&dir, &settings).await.is_ok();
        let saved = Settings::load(&dir).unwrap();
        assert_eq!(
            (saved == settings, &saved.waypoints),
            (is_passed, &settings.waypoints)
        );
        is_passed
    }

    #[tokio::test]
    async fn an_upgrade_waits_for_all_disks_of_its_host_unless_that_is_futile() {
        let (three, zero) = (&[1, 1, 2, 3], Duration::ZERO);
        assert!(upgrades(three, "ok", 3, "1,2", zero).await);
        assert!(!upgrades(three, "ok", 1, "1", zero).await);
        assert!(upgrades(three, "ok", 3, "stops_sole_replica", zero).await);
        assert!(!upgrades(three, "degraded", 1, "3", FUTILE_AFTER).await);
        assert!(upgrades(three, "ok", 1, "3", FUTILE_AFTER).await);
        assert!(!upgrades(three, "ok", 3, "3", FUTILE_AFTER).await);
        for few in [&[1][..], &[1, 2], &[1, 1, 2, 2]] {
            assert!(upgrades(few, "degraded", 3, "none", zero).await);
        }
    }
}
