//! Node heartbeats and the directives that the master sends to nodes.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::header::Space;
use super::ids::{Epoch, GroupId, NodeId, ReplicaId};
use super::level::Level;
use super::master_log::Role;
use super::node::Peers;
use super::place::Places;
use super::split::{Birth, Measure, Split};
use super::status::Vitals;

/// A member of a group, as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberReport {
    /// Which replica.
    pub replica: ReplicaId,
    /// What it is.
    pub role: Role,
    /// The last entry it is known to hold, 0 when unknown.
    pub matched: u64,
}

/// What a group's leader knows of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaderReport {
    /// The term it leads in.
    pub term: u64,
    /// The last entry of its log.
    pub last_log: u64,
    /// A joint change has begun, and its end is not committed. Those who go are among the members, without a vote.
    pub joint: bool,
    /// All members, itself too.
    pub members: Vec<MemberReport>,
    /// Of a region that has been weighed under its present epoch.
    pub weight: Option<Weight>,
}

/// How large and how busy a region is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Weight {
    /// Of which epoch this speaks.
    pub epoch: Epoch,
    /// Bytes of its records and chunks, as they were a few seconds ago.
    pub bytes: u64,
    /// Whether they are in more than one place.
    pub is_divisible: bool,
    /// Requests a second, over the last ten seconds; 0 when they all were for one place, which no split would help.
    pub load: u32,
}

/// One replica on a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// Of which group.
    pub group: GroupId,
    /// Which replica.
    pub replica: ReplicaId,
    /// A sync failed under it. It was verified and serves, and is replaced once the others can do without it (P10).
    pub suspect: bool,
    /// When it leads.
    pub leader: Option<LeaderReport>,
    /// The last split that it has applied as the region that was cut.
    pub split: Option<Split>,
    /// Bytes that have come of a snapshot on its way to it.
    pub received_bytes: u64,
}

/// A node's heartbeat: all its replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    /// Who.
    pub node: NodeId,
    /// What it holds.
    pub replicas: Vec<ReplicaReport>,
}

/// The current Raft term of each replica on a node.
pub type ReplicaTerms = BTreeMap<ReplicaId, u64>;

/// What a node is told to do. Each is idempotent; one that no longer fits is ignored.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Directive {
    /// Create a blank replica that waits for its leader (P1: only thus).
    CreateReplica {
        /// Of which group.
        group: GroupId,
        /// Under which id.
        replica: ReplicaId,
    },
    /// Destroy a replica that is a member no more.
    DestroyReplica {
        /// Of which group.
        group: GroupId,
        /// Which.
        replica: ReplicaId,
    },
    /// To a leader: add a learner.
    AddLearner {
        /// Of which group.
        group: GroupId,
        /// Which.
        replica: ReplicaId,
        /// Where.
        node: NodeId,
    },
    /// To a leader: make exactly these the voters, by one joint change; voters that go, go wholly. It asks
    /// [`LeaderReport::may_change`] first, since the directive may be late, and finishes a joint change that was left
    /// behind.
    ChangeVoters {
        /// Of which group.
        group: GroupId,
        /// All voters when this was decided: with others it is too late.
        from: BTreeSet<ReplicaId>,
        /// All voters afterwards: an odd number of members.
        voters: BTreeSet<ReplicaId>,
    },
    /// To a leader: remove a learner.
    RemoveLearner {
        /// Of which group.
        group: GroupId,
        /// Which.
        replica: ReplicaId,
    },
    /// To a leader: let another voter lead.
    TransferLeader {
        /// Of which group.
        group: GroupId,
        /// To whom.
        to: ReplicaId,
    },
    /// To a leader: cut the region, in as many pieces as there are ids for or fewer. Where, it knows best.
    Split {
        /// Which region.
        group: GroupId,
        /// The epoch that is to end.
        epoch: Epoch,
        /// What the pieces are to have equal shares of.
        by: Measure,
        /// The ids of the new regions. Nothing happens unless their seats are exactly the members.
        births: Vec<Birth>,
    },
    /// Create, blank, a member that a split should have given birth to (P5): its node has passed over that entry, by a
    /// snapshot or by losing the replica that was cut. Nothing happens where a replica may still give birth to it, or where
    /// it has ever been.
    CreateUnborn {
        /// Of which group.
        group: GroupId,
        /// Under which id.
        replica: ReplicaId,
        /// What the region holds.
        region: (Space, Places),
    },
}

/// What a node tells the master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Its replicas.
    pub report: NodeReport,
    /// The rest of it.
    pub vitals: Vitals,
    /// Up to which version of the region map it knows who is where; 0: nothing.
    pub knows: u64,
}

/// What it hears back, from the master or from a node that knows better.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heard {
    /// The node that leads group 0, as far as the answering one knows; the answering node itself when it took the
    /// heartbeat in.
    pub master: Option<NodeId>,
    /// The version that `peers` brings the asker to.
    pub version: u64,
    /// Who is where, when the asker knows another version.
    pub peers: Option<Peers>,
    /// Bytes a second that a node may send as snapshots; only the master says.
    pub move_rate: Option<u64>,
    /// An operator has removed the asker; only the master says.
    pub is_removed: bool,
    /// The cluster's feature level; only the master says.
    pub level: Option<Level>,
}
