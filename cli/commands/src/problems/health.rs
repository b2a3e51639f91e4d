//! Gives each reason for the cluster's health its plain text, severity and fix.

use polyfs_cli_support::format::{bytes, counted};
use polyfs_net::find::FindError;
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::HealthReason::{self, *};
use polyfs_schema::messages::{List, Name};
use polyfs_schema::status::Verdict;

use super::code::{Check, Code};
use super::{Finding, Severity};
use crate::advice::{Advisor, Remedy, THREE_NODES, shell_word};
use crate::status::facts::Facts;

/// A message and its remedy.
type Explanation = (String, Remedy);

/// What the cluster's health means for applications.
pub(crate) fn headline(facts: &Facts) -> &'static str {
    let has = |is_it: fn(&HealthReason) -> bool| facts.reasons.iter().any(is_it);
    match facts.master().map(|it| it.health) {
        None if facts.error.as_ref().is_some_and(hides_health) => {
            "This command cannot reach a cluster. Mounts that are running may still work."
        }
        None if facts.all_respond() => {
            "Files cannot be read or written, although all nodes respond."
        }
        None => {
            "Files cannot be read or written. The cluster resumes by itself when enough nodes are back."
        }
        Some(Verdict::Unavailable) => "Some files cannot be read or written.",
        Some(Verdict::Ok) => "All files are available and fully replicated.",
        _ if has(|it| matches!(it, SoleReplicaUnavailable { .. })) => {
            "A volume with one replica is unavailable. All other files are available."
        }
        _ if has(is_about_calls) => "Calls of some mounts are stuck or have failed.",
        _ => "All files are available, with reduced redundancy.",
    }
}

/// Whether the search has ended without learning anything about the nodes.
const fn hides_health(error: &FindError) -> bool {
    !matches!(error, FindError::Lost(_) | FindError::NoMember { .. })
}

#[rustfmt::skip]
const fn is_about_calls(reason: &HealthReason) -> bool {
    matches!(reason, CallsWaitForNode { .. } | CallsWaitForDisk { .. } | CallsWaitForLink { .. } | CallsWaitForLeader { .. })
}

pub(super) fn not_found(error: &FindError, advisor: &Advisor) -> Finding {
    let text = advisor.describe(error);
    let Some(remedy) = Remedy::of_search(error) else {
        return Check::Health
            .skipped("no cluster was checked; name one with --waypoint or POLYFS_WAYPOINT");
    };
    let code = match error {
        FindError::NobodyToAsk | FindError::NoCluster(_) | FindError::NotYet(_) => {
            return Code::NoCluster.warning(text, remedy);
        }
        FindError::Denied { .. } => Code::SecretRefused,
        FindError::Level(_) => Code::BinaryTooOld,
        FindError::Conflict(_) => Code::ClusterConflict,
        FindError::NoWaypoint(_) => Code::WaypointUnreachable,
        FindError::Lost(_) | FindError::NoMember { .. } | FindError::NoNode(_) => {
            Code::ClusterUnreachable
        }
    };
    code.error(text, remedy)
}

pub(super) fn check(facts: &Facts) -> Vec<Finding> {
    let reasons = facts.reasons.iter().flat_map(per_volume);
    let mut found = Vec::from_iter(reasons.filter_map(|it| diagnose(facts, &it)));
    Check::Health.conclude(&mut found, headline(facts));
    // This is earlier than the master reports a full disk.
    for node in facts.master().iter().flat_map(|it| &it.nodes) {
        let free = node.capacity_bytes.saturating_sub(node.used_bytes);
        if free < node.capacity_bytes / 10 {
            let (name, free) = (facts.hosts.label(node.id), bytes(free));
            let text = format!("node {name} has only {free} of space left for files");
            let remedy = Remedy::AddSpace("Delete files, free space on its disk, raise");
            let finding = Code::NodeNearlyFull.warning(text, remedy).node(node.id);
            found.push(finding.on(facts.hosts.site(node.id)));
        }
    }
    found.extend(facts.webhook_error.iter().map(|error| {
        let advice = "Correct its URL, or let the nodes reach its server. To try it again:";
        let text = format!("problems cannot be posted to the webhook: {error}");
        Code::WebhookFailing.warning(text, (advice, "polyfs settings test webhook"))
    }));
    found
}

/// Each volume without its data is a problem of its own, which begins and ends whatever happens to the others.
#[rustfmt::skip]
fn per_volume(reason: &HealthReason) -> Vec<HealthReason> {
    let (SoleReplicaUnavailable { volumes, .. } | VolumesUnavailable { volumes } | DataUnreadable { volumes, .. }) = reason else {
        return vec![reason.clone()];
    };
    let alone = |name: &Name| {
        let mut one = reason.clone();
        if let SoleReplicaUnavailable { volumes: own, .. } | VolumesUnavailable { volumes: own } | DataUnreadable { volumes: own, .. } = &mut one {
            *own = List { named: vec![name.clone()], more: if volumes.named.last() == Some(name) { volumes.more } else { 0 } };
        }
        one
    };
    volumes.named.iter().map(alone).collect()
}

/// `None` for the reasons that other findings cover.
#[rustfmt::skip]
fn diagnose(facts: &Facts, reason: &HealthReason) -> Option<Finding> {
    let (severity, (message, remedy)) = match reason {
        NodeUnreachable { .. } | NodesUnreachable { .. } | LeaderlessRegions { .. } | NoElection | SingleVoterGroups { .. } => return None,
        RecoveryHint if facts.all_respond() => return None,
        _ => match outage(facts, reason) {
            Some(explanation) => (Severity::Error, explanation),
            None => (Severity::Warning, redundancy(facts, reason).unwrap_or_else(|| placement(facts, reason))),
        },
    };
    let check = if matches!(reason, OldMounts { .. }) { Check::Versions } else { Check::Health };
    let site = match (reason, &remedy) {
        (ReplicasSetAside { node, .. } | SmallDisk { node, .. }, _) => Some(*node),
        (_, Remedy::StartNodes) => facts.nodes.iter().find(|it| !it.is_up).map(|it| it.id),
        _ => None,
    };
    let finding = Code::Reason(check, reason.code()).finding(severity, message, remedy).on(site.and_then(|it| facts.hosts.site(it)));
    Some(match reason {
        ReplicasSetAside { node, .. } | DiskStalled { node, .. } | DiskFull { node, .. } | DiskSlow { node, .. } | NetworkSlow { node, .. } | LinkSlow { node, .. }
        | ProcessorSlow { node, .. } | RolledBack { node, .. } | ReplicasDiverged { node } | NodeLagging { node, .. }
        | NodeReplaced { node, .. } | SoleVoter { node, .. } | SoleCopy { node, .. } | SmallDisk { node, .. } | DrainRewritesBlocks { node, .. } => finding.node(*node),
        SoleReplicaUnavailable { volumes, .. } | VolumesUnavailable { volumes } | DataUnreadable { volumes, .. } => finding.volume(only(volumes)),
        TooFewTagged { tag, .. } => finding.detail(&tag.0),
        SealingOverridden { volume } => finding.volume(&volume.0),
        _ => finding,
    })
}

fn fixed(advice: &str, command: &str) -> Remedy {
    (advice, command).into()
}

fn watch(advice: &str) -> Remedy {
    fixed(advice, "polyfs status --watch")
}

fn drain(advice: &str, node: NodeId) -> Remedy {
    let advice = format!("{advice}If dmesg shows that the disk is failing, move the data off it.");
    Remedy::Fixed(advice, format!("polyfs node drain {node} --wait"))
}

/// The name for a command, if there is only one.
fn only(volumes: &List<Name>) -> &str {
    match &volumes.named[..] {
        [only] => shell_word(&only.0, "VOLUME"),
        _ => "VOLUME",
    }
}

fn groups_have(count: usize) -> String {
    counted(count, "group has", "groups have")
}

fn blocks(count: u64) -> String {
    counted(count, "sealed block", "sealed blocks")
}

/// The reasons that keep files from being read or written, or soon may.
#[rustfmt::skip]
fn outage(facts: &Facts, reason: &HealthReason) -> Option<Explanation> {
    let (name, names) = (|node: &NodeId| facts.hosts.label(*node), |nodes| facts.hosts.abridged(nodes));
    let restart = match facts.all_respond() {
        true => Remedy::ReadLogs("All nodes respond, so look for slow or full disks, overloaded processors and lossy links."),
        false => Remedy::StartNodes,
    };
    let list_mounts = |advice: &str| fixed(&format!("{advice} To list the affected mounts:"), "polyfs status");
    Some(match reason {
        MasterUnreachable { .. } if facts.all_respond() => ("files cannot be read or written: the nodes have elected no master".into(), restart),
        MasterUnreachable { reachable, total } => (format!("files cannot be read or written: {} reaches {reachable} of {}, which is not a quorum; in a network partition, the others may have one", facts.observer_name(), counted(*total, "node", "nodes")), restart),
        NoQuorum { count } => (format!("some files cannot be read or written: {} no leader or no quorum", groups_have(*count)), restart),
        CommitsStalled { count } => (format!("some files cannot be written: {} to wait for a node that is far behind, or whose disk is full or stalled", groups_have(*count)), restart),
        MasterCannotCommit => ("volumes cannot be mounted or created: the master's group has no quorum for writes".into(), Remedy::ReadLogs("Look for disk and network errors on its members.")),
        VolumesUnavailable { volumes } => (format!("some files of {volumes} cannot be read or written"), Remedy::StartNodes),
        SoleReplicaUnavailable { volumes, nodes } => (format!("files of {volumes} cannot be read or written: their only replica is unavailable on {}", names(nodes)), Remedy::RescueFiles(only(volumes).into())),
        BlocksLost { count } => (format!("some files cannot be read: too few shards of {} are reachable; `polyfs fsck` names the files", blocks(*count)), Remedy::StartNodes),
        RolledBack { node, .. } => (format!("node {} was rolled back, and has lost writes that it acknowledged; it needs all other nodes to catch up", name(node)), Remedy::StartNodes),
        ReplicasDiverged { node } => (format!("node {} has replicas that diverged from their leaders after a rollback", name(node)), Remedy::StopRestoredNode),
        DiskStalled { node, address } => (format!("the disk of node {} at {address} is stalled", name(node)), drain("", *node)),
        DiskFull { node, address } => (format!("the disk of node {} at {address} is full, or nearly so", name(node)), Remedy::AddSpace("Delete files or snapshots, free space on that disk, raise")),
        ReadsFailing { .. } => (reason.to_string(), list_mounts("Look for stopped nodes and full disks.")),
        CallsWaitForLeader { .. } => (reason.to_string(), list_mounts("Look for stopped nodes.")),
        CallsWaitForNode { volumes, seconds, node, .. } => (format!("calls on {volumes} have waited {seconds} s for node {}", name(node)), list_mounts("Check its disks, load and links.")),
        CallsWaitForDisk { volumes, seconds, node } => (format!("calls on {volumes} have waited {seconds} s for the disk of node {}, which is full or stalled", name(node)), list_mounts("Check that disk.")),
        CallsWaitForLink { volumes, seconds, node, hosts } => (format!("calls on {volumes} have waited {seconds} s for the link to node {} from {hosts}", name(node)), list_mounts("Check the network between them.")),
        _ => return None,
    })
}

/// The reasons that concern missing or damaged replicas and shards.
#[rustfmt::skip]
fn redundancy(facts: &Facts, reason: &HealthReason) -> Option<Explanation> {
    let (name, names) = (|node: &NodeId| facts.hosts.label(*node), |nodes| facts.hosts.abridged(nodes));
    let (is_node_down, is_small) = (facts.nodes.iter().any(|it| !it.is_up), facts.nodes.len() < 3);
    let repair = match (is_node_down, is_small) {
        (true, _) => Remedy::StartNodes,
        (false, true) => Remedy::AddNode(THREE_NODES),
        (false, false) => watch("Wait for the repair. If it makes no progress, add a node with free space."),
    };
    let add_voters = match facts.master() {
        // A number would also limit the voters of a large cluster's metadata.
        Some(status) if !is_small && status.health == Verdict::Ok => fixed("Keep at least three replicas of everything.", "polyfs settings set replicas default && polyfs settings set master_replicas 5"),
        _ if is_small => Remedy::AddNode(THREE_NODES),
        _ => repair.clone(),
    };
    let (wait, add_space) = (watch("Wait. If this lasts, start the missing nodes or free space on them."), Remedy::AddSpace("Free space on those nodes, raise their"));
    Some(match reason {
        RecoveryHint => ("without the missing nodes, only a recovery restores the quorum".into(), Remedy::Recover),
        SingleNode => ("all files have only one replica, and are lost with its disk".into(), Remedy::AddNode(THREE_NODES)),
        UnderReplicated { count } => (format!("some files survive fewer failures: {} too few replicas", groups_have(*count)), repair),
        SoleVoter { count, total, node, address } => (format!("files depend on the disk of node {} at {address}, the only voter in {count} of {total} groups", name(node)), add_voters),
        MoreSoleVoters { count } => (format!("files also depend on {}", counted(*count, "more node's disk", "more nodes' disks")), add_voters),
        NoReplacement { nodes, .. } => (format!("no node is free to replace {}; `polyfs node remove {}` accepts fewer replicas", names(nodes), nodes.named.first().map_or("NODE".into(), NodeId::to_string)), Remedy::AddNode("Restart it, or add a node.")),
        NoSpaceForReplicas { nodes, .. } | NoSpaceForShards { nodes, .. } => (format!("a drain or repair waits for free space on {}", names(nodes)), add_space),
        NoNodeForShards { count } => (format!("the drain or repair of {} waits for a node that is free to take a shard", blocks(*count)), Remedy::AddNode("Start the unreachable nodes, or add a node.")),
        BlocksDegraded { count } => (format!("some files survive fewer failures: shards of {} are missing or unreachable", blocks(*count)), repair),
        BlocksUnreported { regions } => (format!("the sealed blocks of {} are not counted yet", counted(*regions, "region", "regions")), watch("Wait for the regions' leaders.")),
        DrainRewritesBlocks { count, node, .. } => (format!("the drain of {} rewrites {} into more space, because too few nodes remain", name(node), blocks(*count)), watch("Wait, or add a node.")),
        SealingPaused { .. } => (reason.to_string(), Remedy::AddNode("Start the unreachable nodes, free some space, or add nodes.")),
        SuspectReplicas { count } => (format!("{} damaged, or on a disk that failed a sync", counted(*count, "replica is", "replicas are")), fixed("The cluster replaces them when it can. Find them, and check their disks.", "polyfs scrub")),
        ReplicasSetAside { node, count } => (format!("node {} has set aside {}, which may hold writes that a rollback has lost; `polyfs node release {node}` deletes them", name(node), counted(*count, "diverged replica", "diverged replicas")), Remedy::SalvageSetAside),
        DataUnreadable { volumes, .. } => (format!("calls on {volumes} have failed because data is missing"), fixed("Find the affected files, and restore or delete them.", "polyfs fsck")),
        ElectionsPending { count } => (format!("{} still electing a leader", counted(*count, "idle region is", "idle regions are")), watch("Wait for the elections.")),
        MasterNew => (reason.to_string(), watch("If this lasts, the master keeps changing or pausing: check the load and the links of the nodes.")),
        NodeLagging { node, mebibytes, seconds, .. } => (format!("node {} is catching up, with up to {} and about {seconds} s left", name(node), bytes(mebibytes.saturating_mul(1 << 20))), watch("Stop no other node until then. If it makes no progress, check its link and its disk.")),
        NodeReplaced { successor, node } => (format!("node {} started with an empty data directory at the address of {node}, and replaces it", name(successor)), fixed("If the old disk is gone, remove the old node.", &format!("polyfs node remove {node}"))),
        VolumesUnderReplicated { .. } | WrongDisks { .. } => (reason.to_string(), wait),
        CopiesBehind { volumes, nodes } => (format!("the copies of {volumes} on {} are missing or not current", names(nodes)), wait),
        SoleCopy { node, witness, .. } => (format!("new data is only on the disk of node {0}: keep {0} and the witness {1} running until the other storage node has caught up", name(node), name(witness)), repair),
        RolesChanging { nodes } => (format!("the change to or from a witness is not finished on {}", names(nodes)), watch("Keep all nodes running. If this lasts, start the missing nodes, free space, or add a storage node.")),
        CopyOnlyVoters { nodes } => (format!("files depend on {} despite --copy-only, until other nodes take the votes", names(nodes)), Remedy::AddNode("Keep those nodes running. If their votes do not move, add a node.")),
        _ => return None,
    })
}

/// The reasons that concern policies, failure domains and slow nodes, and unknown ones.
#[rustfmt::skip]
fn placement(facts: &Facts, reason: &HealthReason) -> Explanation {
    let (name, names) = (|node: &NodeId| facts.hosts.label(*node), |nodes| facts.hosts.abridged(nodes));
    let fewer = |advice, volumes| fixed(advice, &format!("polyfs volume set {} --replicas N", only(volumes)));
    let retag = |advice, volumes| fixed(advice, &format!("polyfs volume set {} --disks TAG", only(volumes)));
    let spread = watch("If this lasts, start or add nodes with free space in the smaller zones.");
    let check_link = fixed("Look for errors and dropped packets on that machine, and check its cable and switch port.", "ip -s link");
    match reason {
        TooFewNodes { volumes, needed, usable } => (format!("the policy of {volumes} needs {needed} nodes, and the cluster has {usable}"), fewer("Add nodes, or lower the number.", volumes)),
        TooFewTagged { volumes, needed, tag, usable } => (format!("the policy of {volumes} needs {} with the tag {tag}, and the cluster has {usable}", counted(*needed, "node", "nodes")), retag("Start more nodes with that --tag, or change the policy.", volumes)),
        TooFewDomains { volumes, needed } => (format!("the {needed} replicas of {volumes} share machines, or are mostly in one zone"), fewer("Add machines to the smaller zones, or lower the number.", volumes)),
        TooManyNodes { volumes, .. } => (reason.to_string(), fewer("Accept that, or choose a number.", volumes)),
        PlainMetadata { volumes, nodes } => (format!("names and small files of {volumes} can be on {}, without encryption", names(nodes)), retag("They move from feature level 11, if enough encrypted nodes run. Then replace these nodes, and erase their disks. Or change the policy:", volumes)),
        CopiesWithoutMetadata { volumes, nodes } => (format!("the copies of {volumes} on {} have no metadata while a volume has --disks encrypted, and cannot be mounted alone", names(nodes)), fewer("Encrypt those nodes, or change the policy.", volumes)),
        SealingOverridden { volume } => (reason.to_string(), fixed("Change the policy, or end the sealing.", &format!("polyfs volume set {} --erasure-after off", shell_word(&volume.0, "VOLUME")))),
        BorrowedData { volumes } => (format!("some data of {volumes} is shared with other volumes, and stays on their disks"), fixed("To store all of it under its own policy, copy the volume.", &format!("polyfs volume copy {}", only(volumes)))),
        VotersShareMachine { count } => (format!("files depend on one machine, which has most voters of {}", counted(*count, "group", "groups")), watch("Keep it running. If this lasts, start or add a machine with free space.")),
        VotersShareZone { count } => (format!("files depend on one zone, which has most voters of {}", counted(*count, "group", "groups")), spread),
        BlocksDependOnZone { count } => (format!("files depend on one zone, which has over two shards of {}", blocks(*count)), spread),
        DiskSlow { millis, node, .. } => (format!("disk operations take {millis} ms on node {}, much longer than on its peers", name(node)), drain("Look for other users of that disk. ", *node)),
        NetworkSlow { millis, node, .. } => (format!("messages are up to {millis} ms late on the links of node {}", name(node)), check_link),
        LinkSlow { millis, peer, node, .. } => (format!("messages are up to {millis} ms late between node {} and node {}", name(peer), name(node)), check_link),
        ProcessorSlow { millis, node, .. } => (format!("node {} is short of CPU time, and runs {millis} ms late", name(node)), fixed("Look for busy processes and swapping on that machine, and for a CPU limit on the node.", "vmstat 1 5")),
        SmallDisk { node, mebibytes, others, .. } => (format!("node {} has a capacity of only {}, which limits the space of the cluster; the other disks could hold {}", name(node), bytes(mebibytes.saturating_mul(1 << 20)), bytes(others.saturating_mul(1 << 20))), Remedy::MakeWitness),
        OftenAway { nodes } => (format!("new replicas avoid {}, after frequent absences in the last week", names(nodes)), fixed("Keep those machines running. To see the absences:", "polyfs events")),
        OldMounts { .. } => (reason.to_string(), Remedy::UpgradeMounts),
        _ => (reason.to_string(), fixed("Look for the cause in the master's recent actions.", "polyfs events")),
    }
}
