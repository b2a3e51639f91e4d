//! `polyfs node ok-to-stop`, and the same check after a drain and before a removal.

use std::time::Duration;

use anyhow::ensure;
use polyfs_access::status::look_with_reasons;
use polyfs_access::tolerance::Depth;
use polyfs_cli_support::output;
use polyfs_command_line::{Cluster, OkToStop};
use polyfs_master::tolerance::Tolerance;
use polyfs_schema::escape::escaped;
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::{HealthReason, List, RefusalReason};
use serde_json::json;

use crate::cluster::hosts::Hosts;
use crate::cluster::node_names::{self, Scope};
use crate::cluster::{self, ClusterAccess, tolerance};
use crate::terminal::outcome;

const POLL: Duration = Duration::from_secs(1);

/// Fails unless all data stays available without these nodes.
pub(crate) async fn ok_to_stop(options: &OkToStop) -> anyhow::Result<()> {
    let flags = &options.common.cluster;
    let access = cluster::reach(flags).await?;
    let ids = node_names::resolve(&options.nodes, &options.common, Scope::Machine).await?;
    let nodes = List::abridged(ids.clone(), usize::MAX);
    let mut announced = None;
    loop {
        let held = polyfs_access::tolerance::ok_to_stop(&access, &ids).await;
        let (tolerance, causes) = assess(&access, flags).await;
        let Err(obstacle) = held.and_then(|()| tolerance.check(&ids)) else {
            let json = json!({ "ok_to_stop": true, "code": null, "why": [] });
            return outcome::print(&options.common, &json, &format!("{nodes} may stop now"));
        };
        let mut why = vec![obstacle.to_string()];
        why.extend(
            causes
                .iter()
                .filter(|it| may_explain(it, &obstacle))
                .map(ToString::to_string),
        );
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

/// Whether a reason in status can be the cause of a refusal to stop nodes.
fn may_explain(reason: &HealthReason, obstacle: &RefusalReason) -> bool {
    let is_unrelated = matches!(
        reason,
        HealthReason::OldMounts { .. }
            | HealthReason::SlowUplinks { .. }
            | HealthReason::OftenAway { .. }
            | HealthReason::ReplicasSetAside { .. }
            | HealthReason::SealingPaused { .. }
            | HealthReason::SealingOverridden { .. }
            | HealthReason::SoleReplicaUnavailable { .. }
            | HealthReason::WrongDisks { .. }
            | HealthReason::BorrowedData { .. }
            | HealthReason::PlainMetadata { .. }
            | HealthReason::CopiesWithoutMetadata { .. }
            | HealthReason::CopiesBehind { .. }
            | HealthReason::TooManyNodes { .. }
    );
    !is_unrelated
        && matches!(
            obstacle,
            RefusalReason::StopLosesQuorum | RefusalReason::StateUnknown
        )
}

/// The reason to refuse a removal, which makes the node exit. The master checks its replicas and shards.
pub(crate) async fn check_removal(
    flags: &Cluster,
    node: NodeId,
) -> anyhow::Result<Option<RefusalReason>> {
    let (tolerance, _) = assess(&cluster::reach(flags).await?, flags).await;
    Ok(tolerance.check_waypoints(&[node]).err())
}

/// Why the cluster still needs a node that holds no replica and no shard.
pub(crate) async fn check_drained(
    access: &ClusterAccess,
    flags: &Cluster,
    node: NodeId,
) -> Option<RefusalReason> {
    let (tolerance, _) = assess(access, flags).await;
    match tolerance.check(&[node]) {
        Err(RefusalReason::StateUnknown) => tolerance.check_waypoints(&[node]).err(),
        result => result.err(),
    }
}

/// What may stop, and the reasons for the cluster's health.
async fn assess(access: &ClusterAccess, flags: &Cluster) -> (Tolerance, Vec<HealthReason>) {
    let (known, reasons) = look_with_reasons(access).await;
    let hosts = Hosts::fetch(access, &known).await;
    let assessment = tolerance::assess(access, (&known, &hosts), &flags.waypoint, Depth::Normal);
    (assessment.await.0.tolerance, reasons)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_lists_only_its_possible_causes() {
        let (node, count) = (NodeId(1), 1);
        let degraded = HealthReason::UnderReplicated { count };
        let set_aside = HealthReason::ReplicasSetAside { node, count };
        assert!(may_explain(&degraded, &RefusalReason::StopLosesQuorum));
        assert!(!may_explain(&set_aside, &RefusalReason::StopLosesQuorum));
        assert!(!may_explain(
            &degraded,
            &RefusalReason::UnknownNode { node }
        ));
    }
}
