//! The waypoint protocol: discovery and cluster bootstrap.

use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::ids::{BootNumber, ClusterId, NodeId, StoreId};

/// One start of a waypoint, drawn at random; founders claim in the order of these.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct WaypointId(pub u128);

/// What a member says of itself, every 500 ms, to every waypoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Member {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its node id there.
    pub node: NodeId,
    /// Its store.
    pub store: StoreId,
    /// Where it listens now.
    pub address: String,
    /// This start of it; a registration with a lower one is old and ignored.
    pub boot: BootNumber,
    /// The term it leads group 0 in, when it is the master.
    pub master_term: Option<u64>,
}

/// A founder's claim: one attempt to found.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// The cluster to be.
    pub cluster: ClusterId,
    /// Drawn for this attempt.
    pub nonce: u128,
    /// All waypoints of the founder's configuration, sorted.
    pub waypoints: Vec<String>,
}

/// What can be asked of a waypoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// A fresh node asks who is there, and counts as a candidate.
    Who {
        /// Its store.
        store: StoreId,
    },
    /// A mount or a tool asks who is there; it counts as nothing.
    Where,
    /// A member is there.
    Register(Member),
    /// A founder claims, or renews its claim.
    Claim(Claim),
    /// A founder turns its claim into its registration.
    Found {
        /// The very claim.
        claim: Claim,
        /// The founder, as it will be.
        member: Member,
    },
    /// A founder that was refused gives up: its claim and the registration made from it go.
    Withdraw(Claim),
    /// The operator says that a lost cluster won't come back. Answered with [`Answer::Done`], with [`Answer::Members`] when
    /// some of it are heard, and with [`Answer::None`] when it is not known here.
    Forget(ClusterId),
}

/// An answer, with what every answer tells.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reply {
    /// Who answers.
    pub waypoint: WaypointId,
    /// Fresh nodes that asked within the last 10 s.
    pub candidates: u32,
    /// The answer.
    pub answer: Answer,
}

/// What a waypoint answers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The cluster's master, by the highest term.
    Master {
        /// Its cluster.
        cluster: ClusterId,
        /// Where it listens, or did: it may have died since.
        address: String,
        /// Where the other members listen, at most [`ADDRESSES_MAX`].
        others: Vec<String>,
    },
    /// Members, none of which said it is the master.
    Members {
        /// Their cluster.
        cluster: ClusterId,
        /// Where they listen.
        addresses: Vec<String>,
    },
    /// Somebody is founding.
    Claimed(Claim),
    /// Nobody is there.
    None,
    /// A cluster was there and is not heard any more.
    Lost(ClusterId),
    /// Ask again: too short a time has passed since the start.
    JustStarted,
    /// Members of two clusters are there: a fresh node joins neither.
    Conflict(Vec<ClusterId>),
    /// To [`Request::Register`]: members of the same cluster, and other clusters that are there.
    Registered {
        /// Where the others of the cluster listen, the master's first.
        addresses: Vec<String>,
        /// Another cluster and where to reach it.
        others: Vec<(ClusterId, String)>,
    },
    /// The claim stands.
    ClaimGranted,
    /// The claim was turned into a registration.
    Founded,
    /// The claim does not stand.
    ClaimRefused(Refusal),
    /// To [`Request::Withdraw`] and [`Request::Forget`].
    Done,
    /// The request is larger than a waypoint takes.
    TooLarge,
}

/// Why a claim was refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refusal {
    /// Another founder was first.
    Claimed,
    /// Another founder was first, and it names other waypoints than this one: the configurations differ.
    OtherWaypoints {
        /// What this claim names.
        yours: Vec<String>,
        /// What the standing claim names.
        theirs: Vec<String>,
    },
    /// A cluster is there, or was.
    Taken(ClusterId),
    /// The claim ran out, was withdrawn, or was never made here.
    Lapsed,
    /// The waypoint just started.
    JustStarted,
}

/// What the data directory says about this store's place in the world; synced as a whole.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum JoinRecord {
    /// No cluster. Whatever was prepared for one is to be removed together with its record.
    #[default]
    Fresh,
    /// Founding: goes on at the claim after a restart.
    Founding(Claim),
    /// A member for good.
    Member {
        /// Of this cluster.
        cluster: ClusterId,
        /// Under this node id.
        node: NodeId,
        /// Where other members listened last.
        peers: Vec<String>,
    },
}
