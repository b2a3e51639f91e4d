//! The status of a node and its replicas.

use std::collections::{BTreeMap, BTreeSet};

use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::NodeIdentity;
use polyfs_raft::replica::Replica;
use polyfs_schema::ids::{GroupId, ReplicaId};

/// How a replica is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The group.
    pub group: GroupId,
    /// The replica.
    pub replica: ReplicaId,
    /// Its term.
    pub term: u64,
    /// Who leads, as far as it knows.
    pub leader: Option<ReplicaId>,
    /// Its last entry.
    pub last: Option<u64>,
    /// What it has applied.
    pub applied: Option<u64>,
    /// Who votes.
    pub voters: BTreeSet<ReplicaId>,
    /// False when it has failed.
    pub running: bool,
}

/// How a node is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// Who it is.
    pub identity: NodeIdentity,
    /// Where it listens.
    pub address: String,
    /// Its replicas.
    pub replicas: Vec<ReplicaStatus>,
    /// Whether the disk keeps the log waiting (P2).
    pub log_stalled: bool,
    /// Whether the log needs room (P10).
    pub log_tight: bool,
    /// Whether the disk is full but for the reserve (P10).
    pub reserve_only: bool,
    /// Why it answers nothing more.
    pub failure: Option<String>,
    /// Replicas whose bytes here are damaged or not to be trusted: they never speak again, and wait to be replaced.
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
