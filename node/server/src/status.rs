//! The status of a node and its replicas.

use std::collections::{BTreeMap, BTreeSet};

use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::NodeIdentity;
use polyfs_raft::replica::Replica;
use polyfs_schema::ids::{GroupId, ReplicaId};

/// The status of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The group.
    pub group: GroupId,
    /// The replica.
    pub replica: ReplicaId,
    /// Its term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// The index of its last entry.
    pub last: Option<u64>,
    /// The index of its last applied entry.
    pub applied: Option<u64>,
    /// The voters.
    pub voters: BTreeSet<ReplicaId>,
    /// False if its Raft instance has failed.
    pub running: bool,
}

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// Its identity.
    pub identity: NodeIdentity,
    /// The address at which peers reach it.
    pub address: String,
    /// Its replicas.
    pub replicas: Vec<ReplicaStatus>,
    /// Whether a write to the log is overdue (P2).
    pub log_stalled: bool,
    /// Whether the log is short of space (P10).
    pub log_tight: bool,
    /// Whether the disk is full except for the reserve (P10).
    pub reserve_only: bool,
    /// The fault that has stopped it, if any.
    pub failure: Option<String>,
    /// The retired replicas, which wait to be replaced, each with the reason.
    pub lost: BTreeMap<(GroupId, ReplicaId), String>,
}

pub(crate) fn replica_status<R: Runtime>(replica: &Replica<R>) -> ReplicaStatus {
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    ReplicaStatus {
        group: replica.group(),
        replica: replica.id(),
        term: metrics.current_term,
        leader: metrics.current_leader.map(ReplicaId),
        last: metrics.last_log_index,
        applied: metrics.last_applied.map(|id| id.index()),
        voters: metrics
            .membership_config
            .voter_ids()
            .map(ReplicaId)
            .collect(),
        running: metrics.running_state.is_ok(),
    }
}
