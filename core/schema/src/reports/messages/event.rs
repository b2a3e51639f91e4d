//! The actions and causes in the master's event log.
//!
//! Their released texts are replicated state, which every release must write identically.

use alloc::string::String;

use super::fields::Name;
use super::template::messages;
#[cfg(doc)]
use crate::admin::Event;
use crate::ids::{ClusterId, GroupId, NodeId};
use crate::level::Level;

messages! {
    /// What an event records: the typed form of [`Event::what`].
    pub enum Action {
        NodeJoined { node: NodeId, address: String } = "node_joined", "{node} at {address} has joined";
        NodeDead { node: NodeId } = "node_dead",
            "{node} is given up for dead"
            => "{node} is marked dead";
        NodeReturned { node: NodeId } = "node_returned", "{node} is back";
        DrainStarted { node: NodeId } = "drain_started", "{node} is being drained";
        DrainCancelled { node: NodeId } = "drain_cancelled", "{node} is no longer drained";
        NodeRemoved { node: NodeId, address: String } = "node_removed", "{node} at {address} is removed";
        LevelRaised { from: Level, to: Level } = "level_raised", "the feature level is raised from {from} to {to}";
        ReplicaAdded { group: GroupId, node: NodeId } = "replica_added", "{group} gets a replica on {node}";
        ReplicaKept { group: GroupId, node: NodeId } = "replica_kept", "{group} keeps its replica on {node}";
        MoveStarted { group: GroupId, from: NodeId, to: NodeId } = "move_started", "a replica of {group} moves from {from} to {to}";
        MoveCancelled { group: GroupId } = "move_cancelled",
            "the move of {group} is called off"
            => "the move of {group} is cancelled";
        SplitRequested { group: GroupId } = "split_requested", "{group} is asked to split";
        RegionSplit { group: GroupId, count: usize } = "region_split", "{group} is split in {count}";
        LeaderTransfer { group: GroupId, from: NodeId, to: NodeId } = "leader_transfer",
            "{group} is handed from {from} to {to}"
            => "{group} transfers leadership from {from} to {to}";
        VolumeCreated { volume: Name } = "volume_created", "volume {volume} was created";
        QuotaChanged { volume: Name } = "quota_changed", "volume {volume} has a new quota";
        VolumeConfigured { volume: Name } = "volume_configured", "volume {volume} has new settings";
        ScheduleChanged { volume: Name } = "schedule_changed", "volume {volume} has a new schedule of snapshots";
        ErasurePolicyChanged { volume: Name } = "erasure_policy_changed", "volume {volume} has a new erasure policy";
        VolumeRemoved { volume: Name } = "volume_removed", "volume {volume} was removed";
        VolumePurging { volume: Name } = "volume_purging", "volume {volume} is being purged";
        VolumePurged { volume: Name } = "volume_purged", "volume {volume} was purged";
        VolumeRestored { volume: Name } = "volume_restored", "volume {volume} was restored";
        SnapshotRestored { volume: Name, previous: Name } = "snapshot_restored",
            "volume {volume} was restored from a snapshot; its previous state is volume {previous}";
        SnapshotRemoved { snapshot: Name, volume: Name } = "snapshot_removed", "snapshot {snapshot} of volume {volume} was removed";
        ScheduledSnapshotFailed { volume: Name } = "scheduled_snapshot_failed", "a scheduled snapshot of volume {volume} failed";
        TokenCreated { token: Name, volume: Name } = "token_created", "token {token} created for volume {volume}";
        TokenRevoked { token: Name } = "token_revoked", "token {token} revoked";
        ClusterRecovered { previous: ClusterId } = "cluster_recovered", "the surviving history of cluster {previous} ends here";
        SettingChanged { name: Name, value: String } = "setting_changed", "{name} is set to {value}";
        ..Other;
        SnapshotLimitChanged { volume: Name } = "snapshot_limit_changed", "volume {volume} has a new snapshot limit";
        SnapshotsTrimmed { volume: Name } = "snapshots_trimmed", "the oldest scheduled snapshots of volume {volume} were removed";
        VolumeCopied { volume: Name, previous: Name } = "volume_copied",
            "volume {volume} was copied into a pool; the original is volume {previous}";
        PolicyChanged { volume: Name } = "policy_changed", "volume {volume} has a new placement policy";
        VolumeRenamed { volume: Name, previous: Name } = "volume_renamed", "volume {previous} was renamed to {volume}";
    }
}

messages! {
    /// Why an event happened: the typed form of [`Event::why`].
    pub enum Cause {
        AdminCommand = "admin_command",
            "an operator ordered it"
            => "admin command";
        Recovery = "recovery", "an operator ran polyfs recover";
        JoinRequest = "join_request",
            "it asked to"
            => "it sent a join request";
        NoHeartbeat { duration: Name } = "no_heartbeat",
            "it was not heard for {duration}"
            => "no heartbeat for {duration}";
        HeartbeatsResumed = "heartbeats_resumed",
            "it is heard again"
            => "its heartbeats have resumed";
        LevelSupported = "level_supported",
            "all nodes know it"
            => "all nodes support it";
        Growth = "growth",
            "there are nodes for more copies"
            => "there are nodes for more replicas";
        Repair = "repair",
            "a copy is lost, or on a dead node"
            => "a replica is lost, or on a dead node";
        Drain = "drain", "a node is being drained";
        Zone = "zone",
            "two copies are in one zone"
            => "two replicas are in one zone";
        Full = "full", "a node is full";
        Balance = "balance", "the nodes are unevenly filled";
        ReplicaReappeared = "replica_reappeared",
            "it was missed, and is there after all"
            => "the missing replica has reappeared";
        MoveBlocked = "move_blocked",
            "the new node is silent, full or draining, or the old replica is needed"
            => "the new node is unreachable, full or draining, or the old replica is needed";
        RegionSize = "region_size", "it has grown too large";
        RegionLoad = "region_load", "it gets too many requests";
        MasterRequest = "master_request",
            "it was asked to"
            => "the master requested it";
        LeaderDraining = "leader_draining", "its node is being drained";
        LeaderSuspect = "leader_suspect",
            "its copy is suspect, and others are filled from the leader"
            => "its replica is suspect, and the leader supplies snapshots";
        LeaderStalled = "leader_stalled",
            "the disk of its node keeps the log waiting"
            => "the disk of its node is stalled or full";
        LeaderSlowDisk = "leader_slow_disk",
            "the disk of its node is much slower than that of another copy"
            => "the disk of its node is much slower than that of another replica";
        LeaderSlowUplink = "leader_slow_uplink", "the uplink of its node is much slower than that of another replica";
        LeaderBalance = "leader_balance", "its node leads more regions than others";
        ..Other;
        SnapshotLimit = "snapshot_limit", "its snapshots exceeded their limit";
        Disks = "disks", "the region belongs on another kind of disk";
        Locality = "locality", "the volume follows its writer";
        LeaderWitness = "leader_witness",
            "its node is a witness";
        LeaderSlowResponses = "leader_slow_responses", "its node responds much later than its peers, because of its network or its processor";
    }
}
