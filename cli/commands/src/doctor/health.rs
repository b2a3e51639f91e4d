//! Gives each problem that `polyfs status` reports its fix.

use polyfs_access::status::ClusterView;
use polyfs_master::status::NodeState;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::status::Verdict;

use super::facts::{Facts, Node};
use super::finding::{Check, Finding, Fix, shell_word};
use super::problem::Problem;
use crate::advice::{Remedy, THREE_NODES};
use crate::status::backups::{BackupRow, BackupState};
use crate::status::mirrors::{MirrorRow, MirrorState};
use crate::volume::VolumeRow;
use crate::volume::snapshot_limit::LimitWarning;

const QUOTA_WARNING_PERCENT: u128 = 90;

pub(crate) fn headline(facts: &Facts) -> &'static str {
    match (&facts.known, facts.status.health) {
        (ClusterView::Headless(_), _) if all_respond(facts) => {
            "All nodes respond, but they have no master. Check their disks, load and links."
        }
        (ClusterView::Headless(_), _) => {
            "The cluster has no quorum. It resumes by itself when enough nodes are back."
        }
        (_, Verdict::Ok) => "All data is available and fully replicated.",
        (_, Verdict::Degraded)
            if facts
                .reasons
                .iter()
                .any(|it| matches!(it, HealthReason::SoleReplicaUnavailable { .. })) =>
        {
            "A volume with one replica is unavailable. All other data is available."
        }
        (_, Verdict::Degraded) if facts.reasons.iter().any(is_about_calls) => {
            "Calls of some mounts are stuck or have failed."
        }
        (_, Verdict::Degraded) => "All data is available, with reduced redundancy.",
        _ if facts.status.erasure.is_some_and(|it| it.lost_blocks > 0) => {
            "Some data is unavailable until the nodes with its shards are back."
        }
        _ if all_respond(facts) => "Some data is unavailable, although all nodes respond.",
        _ => "Some data is unavailable until its groups have a quorum again.",
    }
}

fn all_respond(facts: &Facts) -> bool {
    !facts.nodes.is_empty() && facts.nodes.iter().all(|it| it.response.is_some())
}

const fn is_about_calls(reason: &HealthReason) -> bool {
    matches!(
        reason,
        HealthReason::CallsWaitForNode { .. }
            | HealthReason::CallsWaitForDisk { .. }
            | HealthReason::CallsWaitForLink { .. }
            | HealthReason::CallsWaitForLeader { .. }
    )
}

pub(crate) fn check(facts: &Facts) -> Vec<Finding> {
    let reasons = &facts.reasons;
    let mut found: Vec<_> = reasons
        .iter()
        .filter_map(|it| diagnose(facts, it))
        .collect();
    let missing = facts.nodes.iter().filter(|it| it.response.is_none());
    found.extend(missing.map(|node| unreachable(facts, node)));
    Check::Reachability.conclude(&mut found, "this machine reaches every node");
    Check::Health.conclude(&mut found, headline(facts));
    found.extend(facts.status.volumes.iter().flatten().filter_map(quota));
    found.extend(facts.status.limit_warnings.iter().map(snapshot_limit));
    for name in &facts.status.recreated {
        found.push(Problem::RecreatedVolume.warning(name.to_string(), name.remedy()));
    }
    found.extend(facts.status.mirrors.iter().flatten().filter_map(mirror));
    found.extend(facts.status.backups.iter().flatten().filter_map(backup));
    for warning in facts.hosts.warnings() {
        let (advice, command) = warning.fix();
        let remedy = Remedy::Fixed(advice, command);
        found.push(Problem::Host(&warning).warning(warning.to_string(), remedy));
    }
    found
}

/// `None` for the reasons that other findings cover.
fn diagnose(facts: &Facts, reason: &HealthReason) -> Option<Finding> {
    let problem = Problem::Health(reason);
    let error = |fix: Fix<'_>| problem.error(reason.to_string(), fix);
    let warning = |fix: Fix<'_>| problem.warning(reason.to_string(), fix);
    let fail = |remedy: Remedy| problem.error(reason.to_string(), remedy);
    let warn = |remedy: Remedy| problem.warning(reason.to_string(), remedy);
    if let Some(remedy) = partial_failure_fix(facts, reason) {
        return Some(fail(remedy));
    }
    if let Some(advice) = policy_advice(reason) {
        return Some(warning((advice, "polyfs volume set --help")));
    }
    Some(match reason {
        HealthReason::NodeUnreachable { .. }
        | HealthReason::NodesUnreachable { .. }
        | HealthReason::LeaderlessRegions { .. }
        | HealthReason::NoElection
        | HealthReason::SingleVoterGroups { .. } => return None,
        HealthReason::RecoveryHint if all_respond(facts) => return None,
        HealthReason::RecoveryHint => problem.warning(
            "without the missing nodes, only a recovery restores the quorum".into(),
            Remedy::Recover,
        ),
        HealthReason::DataUnreadable { .. } => warning((
            "Find the affected files, and restore or delete them.",
            "polyfs fsck",
        )),
        HealthReason::SoleReplicaUnavailable { volumes, .. } => {
            fail(Remedy::RescueFiles(match &volumes.named[..] {
                [only] => shell_word(&only.0, "VOLUME").into(),
                _ => "VOLUME".into(),
            }))
        }
        HealthReason::MasterUnreachable { .. }
        | HealthReason::NoQuorum { .. }
        | HealthReason::CommitsStalled { .. }
        | HealthReason::VolumesUnavailable { .. }
        | HealthReason::RolledBack { .. }
        | HealthReason::BlocksLost { .. } => fail(Remedy::StartNodes),
        HealthReason::MasterCannotCommit => fail(Remedy::ReadLogs(
            "Look for disk and network errors on its members.",
        )),
        HealthReason::DiskStalled { node, .. } => error((
            "If dmesg shows that the disk is failing, move the data off it.",
            &format!("polyfs node drain {node} --wait"),
        )),
        HealthReason::DiskFull { .. } => fail(Remedy::AddSpace(
            "Delete files or snapshots, free space on that disk, raise",
        )),
        HealthReason::NoSpaceForReplicas { .. } | HealthReason::NoSpaceForShards { .. } => {
            warn(Remedy::AddSpace("Free space on those nodes, raise their"))
        }
        HealthReason::NoNodeForShards { .. } => warn(Remedy::AddNode(
            "Start the unreachable nodes, or add a node.",
        )),
        HealthReason::VotersShareMachine { .. } => warning((
            "If the count does not fall, start or add a machine with free space.",
            "polyfs status --watch",
        )),
        HealthReason::BlocksDependOnZone { .. } | HealthReason::VotersShareZone { .. } => {
            warning((
                "If the count does not fall, start or add nodes with free space in the smaller zones.",
                "polyfs status --watch",
            ))
        }
        HealthReason::ReplicasDiverged { .. } => fail(Remedy::StopRestoredNode),
        HealthReason::ReplicasSetAside { node, .. } => {
            warn(Remedy::SalvageSetAside).on(facts.hosts.installation(*node))
        }
        HealthReason::SuspectReplicas { .. } => warning((
            "Find the damaged replicas, and check their disks.",
            "polyfs scrub",
        )),
        HealthReason::ElectionsPending { .. } => {
            warning(("Wait for the elections.", "polyfs status --watch"))
        }
        HealthReason::NodeLagging { .. } => warning((
            "Wait for it. If it makes no progress, check its link and its disk.",
            "polyfs status --watch",
        )),
        HealthReason::NodeReplaced { node, .. } => warning((
            "If its data is gone, remove the old node.",
            &format!("polyfs node remove {node}"),
        )),
        HealthReason::VolumesUnderReplicated { .. }
        | HealthReason::WrongDisks { .. }
        | HealthReason::CopiesBehind { .. } => warning((
            "Wait. If this lasts, start the missing nodes or free space on them.",
            "polyfs status --watch",
        )),
        HealthReason::CopyOnlyVoters { .. } => warn(Remedy::AddNode(
            "Keep those nodes running. If their votes do not move, add a node.",
        )),
        HealthReason::OldMounts { .. } => warn(Remedy::UpgradeMounts),
        _ => warn(slowness_fix(reason).unwrap_or_else(|| redundancy_fix(facts, reason))),
    })
}

/// The advice for a policy that the cluster cannot meet.
const fn policy_advice(reason: &HealthReason) -> Option<&'static str> {
    match reason {
        HealthReason::TooFewNodes { .. }
        | HealthReason::TooFewTagged { .. }
        | HealthReason::TooFewDomains { .. }
        | HealthReason::TooManyNodes { .. } => Some("Change the nodes or the policy."),
        HealthReason::PlainMetadata { .. } | HealthReason::CopiesWithoutMetadata { .. } => {
            Some("Replace the plain nodes with encrypted ones, or change the policy.")
        }
        HealthReason::SealingOverridden { .. } => {
            Some("Change the policy, or set --erasure-after off.")
        }
        _ => None,
    }
}

/// The fix for an outage that starting nodes would not end.
fn partial_failure_fix(facts: &Facts, reason: &HealthReason) -> Option<Remedy> {
    use HealthReason::{CommitsStalled, MasterUnreachable, NoQuorum, ReadsFailing};
    match reason {
        MasterUnreachable { .. } | NoQuorum { .. } | CommitsStalled { .. } => {
            let advice = "All nodes respond, so look for slow or full disks, overloaded processors and lossy links.";
            all_respond(facts).then_some(Remedy::ReadLogs(advice))
        }
        _ if is_about_calls(reason) || matches!(reason, ReadsFailing { .. }) => {
            let advice = "List the affected mounts, and what each waits for.";
            Some((advice, "polyfs status").into())
        }
        _ => None,
    }
}

/// The fix for a node or link that is slower than its peers.
fn slowness_fix(reason: &HealthReason) -> Option<Remedy> {
    let fix: Fix<'_> = match reason {
        HealthReason::DiskSlow { node, .. } => (
            "Look for other users of that disk. If dmesg shows that it is failing, move the data off it.",
            &format!("polyfs node drain {node} --wait"),
        ),
        HealthReason::NetworkSlow { .. } | HealthReason::LinkSlow { .. } => (
            "Look for errors and dropped packets on that machine, and check its cable and switch port.",
            "ip -s link",
        ),
        HealthReason::ProcessorSlow { .. } => (
            "Look for busy processes and swapping on that machine, and for a CPU limit on the node.",
            "vmstat 1 5",
        ),
        _ => return None,
    };
    Some(fix.into())
}

fn redundancy_fix(facts: &Facts, reason: &HealthReason) -> Remedy {
    use HealthReason::{
        BlocksDegraded, BlocksUnreported, DrainRewritesBlocks, MoreSoleVoters, NoReplacement,
        SealingPaused, SingleNode, SoleVoter, UnderReplicated,
    };
    let has_three_nodes = facts.nodes.len() >= 3;
    let is_node_down = facts.nodes.iter().any(|it| !it.is_up);
    let is_healthy = facts.status.health == Verdict::Ok;
    let fix = match reason {
        SoleVoter { .. } | MoreSoleVoters { .. } if has_three_nodes && is_healthy => (
            "Keep at least three replicas of everything.",
            // A number would also limit the voters of a large cluster's metadata.
            "polyfs settings set replicas default && polyfs settings set master_replicas 5",
        ),
        UnderReplicated { .. } | BlocksDegraded { .. } if is_node_down => {
            return Remedy::StartNodes;
        }
        BlocksDegraded { .. } | BlocksUnreported { .. } | DrainRewritesBlocks { .. } => (
            "Wait for the region leaders. If the count does not fall, add a node with free space.",
            "polyfs status --watch",
        ),
        HealthReason::BorrowedData { .. } => (
            "Copy the volume, change its policy, or remove it if it is no longer needed.",
            "polyfs volume copy --help",
        ),
        SealingPaused { .. } => {
            return Remedy::AddNode("Start the unreachable nodes, free some space, or add nodes.");
        }
        UnderReplicated { .. } | SoleVoter { .. } | MoreSoleVoters { .. } if has_three_nodes => (
            "Wait for the master to add replicas. If it adds none, add a node with free space.",
            "polyfs status --watch",
        ),
        UnderReplicated { .. }
        | SoleVoter { .. }
        | MoreSoleVoters { .. }
        | SingleNode
        | NoReplacement { .. } => return Remedy::AddNode(THREE_NODES),
        _ => (
            "Look for the cause in the master's recent actions.",
            "polyfs events",
        ),
    };
    fix.into()
}

fn unreachable(facts: &Facts, node: &Node) -> Finding {
    let Node { id, address, .. } = node;
    let host = facts.hosts.name(*id).map(|name| format!(" ({name})"));
    let host = host.unwrap_or_default();
    let (text, remove) = (
        format!("node {id} at {address}{host} is unreachable"),
        format!("polyfs node remove {id}"),
    );
    let mut more = String::new();
    if let ClusterView::Cluster(status) = &facts.known {
        if node.is_up {
            return Problem::NodeNotDialable.error(format!("{text} from this machine, but the master had a recent heartbeat"), (
                "Unless it has just stopped, correct its advertised address or open its port in the firewall. Test with:",
                port_test(node).as_str(),
            ));
        }
        if status
            .nodes
            .iter()
            .any(|it| it.id == *id && it.state == NodeState::Dead && it.replicas == 0)
            && !facts
                .status
                .nodes
                .iter()
                .any(|it| it.id == Some(*id) && it.shards > Some(0))
        {
            return Problem::NodeUnreachable.warning(
                format!("{text} and holds no data"),
                ("Start it again, or remove it.", remove.as_str()),
            );
        }
        more = format!(" If it is lost for good, add a node and then run `{remove}`.");
    }
    Problem::NodeUnreachable
        .error(text, Remedy::StartNode(more))
        .on(facts.hosts.installation(*id))
}

pub(super) fn port_test(node: &Node) -> String {
    let (host, port) = node.host_and_port();
    format!(
        "nc -vz {} {}",
        shell_word(host, "HOST"),
        shell_word(port, "PORT")
    )
}

fn quota(volume: &VolumeRow) -> Option<Finding> {
    let name = volume.is_ready().then_some(&volume.name)?;
    [
        ("size", volume.size, volume.used_bytes),
        ("files", volume.files, volume.used_files),
    ]
    .into_iter()
    .find_map(|(flag, limit, used)| {
        let limit = limit?;
        let percent = (u128::from(used) * 100).checked_div(limit.into())?;
        let command = format!(
            "polyfs volume set {} --{flag} {}",
            shell_word(name, "VOLUME"),
            limit.max(used).saturating_mul(2)
        );
        let text = format!("volume {name} uses {percent}% of its quota");
        (percent >= QUOTA_WARNING_PERCENT).then(|| {
            Problem::QuotaNearlyFull.warning(
                text,
                ("Delete files, or raise the quota.", command.as_str()),
            )
        })
    })
}

fn snapshot_limit(warning: &LimitWarning) -> Finding {
    let command = format!(
        "polyfs volume set {} --snapshot-limit {}",
        shell_word(&warning.volume, "VOLUME"),
        warning.limit.max(warning.used).saturating_mul(2)
    );
    let advice = "Remove snapshots, keep fewer, or raise the limit.";
    Problem::SnapshotLimit.warning(warning.to_string(), (advice, command.as_str()))
}

fn mirror(mirror: &MirrorRow) -> Option<Finding> {
    let (volume, target, state) = (&mirror.volume, &mirror.target, mirror.state.name());
    let is_unreachable = mirror.state == MirrorState::Unreachable;
    let cause = mirror
        .error
        .as_deref()
        .or(is_unreachable.then_some("its process does not report"))?;
    Some(Problem::MirrorFailing.warning(
        format!("the mirror of {volume} at {target} is {state}: {cause}"),
        Remedy::RestartMirror(mirror.host.clone()),
    ))
}

fn backup(backup: &BackupRow) -> Option<Finding> {
    let (volume, target, state) = (&backup.volume, &backup.target, backup.state.name());
    let is_overdue = backup.state == BackupState::Overdue;
    let cause = backup
        .error
        .as_deref()
        .or(is_overdue.then_some("its schedule has missed two periods"))?;
    let text = format!("the backup of {volume} on {target} is {state}: {cause}");
    Some(Problem::BackupBehind.warning(text, Remedy::RetryBackup(backup.host.clone())))
}
