//! The refusals and warnings of admin commands, and the descriptions of settings.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use super::fields::{List, Name};
use super::template::messages;
use crate::ids::{GroupId, NodeId};
use crate::level::Level;

messages! {
    /// Why an admin command is refused. For a command that takes effect, it is a warning.
    pub enum RefusalReason {
        UnknownNode { node: NodeId } = "unknown_node", "there is no node {node}; polyfs status lists them";
        OnlyNode { node: NodeId } = "only_node", "{node} is the only node";
        LastUsableNode { node: NodeId } = "last_usable_node", "no node but {node} is left to hold anything";
        NoSpace { groups: List<GroupId>, node: NodeId } = "no_space",
            "no living node in a fitting zone has room for {groups}: {node} can't be emptied until one has"
            => "no reachable node in a suitable zone has space for {groups}: {node} can't be emptied until one has";
        NoRedundancy { node: NodeId, others: usize, replicas: usize } = "no_redundancy",
            "without {node} only {others} usable nodes remain for {replicas} copies: the loss of one disk can then lose data"
            => "without {node} only {others} usable nodes remain for {replicas} replicas: the loss of one disk can then lose data";
        FewerReplicas { node: NodeId, others: usize, replicas: usize } = "fewer_replicas",
            "without {node} only {others} usable nodes remain for {replicas} copies: fewer are kept until another node joins"
            => "without {node} only {others} usable nodes remain for {replicas} replicas: fewer are kept until another node joins";
        HoldsReplicas { node: NodeId, count: usize } = "holds_replicas",
            "{node} is alive and holds {count} replicas, whose groups are a copy short without it: drain it first, and wait until it holds none"
            => "{node} is alive and holds {count} replicas, whose groups are under-replicated without it: drain it first, and wait until it holds none";
        LosesMasterQuorum { node: NodeId, groups: List<GroupId> } = "loses_master_quorum",
            "without {node} there is no living majority of {groups}: the master's group and with it the whole cluster is lost unless other nodes that hold them return, for a removed node never does"
            => "without {node} there is no quorum of {groups}: the master's group and with it the whole cluster is lost unless other nodes that hold them return; a removed node cannot rejoin";
        LosesQuorum { node: NodeId, groups: List<GroupId> } = "loses_quorum",
            "without {node} there is no living majority of {groups}: their files are lost unless other nodes that hold them return, for a removed node never does"
            => "without {node} there is no quorum of {groups}: their files are lost unless other nodes that hold them return; a removed node cannot rejoin";
        NoReplacement { groups: List<GroupId>, nodes: List<NodeId> } = "no_replacement",
            "no node is free to replace the dead or draining voters of {groups}: add a node, restart {nodes}, or accept fewer voters with `polyfs node remove`"
            => "no node is free to replace the dead or draining voters of {groups}: add a node, restart {nodes}, or accept fewer voters with `polyfs node remove NODE`";
        MayHoldShards { node: NodeId, regions: u64 } = "may_hold_shards",
            "{node} may hold shards: {regions} data regions have not reported their sealed blocks yet; retry shortly";
        HoldsShards { node: NodeId, count: u64 } = "holds_shards",
            "{node} holds {count} shards: run `polyfs node drain {node} --wait` first";
        MayReceiveShards { node: NodeId } = "may_receive_shards",
            "{node} may still receive shards: run `polyfs node drain {node} --wait` first";
        LosesBlocks { node: NodeId, count: u64 } = "loses_blocks",
            "without {node}, {count} sealed blocks have too few reachable shards: they are lost unless other holders return";
        DrainRewritesBlocks { count: u64, node: NodeId, others: usize } = "drain_rewrites_blocks",
            "{count} sealed blocks on {node} have more shards than the {others} other nodes can hold, so the drain rewrites them into more space";
        ForceRequired = "force_required",
            "--force does it all the same"
            => "use --force to proceed anyway";
        ClusterChanged = "cluster_changed", "the cluster changed during the command; check polyfs status and retry";
        // Sent by masters of the first release.
        LegacyClusterChanged = "cluster_changed",
            "the cluster has changed meanwhile: look at it again"
            => "the cluster changed during the command; check polyfs status and retry";
        ..Other;
        StopLosesQuorum = "stop_loses_quorum",
            "too few running replicas or shards that are caught up would remain";
        StateUnknown = "state_unknown",
            "the cluster is unavailable, or the master does not know the state of all replicas and shards";
        LastWaypoint { address: String } = "last_waypoint",
            "the last reachable waypoint, {address}, is on that host: start another, and add it to --waypoint of every node and mount";
        StopsSoleReplica { volumes: List<Name> } = "stops_sole_replica",
            "the only replica of {volumes} would be unavailable meanwhile: run `polyfs node drain` first, or accept that"
            => "the only replica of {volumes} would be unavailable meanwhile: run `polyfs node drain NODE --wait` first, or accept that";
        LosesVolumes { node: NodeId, volumes: List<Name> } = "loses_volumes",
            "without {node} the data of {volumes} is lost: drain the node, or run `polyfs volume remove` first"
            => "without {node} the data of {volumes} is lost: drain the node. If it is gone, first copy the surviving files from `polyfs mount MOUNTPOINT --volume NAME --stale`, and run `polyfs volume remove NAME --now`";
        BreaksPolicy { node: NodeId, volumes: List<Name> } = "breaks_policy",
            "without {node} too few nodes suit the policy of {volumes}: add one, or change the policy with `polyfs volume set`"
            => "without {node} too few nodes suit the policy of {volumes}: add one, or change the policy; see `polyfs volume set --help`";
        OneReplica = "one_replica", "with one replica, the loss of a single disk loses the volume's data";
        FewMachines { replicas: usize, machines: usize } = "few_machines",
            "{replicas} replicas need {replicas} machines, and the nodes for this volume are on {machines}: the loss of one machine can make it unavailable";
        FewZones { tag: Name, zones: usize } = "few_zones",
            "the nodes with the tag {tag} are in only {zones} of the zones: the loss of one zone can make the volume unavailable";
        PlainCopies { nodes: List<NodeId> } = "plain_copies",
            "the plain nodes {nodes} get no metadata while a volume has --disks encrypted, so their copies for --replicas all cannot be mounted alone";
        NodeRunning { node: NodeId } = "node_running", "{node} is running; drain it instead";
        LevelTooLow { needed: Level } = "level_too_low", "this needs feature level {needed}; upgrade all nodes and mounts first";
        StopsSoleRelay { node: NodeId, peer: NodeId } = "stops_sole_relay",
            "no relay would remain between {node} and {peer}, which cannot reach each other: repair that link first";
        StopsSoleClientRelay { node: NodeId } = "stops_sole_client_relay",
            "no relay would remain for a client that cannot reach {node}: repair the link that `polyfs status` names, or unmount there";
    }
}

/// All reasons for refusing one admin command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminRefusal(pub Vec<RefusalReason>);

impl AdminRefusal {
    /// Separates the reasons in both texts.
    pub const SEPARATOR: &str = "; ";

    /// The text for JSON, and for release 0.4.0.
    #[must_use]
    pub fn released_text(&self) -> String {
        let reasons: Vec<_> = self.0.iter().map(RefusalReason::released_text).collect();
        reasons.join(Self::SEPARATOR)
    }
}

impl From<RefusalReason> for AdminRefusal {
    fn from(reason: RefusalReason) -> Self {
        Self(alloc::vec![reason])
    }
}

impl fmt::Display for AdminRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, reason) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { Self::SEPARATOR };
            write!(f, "{separator}{reason}")?;
        }
        Ok(())
    }
}

messages! {
    /// The description of a cluster setting.
    pub enum SettingHelp {
        Replicas = "replicas",
            "copies of every name and byte, as far as there are nodes"
            => "replicas of each region, up to the number of nodes";
        MasterReplicas = "master_replicas",
            "members of the master's group, as far as there are nodes"
            => "members of the master's group, up to the number of nodes";
        DeadAfter = "dead_after",
            "a node unheard for so long loses its replicas to others"
            => "time before an unreachable node's replicas are rebuilt elsewhere";
        RegionSize = "region_size",
            "a region of content is split at this size at the latest, one of names at a 32nd of it"
            => "data regions split at this size, metadata regions at a 32nd of it; the default grows with the data";
        SplitLoad = "split_load",
            "a region is split at so many requests a second"
            => "a region is split at this many requests per second";
        MovesPerNode = "moves_per_node", "replicas that a node receives at a time, and as many that it sends";
        MoveRate = "move_rate", "how fast a node sends replicas to others";
        DefaultMetadata = "default_metadata",
            "the metadata mode of new volumes: durable or deferred"
            => "the metadata mode of new volumes: durable, replicated or deferred";
        ..Other;
        ScrubRate = "scrub_rate", "how fast a node verifies its data; auto is 32MB/s for the weekly scrub, and unlimited for a requested one";
    }
}
