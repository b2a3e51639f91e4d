//! Gives each problem that `polyfs status` reports its fix.

use polyfs_access::status::Known;
use polyfs_master::status::NodeState;
use polyfs_schema::messages::HealthReason;
use serde_json::Value;

use super::facts::{Facts, Node};
use super::finding::{ADD_NODE, Check, Finding, Fix, START_NODES, shell_word};
use super::problem::Problem;

const QUOTA_WARNING_PERCENT: u128 = 90;

pub(crate) fn headline(facts: &Facts) -> &'static str {
    match (&facts.known, facts.status["health"].as_str()) {
        (Known::Headless(_), _) => {
            "The cluster has no quorum. It resumes by itself when enough nodes are back."
        }
        (_, Some("ok")) => "All data is available and fully replicated.",
        (_, Some("degraded")) => "All data is available, with reduced redundancy.",
        _ if facts.status["erasure"]["lost_blocks"].as_u64() > Some(0) => {
            "Some data is unavailable until the nodes with its shards are back."
        }
        _ => "Some data is unavailable until its groups have a quorum again.",
    }
}

pub(crate) fn check(facts: &Facts) -> Vec<Finding> {
    let reasons = facts.known.reasons();
    let mut found: Vec<_> = reasons
        .iter()
        .filter_map(|it| diagnose(facts, it))
        .collect();
    let missing = facts.nodes.iter().filter(|it| it.response.is_none());
    found.extend(missing.map(|node| unreachable(facts, node)));
    Check::Reachability.conclude(&mut found, "this machine reaches every node");
    Check::Health.conclude(&mut found, headline(facts));
    found.extend(facts.listed("volumes").iter().filter_map(quota));
    found.extend(facts.listed("mirrors").iter().filter_map(mirror));
    found
}

/// `None` for the reasons that other findings cover.
fn diagnose(facts: &Facts, reason: &HealthReason) -> Option<Finding> {
    let problem = Problem::Health(reason);
    let error = |fix: Fix<'_>| problem.error(reason.to_string(), fix);
    let warning = |fix: Fix<'_>| problem.warning(reason.to_string(), fix);
    Some(match reason {
        HealthReason::NodeUnreachable { .. }
        | HealthReason::NodesUnreachable { .. }
        | HealthReason::LeaderlessRegions { .. }
        | HealthReason::SingleVoterGroups { .. } => return None,
        HealthReason::RecoveryHint => problem.warning(
            "without the missing nodes, only a recovery restores the quorum".into(),
            (
                "Only if their disks are lost for good: stop the survivors, and preview what a recovery would lose.",
                "polyfs recover --dry-run --data DIR",
            ),
        ),
        HealthReason::MasterUnreachable { .. }
        | HealthReason::NoQuorum { .. }
        | HealthReason::RolledBack { .. }
        | HealthReason::BlocksLost { .. } => error(START_NODES),
        HealthReason::MasterCannotCommit => error((
            "Look for disk and network errors on its members.",
            "journalctl -u polyfs-node",
        )),
        HealthReason::DiskStalled { node, .. } => error((
            "If dmesg shows that the disk is failing, move the data off it.",
            &format!("polyfs node drain {node} --wait"),
        )),
        HealthReason::DiskFull { .. } => error((
            "Delete files or snapshots, free space on that disk, add a node, raise --capacity or lower --headroom.",
            ADD_NODE.1,
        )),
        HealthReason::NoSpaceForReplicas { .. } | HealthReason::NoSpaceForShards { .. } => warning((
            "Free space or raise --capacity on those nodes, or add a node.",
            ADD_NODE.1,
        )),
        HealthReason::NoNodeForShards { .. } => warning((
            "Start the unreachable nodes, or add a node.",
            ADD_NODE.1,
        )),
        HealthReason::BlocksDependOnZone { .. } => warning((
            "If the count does not fall, start or add nodes with free space in the smaller zones.",
            "polyfs status --watch",
        )),
        HealthReason::ReplicasDiverged { .. } => error((
            "Stop the restored node on its machine.",
            "systemctl stop polyfs-node",
        )),
        HealthReason::ReplicasSetAside { .. } => warning((
            "Stop the node, and copy the files before you release them.",
            "polyfs salvage --set-aside --data DIR --to OUT",
        )),
        HealthReason::SuspectReplicas { .. } => warning((
            "Find the damaged replicas, and check their disks.",
            "polyfs scrub",
        )),
        HealthReason::OldMounts { .. } => warning((
            "Install the new release there, then reload or remount.",
            "polyfs reload MOUNTPOINT",
        )),
        _ => warning(redundancy_fix(facts, reason)),
    })
}

fn redundancy_fix(facts: &Facts, reason: &HealthReason) -> Fix<'static> {
    use HealthReason::{
        BlocksDegraded, BlocksUnreported, DrainRewritesBlocks, MoreSoleVoters, NoReplacement,
        SealingPaused, SingleNode, SoleVoter, UnderReplicated,
    };
    let has_three_nodes = facts.nodes.len() >= 3;
    let is_node_down = facts.nodes.iter().any(|it| !it.is_up);
    let is_healthy = facts.status["health"] == "ok";
    match reason {
        SoleVoter { .. } | MoreSoleVoters { .. } if has_three_nodes && is_healthy => (
            "Keep at least three replicas of everything.",
            "polyfs settings set replicas 3 && polyfs settings set master_replicas 5",
        ),
        UnderReplicated { .. } | BlocksDegraded { .. } if is_node_down => START_NODES,
        BlocksDegraded { .. } | BlocksUnreported { .. } | DrainRewritesBlocks { .. } => (
            "Wait for the region leaders. If the count does not fall, add a node with free space.",
            "polyfs status --watch",
        ),
        SealingPaused { .. } => (
            "Start the unreachable nodes, free some space, or add nodes.",
            ADD_NODE.1,
        ),
        UnderReplicated { .. } | SoleVoter { .. } | MoreSoleVoters { .. } if has_three_nodes => (
            "Wait for the master to add replicas. If it adds none, add a node with free space.",
            "polyfs status --watch",
        ),
        UnderReplicated { .. }
        | SoleVoter { .. }
        | MoreSoleVoters { .. }
        | SingleNode
        | NoReplacement { .. } => ADD_NODE,
        _ => (
            "Look for the cause in the master's recent actions.",
            "polyfs events",
        ),
    }
}

fn unreachable(facts: &Facts, node: &Node) -> Finding {
    let Node { id, address, .. } = node;
    let (text, remove) = (
        format!("node {id} at {address} is unreachable"),
        format!("polyfs node remove {id}"),
    );
    let mut advice = "Start it on its machine, and open its port in the firewall.".to_owned();
    if let Known::Cluster(status) = &facts.known {
        if node.is_up {
            return Problem::NodeNotDialable.error(format!("{text} from this machine, but the master had a recent heartbeat"), (
                "Unless it has just stopped, correct its --advertise or open its port in the firewall. Test with:",
                &port_test(node),
            ));
        }
        if status
            .nodes
            .iter()
            .any(|it| it.id == *id && it.state == NodeState::Dead && it.replicas == 0)
            && !facts
                .listed("nodes")
                .iter()
                .any(|it| it["id"] == id.0 && it["shards"].as_u64() > Some(0))
        {
            return Problem::NodeUnreachable.warning(
                format!("{text} and holds no data"),
                ("Start it again, or remove it.", &remove),
            );
        }
        advice += &format!(" If it is lost for good, add a node and then run `{remove}`.");
    }
    Problem::NodeUnreachable.error(text, (&advice, START_NODES.1))
}

pub(super) fn port_test(node: &Node) -> String {
    let (host, port) = node.host_and_port();
    format!(
        "nc -vz {} {}",
        shell_word(host, "HOST"),
        shell_word(port, "PORT")
    )
}

fn quota(volume: &Value) -> Option<Finding> {
    let name = volume["name"]
        .as_str()
        .filter(|_| volume["state"] == "ready")?;
    [("size", "used_bytes"), ("files", "used_files")]
        .into_iter()
        .find_map(|(flag, used)| {
            let (limit, used) = (volume[flag].as_u64()?, volume[used].as_u64()?);
            let percent = (u128::from(used) * 100).checked_div(limit.into())?;
            let command = format!(
                "polyfs volume set {} --{flag} {}",
                shell_word(name, "VOLUME"),
                limit.max(used).saturating_mul(2)
            );
            let text = format!("volume {name} uses {percent}% of its quota");
            (percent >= QUOTA_WARNING_PERCENT).then(|| {
                Problem::QuotaNearlyFull
                    .warning(text, ("Delete files, or raise the quota.", &command))
            })
        })
}

fn mirror(mirror: &Value) -> Option<Finding> {
    let [volume, target, host, state] =
        ["volume", "target", "host", "state"].map(|key| mirror[key].as_str().unwrap_or_default());
    let cause = mirror["error"]
        .as_str()
        .or((state == "unreachable").then_some("its process does not report"))?;
    Some(Problem::MirrorFailing.warning(format!("the mirror of {volume} at {target} is {state}: {cause}"), (
        &format!("Check the target, and restart the mirror on {host}. `polyfs mirror --forget` drops one that is no longer needed."),
        "systemctl restart polyfs-mirror@NAME",
    )))
}
