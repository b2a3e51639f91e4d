//! Checks and shows the policies of volumes, and shows where their data is and the tags of nodes.

use std::collections::BTreeSet;

use polyfs_access::placement;
use polyfs_access::status::ClusterView;
use polyfs_cli_support::output;
use polyfs_master::volume::DEFAULT_NAME;
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::placement::{PlacementStatus, Tags};
use polyfs_schema::pool::{Policy, PolicyError, Replicas};
use polyfs_schema::volume::VolumeError;
use serde::Serialize;
use serde_json::Value;

use crate::cluster::ClusterAccess;
use crate::terminal::outcome::{failure, health_name};

/// Refuses one replica for `default`, whose loss would leave the cluster degraded.
pub(crate) fn check(name: &str, policy: &Policy) -> anyhow::Result<()> {
    if name == DEFAULT_NAME && policy.replicas == Replicas::Count(1) {
        return Err(failure(
            "refused",
            PolicyError::UnreplicatedDefault.to_string(),
        ));
    }
    Ok(())
}

/// Warns of the redundancy that a volume gives up with its policy.
pub(crate) async fn warn(access: &ClusterAccess, policy: Option<&Policy>) {
    let Some(policy) = policy else { return };
    let warnings = placement::policy_warnings(access, policy).await;
    for warning in warnings.unwrap_or_default() {
        output::notice(&format!("warning: {warning}"));
    }
}

/// Whether the cluster would refuse the policy even with all its nodes running.
pub(crate) fn is_never_met(error: &VolumeError) -> bool {
    matches!(
        error,
        VolumeError::TooManyPools
            | VolumeError::Policy(
                PolicyError::TooFewNodes { .. }
                    | PolicyError::TooFewTagged { .. }
                    | PolicyError::TooManyNodes(_)
                    | PolicyError::TooFewMachines { .. }
                    | PolicyError::UnevenZones { .. }
                    | PolicyError::NarrowMetadata { .. }
            )
    )
}

/// The value of `--replicas`.
pub(crate) fn replicas_text(replicas: Replicas) -> String {
    match replicas {
        Replicas::Default => "default".into(),
        Replicas::Count(count) => count.to_string(),
        Replicas::All => "all".into(),
    }
}

/// A policy as the flags that set it.
pub(crate) fn to_flags(policy: &Policy) -> String {
    let shows_replicas = policy.replicas != Replicas::Default || *policy == Policy::default();
    let flags = [
        shows_replicas.then(|| format!("--replicas {}", replicas_text(policy.replicas))),
        policy.disks.as_ref().map(|tag| format!("--disks {tag}")),
        policy.is_local.then(|| "--local".to_owned()),
    ];
    Vec::from_iter(flags.into_iter().flatten()).join(" ")
}

/// A policy for a table or a summary.
pub(crate) fn to_text(policy: &Policy) -> String {
    to_flags(policy).replace(" --", ", ").replacen("--", "", 1)
}

/// A policy in the output of `--json`.
#[derive(Clone, Serialize)]
pub(crate) struct PolicyRow {
    replicas: Value,
    disks: Option<String>,
    local: bool,
}

impl PolicyRow {
    pub(crate) fn new(policy: &Policy) -> Self {
        Self {
            replicas: match policy.replicas {
                Replicas::Count(count) => count.into(),
                word => replicas_text(word).into(),
            },
            disks: policy.disks.clone(),
            local: policy.is_local,
        }
    }
}

/// Where a volume's data is, in the output of `--json`.
#[derive(Clone, Serialize)]
pub(crate) struct PlacementRow {
    health: &'static str,
    regions: usize,
    nodes: BTreeSet<NodeId>,
    leaders: BTreeSet<NodeId>,
    behind: BTreeSet<NodeId>,
}

impl PlacementRow {
    /// A line, after a newline.
    pub(crate) fn to_text(&self) -> String {
        let mut text = format!("\ndata: {}", self.health);
        for (label, nodes) in [
            ("on", &self.nodes),
            ("led by", &self.leaders),
            ("not current on", &self.behind),
        ] {
            if !nodes.is_empty() {
                let names = Vec::from_iter(nodes.iter().map(ToString::to_string));
                text += &format!("; {label} {}", names.join(", "));
            }
        }
        text
    }
}

/// The master's view of tags and pools, and its lists of copy-only nodes and of witnesses, unless it is unreachable.
#[derive(Default)]
pub(crate) struct Placement(
    pub(crate) Option<PlacementStatus>,
    pub(crate) Option<Vec<NodeId>>,
    Option<Vec<NodeId>>,
);

impl Placement {
    pub(crate) async fn fetch(access: &ClusterAccess, known: &ClusterView) -> Self {
        match known {
            ClusterView::Cluster(status) => {
                let (placed, copy_only, witnesses) = tokio::join!(
                    placement::status(access),
                    placement::copy_only_nodes(access),
                    placement::witnesses(access, status.level.current)
                );
                Self(placed, copy_only, witnesses)
            }
            ClusterView::Headless(_) => Self::default(),
        }
    }

    /// The row of one volume, if it reads from a pool.
    pub(crate) async fn fetch_row(access: &ClusterAccess, id: VolumeId) -> Option<PlacementRow> {
        id.follows_a_pool().then_some(())?;
        Self(placement::status(access).await, None, None).row(id)
    }

    pub(crate) fn is_copy_only(&self, node: NodeId) -> Option<bool> {
        Some(self.1.as_ref()?.contains(&node))
    }

    pub(crate) fn is_witness(&self, node: NodeId) -> Option<bool> {
        Some(self.2.as_ref()?.contains(&node))
    }

    pub(crate) fn has_tags(&self) -> bool {
        self.0.as_ref().is_some_and(|it| !it.tags.is_empty())
    }

    pub(crate) fn tags(&self, node: NodeId) -> Option<Tags> {
        Some(
            self.0
                .as_ref()?
                .tags
                .get(&node)
                .cloned()
                .unwrap_or_default(),
        )
    }

    pub(crate) fn row(&self, id: VolumeId) -> Option<PlacementRow> {
        let volume = self.0.as_ref()?.volumes.get(&id)?.clone();
        Some(PlacementRow {
            health: health_name(volume.health),
            regions: volume.regions,
            nodes: volume.nodes,
            leaders: volume.leaders,
            behind: volume.behind,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_no_reason_to_weaken_a_policy() {
        let (needed, found) = (3, 1);
        assert!(is_never_met(&VolumeError::Policy(
            PolicyError::TooFewNodes { needed, found }
        )));
        for error in [
            VolumeError::Policy(PolicyError::TooFewRunning { needed, found }),
            VolumeError::Unavailable,
            VolumeError::Conflict("db".into()),
            VolumeError::TooManyLive,
        ] {
            assert!(!is_never_met(&error), "{error}");
        }
    }

    #[test]
    fn only_a_removable_volume_may_have_one_replica() {
        let policy = |count| Policy::new(Replicas::Count(count), None, false);
        assert!(check("default", &policy(1)).is_err());
        assert!(check("default", &policy(3)).is_ok());
        assert!(check("scratch", &policy(1)).is_ok());
    }
}
