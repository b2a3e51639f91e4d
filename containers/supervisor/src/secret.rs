//! Decides between the secret that the agent was deployed with and the host's own, if they do not accept each other.
//!
//! A deployment that forgets the name of a rotated Docker secret brings the old one back, and a host that was away
//! during a rotation still has it. The other hosts' waypoints show which one is current.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use polyfs_host::secret_file::{decode, lines};
use polyfs_schema::ids::ClusterId;
use polyfs_schema::recovery::is_related;

use crate::command;
use crate::host_dir::{Entry, HostDir};
use crate::settings::Settings;

const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    Deployed,
    Own,
    /// The host may belong to another cluster.
    Neither,
}

/// What is known about two secrets that do not accept each other.
#[derive(Clone, Copy, Default)]
struct Evidence {
    /// The deployed secret is two steps ahead in a rotation: this host has missed the first, or the operator skipped it.
    is_ahead: bool,
    has_joined: bool,
    /// The host's node has run with other hosts.
    had_peers: bool,
    /// The cluster that the host last reached.
    cluster: Option<ClusterId>,
    /// The cluster that other hosts show to the holder of the host's secret.
    with_own: Option<ClusterId>,
    /// The same for the deployed secret.
    with_deployed: Option<ClusterId>,
}

impl Evidence {
    fn choice(self) -> Choice {
        match (self.with_own, self.with_deployed) {
            (Some(_), _) if !self.is_ahead => Choice::Own,
            _ if !self.has_joined => Choice::Deployed,
            (Some(_), Some(_)) => Choice::Deployed,
            (None, Some(other)) if self.cluster.is_some_and(|own| is_related(own, other)) => {
                Choice::Deployed
            }
            (None, None) if self.had_peers && !self.is_ahead => Choice::Own,
            _ => Choice::Neither,
        }
    }
}

/// Installs the secret in the file `deployed` unless it is stale, and returns whether it is. `peers` are waypoints on
/// other hosts.
pub async fn reconcile(dir: &HostDir, deployed: &Path, peers: Vec<String>) -> Result<bool> {
    let new = fs::read(deployed).with_context(|| format!("cannot read {}", deployed.display()))?;
    let new =
        decode(&new).map_err(|cause| anyhow!("cannot use {}: {cause}", deployed.display()))?;
    let own = dir.read(Entry::Secret)?;
    let choice = match own {
        None => Choice::Deployed,
        Some(own) if accepts(&own, &new) && accepts(&new, &own) => Choice::Deployed,
        Some(own) => {
            let is_ahead = accepts(&new, &own);
            let previous = Settings::load(dir).unwrap_or_default();
            let settings = Settings {
                waypoints: peers,
                ..Settings::default()
            };
            let own = dir.path(Entry::Secret);
            let (with_own, with_deployed) =
                tokio::join!(probe(dir, &settings, &own), probe(dir, &settings, deployed));
            let evidence = Evidence {
                is_ahead,
                has_joined: dir.has_joined(),
                had_peers: previous.address.is_some_and(|it| !it.is_loopback()),
                cluster: dir.cluster()?,
                with_own,
                with_deployed,
            };
            evidence.choice()
        }
    };
    match choice {
        Choice::Deployed => dir.write(Entry::Secret, &new).map(|()| false),
        Choice::Own => Ok(true),
        Choice::Neither => bail!(
            "the secret differs from this cluster's, which is in the file `secret` of the host's PolyFS directory; deploy with that one, rotate it step by step, or delete that file to replace it"
        ),
    }
}

/// Whether a host with the secret file `server` accepts one with `client`, which presents its first secret.
fn accepts(server: &str, client: &str) -> bool {
    let presented = lines(client).next();
    lines(server).any(|secret| Some(secret) == presented)
}

/// The cluster that the waypoints in `settings` show to the holder of `secret`.
async fn probe(dir: &HostDir, settings: &Settings, secret: &Path) -> Option<ClusterId> {
    if settings.waypoints.is_empty() {
        return None;
    }
    let mut status = command::polyfs(dir, settings);
    status
        .env("POLYFS_SECRET_FILE", secret)
        .args(["status", "--json"]);
    let output = tokio::time::timeout(PROBE_TIMEOUT, status.output()).await;
    let status: serde_json::Value = serde_json::from_slice(&output.ok()?.ok()?.stdout).ok()?;
    crate::parse_cluster_id(status["cluster_id"].as_str()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secret_that_the_hosts_own_cluster_accepts_wins() {
        let [ours, theirs] = [1, 2].map(|number| Some(ClusterId(number << 64)));
        for (has_joined, had_peers, with_own, with_deployed, expected) in [
            // An upgrade after a rotation: on a member, on the only manager, and on a host that only mounts.
            (true, true, ours, None, Choice::Own),
            (true, true, None, None, Choice::Own),
            (false, false, ours, None, Choice::Own),
            // An upgrade before the rotation's last step.
            (true, true, ours, ours, Choice::Own),
            // The host has missed a rotation.
            (true, true, None, ours, Choice::Deployed),
            // It holds another cluster's data.
            (true, true, None, theirs, Choice::Neither),
            (true, false, None, None, Choice::Neither),
            // It had a mistyped secret, and never joined.
            (false, true, None, None, Choice::Deployed),
        ] {
            let evidence = Evidence {
                is_ahead: false,
                has_joined,
                had_peers,
                cluster: ours,
                with_own,
                with_deployed,
            };
            assert_eq!(
                evidence.choice(),
                expected,
                "{with_own:?} {with_deployed:?}"
            );
        }
    }

    #[test]
    fn a_host_skips_a_step_only_after_the_others_have_taken_it() {
        let choice = |with_deployed| {
            let evidence = Evidence {
                is_ahead: true,
                has_joined: true,
                with_own: Some(ClusterId(1)),
                with_deployed,
                ..Evidence::default()
            };
            evidence.choice()
        };
        assert_eq!(choice(Some(ClusterId(1))), Choice::Deployed);
        assert_eq!(choice(None), Choice::Neither);
    }

    #[tokio::test]
    async fn the_same_secret_is_recognised_as_a_node_reads_it() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir(temporary.path().into());
        let file = temporary.path().join("deployed");
        dir.write(Entry::Joined, "").unwrap();
        let utf16 = "\u{feff}same\r\n".encode_utf16().flat_map(u16::to_le_bytes);
        for saved in [utf16.collect(), Vec::from("same # production\n")] {
            dir.write(Entry::Secret, "same\n").unwrap();
            fs::write(&file, saved).unwrap();
            assert!(!reconcile(&dir, &file, Vec::new()).await.unwrap());
        }
    }

    #[tokio::test]
    async fn a_member_keeps_its_secret_over_a_retired_one_and_refuses_a_skipped_step() {
        let temporary = tempfile::tempdir().unwrap();
        let (dir, file) = (
            HostDir(temporary.path().into()),
            temporary.path().join("deployed"),
        );
        let deploy = async |secret: &str| {
            fs::write(&file, secret).unwrap();
            reconcile(&dir, &file, Vec::new()).await.ok()
        };
        assert_eq!(deploy("mistyped\n").await, Some(false));
        assert_eq!(deploy("old\n").await, Some(false));
        dir.write(Entry::Joined, "").unwrap();
        for unrelated in ["new\n", "# old\nnew"] {
            assert_eq!(deploy(unrelated).await, None, "outside a swarm");
        }
        let settings = Settings {
            address: Some([10, 0, 0, 1].into()),
            ..Settings::default()
        };
        settings.save(&dir).unwrap();
        assert_eq!(deploy("new\nold").await, None);
        assert_eq!(deploy("old\nnew").await, Some(false));
        for step in ["new\nold", "new"] {
            assert_eq!(deploy(step).await, Some(false));
            assert_eq!(deploy("old").await, Some(true));
            assert_eq!(dir.read(Entry::Secret).unwrap().unwrap(), step);
        }
    }
}
