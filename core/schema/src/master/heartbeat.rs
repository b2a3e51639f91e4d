//! Node heartbeats and the directives that the master sends to nodes.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::header::Space;
use crate::ids::{Epoch, GroupId, NodeId, ReplicaId};
use crate::level::Level;
use crate::master_log::Role;
use crate::node::Peers;
use crate::place::Places;
use crate::planted;
use crate::split::{Birth, Measure, Split};
use crate::status::Vitals;

/// A member of a group, as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberReport {
    /// The replica's ID.
    pub replica: ReplicaId,
    /// Voter or learner.
    pub role: Role,
    /// The highest log index known to be replicated to it; 0 if unknown.
    pub matched: u64,
}

/// A leader's view of its group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaderReport {
    /// The leader's term.
    pub term: u64,
    /// The leader's last log index.
    pub last_log: u64,
    /// A joint membership change is in progress. Departing members are listed as non-voters.
    pub joint: bool,
    /// All members, including the leader.
    pub members: Vec<MemberReport>,
    /// The region's size and load, if measured in the current epoch.
    pub weight: Option<Weight>,
}

/// A region's size and load.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Weight {
    /// The epoch of the measurement.
    pub epoch: Epoch,
    /// Bytes of its records and chunks, as they were a few seconds ago.
    pub bytes: u64,
    /// Whether the data spans more than one place, so that a split is possible.
    pub is_divisible: bool,
    /// Requests a second, over the last ten seconds; 0 when they all were for one place, which no split would help.
    pub load: u32,
}

/// The replicas that a node has no space for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpaceShortage {
    /// The replicas that cannot store an entry or a snapshot.
    pub blocked: BTreeSet<ReplicaId>,
    /// The most file data that the node could hold. Inside its headroom that is less than it holds now.
    pub limit_bytes: u64,
}

/// One replica on a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The Raft group.
    pub group: GroupId,
    /// The replica's ID.
    pub replica: ReplicaId,
    /// A sync failed on its disk. It has been verified and serves until it can be replaced safely (P10).
    pub suspect: bool,
    /// Present if this replica is the leader.
    pub leader: Option<LeaderReport>,
    /// The last split that it applied as the parent.
    pub split: Option<Split>,
    /// Bytes received of an incoming snapshot.
    pub received_bytes: u64,
}

/// A node's heartbeat: all its replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    /// The reporting node.
    pub node: NodeId,
    /// The node's replicas.
    pub replicas: Vec<ReplicaReport>,
}

/// The current Raft term of each replica on a node.
pub type ReplicaTerms = BTreeMap<ReplicaId, u64>;

/// An instruction from the master to a node. Directives are idempotent, and stale ones are ignored.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Directive {
    /// Create an empty replica that waits for its leader. A Raft message alone never creates one (P1).
    CreateReplica {
        /// The Raft group.
        group: GroupId,
        /// The new replica's ID.
        replica: ReplicaId,
    },
    /// Destroy a replica that has left its group.
    DestroyReplica {
        /// The Raft group.
        group: GroupId,
        /// The replica's ID.
        replica: ReplicaId,
    },
    /// To a leader: add a learner.
    AddLearner {
        /// The Raft group.
        group: GroupId,
        /// The replica's ID.
        replica: ReplicaId,
        /// The node that hosts the replica.
        node: NodeId,
    },
    /// To a leader: replace the voters in one joint change, removing departing voters from the group. The leader first
    /// checks [`LeaderReport::may_change`], and completes any unfinished joint change.
    ChangeVoters {
        /// The Raft group.
        group: GroupId,
        /// The expected current voters. The directive is stale if they differ.
        from: BTreeSet<ReplicaId>,
        /// All voters afterwards: an odd number of members.
        voters: BTreeSet<ReplicaId>,
    },
    /// To a leader: remove a learner.
    RemoveLearner {
        /// The Raft group.
        group: GroupId,
        /// The replica's ID.
        replica: ReplicaId,
    },
    /// To a leader: transfer leadership.
    TransferLeader {
        /// The Raft group.
        group: GroupId,
        /// The transfer target.
        to: ReplicaId,
    },
    /// To a leader: split the region, creating at most one child per element of `births`. The leader chooses the boundaries.
    Split {
        /// The target region.
        group: GroupId,
        /// The epoch before the split.
        epoch: Epoch,
        /// The quantity that the split divides evenly.
        by: Measure,
        /// The IDs of the children. The directive is ignored unless their seats match the current members.
        births: Vec<Birth>,
    },
    /// Create an empty child replica on a node that missed the split entry, because of a snapshot or a lost parent (P5).
    /// Ignored if a local parent may still create it, or if it has ever existed there.
    CreateUnborn {
        /// The Raft group.
        group: GroupId,
        /// The new replica's ID.
        replica: ReplicaId,
        /// The child's key space and range.
        region: (Space, Places),
    },
    /// Create a voter of a pool's first region, unless this node has ever had it. Level 9.
    CreateRegion {
        /// The group and all its voters.
        region: crate::pool::FirstRegion,
        /// The pool's places.
        places: Places,
        /// The node's boot number while the pool had no data. After a restart it may have lost the replica.
        boot: crate::ids::BootNumber,
    },
    /// The group is not in the map. Destroy the replica, unless it may be the child of an unrecorded split. Level 9.
    DestroyUnmapped {
        /// The Raft group.
        group: GroupId,
        /// The replica's ID.
        replica: ReplicaId,
    },
    /// As [`Self::ChangeVoters`], but departing voters stay as learners, unless the leader is one of them. Level 9.
    ReassignVotes {
        /// The Raft group.
        group: GroupId,
        /// The expected current voters. The directive is stale if they differ.
        from: BTreeSet<ReplicaId>,
        /// All voters afterwards: an odd number of members.
        voters: BTreeSet<ReplicaId>,
    },
}

/// A node's periodic report to the master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The node's replicas.
    pub report: NodeReport,
    /// The node's capacity and health.
    pub vitals: Vitals,
    /// The version of the node's cached peer map; 0 if it has none.
    pub knows: u64,
}

/// The response to a heartbeat, or a redirect to the master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heard {
    /// The master, if known. It is the responding node if the heartbeat was accepted.
    pub master: Option<NodeId>,
    /// The version of `peers`.
    pub version: u64,
    /// The peer map, if the sender's version differs.
    pub peers: Option<Peers>,
    /// The snapshot rate limit in bytes per second. Set only by the master.
    pub move_rate: Option<u64>,
    /// Whether an operator has removed the sender. Set only by the master.
    pub is_removed: bool,
    /// The cluster's feature level. Set only by the master.
    pub level: Option<Level>,
}

/// A learner may lag by this many entries when it is promoted to voter.
pub const CATCH_UP_ENTRIES: u64 = 64;

/// Whether these replicas may be the voters of a group: a witness replica votes only beside exactly two full ones.
#[must_use]
pub fn has_enough_copies(voters: &BTreeSet<ReplicaId>) -> bool {
    let witnesses = voters.iter().filter(|it| it.is_witness()).count();
    witnesses == 0 || (witnesses, voters.len()) == (1, 3)
}

impl LeaderReport {
    /// The current voters.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<ReplicaId> {
        let voters = self
            .members
            .iter()
            .filter(|member| member.role == Role::Voter);
        voters.map(|member| member.replica).collect()
    }

    /// Whether this leader may execute a [`Directive::ChangeVoters`] now: the voters are still `from`, and every new
    /// voter has caught up. Raft itself would promote a learner in any state.
    #[must_use]
    pub fn may_change(&self, from: &BTreeSet<ReplicaId>, to: &BTreeSet<ReplicaId>) -> bool {
        let is_fit = |replica: &ReplicaId| {
            self.members.iter().any(|member| {
                member.replica == *replica
                    && (member.role == Role::Voter || self.is_near(member.matched))
            })
        };
        self.voters() == *from && to.iter().all(is_fit) && has_enough_copies(to)
    }

    /// Whether a replica has caught up. An empty one has not, however short the log: a split child's log starts after
    /// all the state that it inherits.
    #[must_use]
    pub fn is_near(&self, matched: u64) -> bool {
        let holds_any = matched > 0;
        holds_any && matched + CATCH_UP_ENTRIES >= self.last_log
            || planted!("learner_promoted_behind")
    }
}
