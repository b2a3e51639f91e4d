//! The reasons that `polyfs status` gives for the health of the cluster.

use alloc::string::String;

use super::fields::{List, Name};
use super::template::messages;
use crate::ids::{GroupId, NodeId};
use crate::level::Level;

messages! {
    /// A reason that `polyfs status` gives for the health of the cluster.
    pub enum HealthReason {
        NoQuorum { count: usize } = "no_quorum",
            "{count} groups have no leader or no living majority"
            => "{count} groups have no leader or no quorum";
        SingleNode = "single_node",
            "one copy: add two nodes to survive the loss of one"
            => "only one replica: add two nodes to survive the loss of one";
        UnderReplicated { count: usize } = "under_replicated",
            "{count} groups have fewer living copies than they should"
            => "{count} groups are under-replicated";
        SuspectReplicas { count: usize } = "suspect_replicas",
            "{count} replicas are damaged, or on a disk that failed a sync (the logs of the nodes say which): they serve, and are replaced once others can do without them"
            => "{count} replicas are damaged, or on a disk that failed a sync (the logs of the nodes say which): they serve, and are replaced once their groups have a quorum without them";
        SingleVoterGroups { count: usize } = "single_voter_groups", "one disk holds the only vote of {count} groups";
        SoleVoter { count: usize, total: usize, node: NodeId, address: String } = "sole_voter",
            "{count} of {total} groups depend on the disk of node {node} at {address}, their only voter";
        MoreSoleVoters { count: usize } = "more_sole_voters", "{count} more nodes each hold the only voter of a group";
        NoReplacement { groups: List<GroupId>, nodes: List<NodeId> } = "no_replacement",
            "no node is free to replace the dead or draining voters of {groups}: add a node, restart {nodes}, or accept fewer voters with `polyfs node remove`"
            => "no node is free to replace the dead or draining voters of {groups}: add a node, restart {nodes}, or accept fewer voters with `polyfs node remove NODE`";
        NodeUnreachable { node: NodeId, address: String } = "node_unreachable",
            "node {node} at {address} is not heard"
            => "node {node} at {address} is unreachable";
        RecoveryHint = "recovery_hint", "if the missing nodes or their disks are lost for good, see `polyfs recover --help`";
        DiskStalled { node: NodeId, address: String } = "disk_stalled",
            "the disk of node {node} at {address} keeps its log waiting: look at that disk"
            => "the disk of node {node} at {address} is stalled: check that disk";
        DiskFull { node: NodeId, address: String } = "disk_full",
            "the disk of node {node} at {address} is full, or nearly so: delete files or add nodes";
        MasterCannotCommit = "master_cannot_commit",
            "the master can't commit: no majority of its group writes its log; look at the disks and the network of its members"
            => "the master cannot commit: its group has no quorum for writes; check the disks and the network of its members";
        OldMounts { level: Level, mounts: String } = "old_mounts",
            "feature level {level} is held back until these mounts are upgraded or unmounted: {mounts}";
        SlowUplinks { nodes: String } = "slow_uplinks", "slow uplink on {nodes}: leaders prefer faster nodes";
        OftenAway { nodes: List<NodeId> } = "often_away", "often away in the last week: {nodes}; new replicas prefer other nodes";
        RolledBack { node: NodeId, count: usize } = "rolled_back",
            "node {node} was rolled back and has lost writes that it acknowledged: {count} of its replicas wait to catch up; start all other nodes";
        ReplicasDiverged { node: NodeId } = "replicas_diverged",
            "node {node} has replicas that diverged from their leaders after a rollback: if this lasts, stop the node that was restored from a snapshot";
        ReplicasSetAside { node: NodeId, count: usize } = "replicas_set_aside",
            "node {node} has set aside {count} diverged replicas, which may hold acknowledged writes that the cluster lost in a rollback; they are replaced automatically. To copy their files, stop the node and run `polyfs salvage --set-aside --data DIR --to OUT`. To delete them and free the space, run `polyfs node release {node}`";
        BlocksLost { count: u64 } = "blocks_lost",
            "{count} sealed blocks have too few reachable shards to be read; `polyfs fsck` names their files";
        BlocksDegraded { count: u64 } = "blocks_degraded", "{count} sealed blocks have missing or unreachable shards";
        BlocksUnreported { regions: u64 } = "blocks_unreported", "{regions} data regions have not reported their sealed blocks yet";
        DrainRewritesBlocks { count: u64, node: NodeId, others: usize } = "drain_rewrites_blocks",
            "{count} sealed blocks on {node} have more shards than the {others} other nodes can hold, so the drain rewrites them into more space";
        SealingPaused { needed: usize, usable: usize } = "sealing_paused",
            "sealing is paused: erasure coding needs at least {needed} nodes that accept data, and the cluster has {usable}";
        MasterUnreachable { reachable: usize, total: usize } = "master_unreachable",
            "no master answers: {reachable} of {total} nodes can be reached, and no majority of the master's group is among them"
            => "the master is unreachable: {reachable} of {total} nodes can be reached, and they are not a quorum of the master group";
        NodesUnreachable { nodes: String } = "nodes_unreachable",
            "not reached: {nodes}; start them again, but for those that were removed"
            => "unreachable: {nodes}; restart those that were not removed";
        LeaderlessRegions { regions: List<GroupId> } = "leaderless_regions", "regions without a leader: {regions}";
        NoSpaceForReplicas { groups: List<GroupId>, nodes: List<NodeId> } = "no_space_for_replicas",
            "the drain or repair of {groups} waits, because no suitable node has enough free space: free space on {nodes}, or add a node";
        NoSpaceForShards { count: u64, nodes: List<NodeId> } = "no_space_for_shards",
            "the drain or repair of {count} sealed blocks waits, because their only spare nodes are full or stalled: free space on {nodes}, or add a node";
        NoNodeForShards { count: u64 } = "no_node_for_shards",
            "the drain or repair of {count} sealed blocks waits, because no reachable node is free to take a shard: restart the missing nodes, or add a node";
        BlocksDependOnZone { count: u64 } = "blocks_depend_on_zone",
            "{count} sealed blocks have over two shards in one zone, and would be unreadable without it; they are spread out once the other zones have nodes with free space";
        ..Other;
        SealingOverridden { volume: Name } = "sealing_overridden",
            "volume {volume} is not sealed: erasure coding would not keep to the --replicas or --disks of this volume or of a clone";
        NodeLagging { node: NodeId, count: usize, mebibytes: u64, seconds: u64 } = "node_lagging",
            "node {node} is catching up in {count} groups, with up to {mebibytes} MiB and about {seconds} s left: stop no other node until then";
        CommitsStalled { count: usize } = "commits_stalled",
            "{count} groups cannot commit, because each needs a node that is far behind or whose disk is full or stalled: start the stopped nodes, or wait";
        VotersShareMachine { count: usize } = "voters_share_machine",
            "{count} groups have most of their voters on one machine: keep it running until they have moved, which needs three machines with free space";
        NodeReplaced { successor: NodeId, node: NodeId } = "node_replaced",
            "node {successor} started with an empty data directory at the address of {node}, and replaces it: if the old disk is gone, run `polyfs node remove {node}`";
        ElectionsPending { count: usize } = "elections_pending",
            "{count} idle regions are electing leaders in turn; those that clients use go first";
        SoleReplicaUnavailable { volumes: List<Name>, nodes: List<NodeId> } = "sole_replica_unavailable",
            "the only replica of the data of {volumes} is unavailable on {nodes}: bring it back, or if it is lost, run `polyfs volume remove` for each; other volumes are not affected"
            => "the only replica of the data of {volumes} is unavailable on {nodes}: bring it back. If it is lost, copy the surviving files from `polyfs mount MOUNTPOINT --volume NAME --stale`, and run `polyfs volume remove NAME --now`; other volumes are not affected";
        VolumesUnavailable { volumes: List<Name> } = "volumes_unavailable", "volumes with unavailable data: {volumes}";
        VolumesUnderReplicated { volumes: List<Name> } = "volumes_under_replicated", "volumes with too few healthy replicas: {volumes}";
        TooFewNodes { volumes: List<Name>, needed: usize, usable: usize } = "too_few_nodes",
            "the policy of {volumes} needs {needed} nodes, and the cluster has {usable}: add nodes, or lower --replicas with `polyfs volume set`"
            => "the policy of {volumes} needs {needed} nodes, and the cluster has {usable}: add nodes, or lower the number with `polyfs volume set NAME --replicas N`";
        TooFewTagged { volumes: List<Name>, needed: usize, tag: Name, usable: usize } = "too_few_tagged",
            "the policy of {volumes} needs {needed} nodes with the tag {tag}, and the cluster has {usable}: start more with --tag, or change the policy with `polyfs volume set`"
            => "the policy of {volumes} needs {needed} nodes with the tag {tag}, and the cluster has {usable}: start more with --tag, or change the policy with `polyfs volume set NAME --disks TAG`";
        WrongDisks { volumes: List<Name>, tag: Name } = "wrong_disks",
            "some data of {volumes} is on nodes without the tag {tag}: it moves as nodes with that tag have free space";
        CopiesBehind { volumes: List<Name>, nodes: List<NodeId> } = "copies_behind",
            "the copies of {volumes} on {nodes} are not current: they catch up while their nodes run and have free space"
            => "the copies of {volumes} on {nodes} are missing or not current: they catch up while their nodes run, and are dropped while applications need the last free space there";
        TooManyNodes { volumes: List<Name>, count: usize } = "too_many_nodes",
            "--replicas all keeps {volumes} only on the first {count} nodes";
        VotersShareZone { count: usize } = "voters_share_zone",
            "{count} groups have most of their voters in one zone: keep it running until they have moved, which needs free space in the other zones";
        TooFewDomains { volumes: List<Name>, needed: usize } = "too_few_domains",
            "the {needed} replicas of {volumes} share machines, or are mostly in one zone: add machines to the smaller zones, or lower the number with `polyfs volume set NAME --replicas N`";
        CopyOnlyVoters { nodes: List<NodeId> } = "copy_only_voters",
            "the copy-only nodes {nodes} keep their votes until other nodes take them: if this lasts, add a node, restart them without --copy-only, or accept fewer voters with `polyfs node drain NODE --force`";
        BorrowedData { volumes: List<Name> } = "borrowed_data",
            "some data of {volumes} is shared with other volumes, and stays on their disks: to store all of a volume under its own policy, copy it with `polyfs volume copy NAME`";
        PlainMetadata { volumes: List<Name>, nodes: List<NodeId> } = "plain_metadata",
            "names and small files of {volumes} can be on {nodes}, whose disks are not encrypted: they move to encrypted nodes from feature level 11, if enough of those run. Then replace these nodes with empty ones, and erase their disks";
        CopiesWithoutMetadata { volumes: List<Name>, nodes: List<NodeId> } = "copies_without_metadata",
            "the copies of {volumes} on {nodes} have no metadata, and cannot be mounted alone, while a volume has --disks encrypted: encrypt those nodes";
        DiskSlow { millis: u64, node: NodeId, address: String } = "disk_slow",
            "disk operations take {millis} ms on node {node} at {address}, much longer than on its peers, so leaders avoid it: check that disk";
        NetworkSlow { millis: u64, node: NodeId, address: String } = "network_slow",
            "messages are up to {millis} ms late on the links of node {node} at {address}, so leaders avoid it: check its network for packet loss";
        LinkSlow { millis: u64, peer: NodeId, node: NodeId, address: String } = "link_slow",
            "messages are up to {millis} ms late between node {peer} and node {node} at {address}, so leaders avoid both: check that link for packet loss";
        ProcessorSlow { millis: u64, node: NodeId, address: String } = "processor_slow",
            "timers fire {millis} ms late on node {node} at {address}, so leaders avoid it: check its CPU limit, its load and its swapping";
        ReadsFailing { volumes: List<Name> } = "reads_failing", "mounts cannot read some files of {volumes}";
        CallsWaitForNode { volumes: List<Name>, seconds: u64, node: NodeId, regions: List<GroupId> } = "calls_wait_for_node",
            "calls on {volumes} have waited {seconds} s for node {node}, the leader of {regions}: check its disks, load and links";
        CallsWaitForDisk { volumes: List<Name>, seconds: u64, node: NodeId } = "calls_wait_for_disk",
            "calls on {volumes} have waited {seconds} s for the disk of node {node}, which is full or stalled";
        CallsWaitForLink { volumes: List<Name>, seconds: u64, node: NodeId, hosts: String } = "calls_wait_for_link",
            "calls on {volumes} have waited {seconds} s for the link to node {node} from {hosts}: check the network between them";
        CallsWaitForLeader { volumes: List<Name>, seconds: u64, regions: List<GroupId> } = "calls_wait_for_leader",
            "calls on {volumes} have waited {seconds} s for a leader of {regions}";
        DataUnreadable { volumes: List<Name>, regions: List<GroupId> } = "data_unreadable",
            "calls on {volumes} have failed because data is missing from {regions}: `polyfs fsck` names the files";
        SoleCopy { count: usize, node: NodeId, address: String, witness: NodeId } = "sole_copy",
            "beside the witness {witness}, new data of {count} regions is only on the disk of node {node} at {address}: keep both running until the other storage node has caught up";
        RolesChanging { nodes: List<NodeId> } = "roles_changing",
            "the replicas on {nodes} do not match the use of --witness there yet: if this lasts, start the missing nodes, free space, or add a storage node";
        SmallDisk { node: NodeId, address: String, mebibytes: u64, others: u64 } = "small_disk",
            "the other disks could hold {others} MiB, but the space of the cluster is limited to the {mebibytes} MiB of node {node} at {address}: give it a larger disk, or if two other machines store data, restart it with --witness";
        NoElection = "no_election", "all nodes respond, but they have elected no master: check their disks, load and links, and read their logs";
        MasterNew = "master_new", "the master has just been elected or resumed, and does not know yet whether the calls of mounts are stuck";
    }
}
