//! The waypoint protocol: discovery and cluster bootstrap.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::{BootNumber, ClusterId, NodeId, StoreId};

/// A random ID for one run of a waypoint. Bootstrapping nodes claim waypoints in ID order.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct WaypointId(pub u128);

/// The registration that a node sends to every waypoint every 500 ms.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Member {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The node ID.
    pub node: NodeId,
    /// The ID of the data directory.
    pub store: StoreId,
    /// The node's advertised address.
    pub address: String,
    /// The boot number. Registrations with a lower one are ignored.
    pub boot: BootNumber,
    /// The node's term as master, if it is the master.
    pub master_term: Option<u64>,
}

/// One attempt to bootstrap a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// The proposed cluster ID.
    pub cluster: ClusterId,
    /// A random number that identifies the attempt.
    pub nonce: u128,
    /// All waypoints in the claimant's configuration, sorted.
    pub waypoints: Vec<String>,
}

/// A request to a waypoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Discovery by a new node, which counts as a bootstrap candidate.
    Who {
        /// The ID of the data directory.
        store: StoreId,
    },
    /// Discovery by a mount or command, which is not a candidate.
    Where,
    /// Registers a cluster member.
    Register(Member),
    /// Acquires or renews a bootstrap claim.
    Claim(Claim),
    /// Converts a claim into the new cluster's first registration.
    Found {
        /// The claim that was granted.
        claim: Claim,
        /// The first member.
        member: Member,
    },
    /// Withdraws a claim and any registration made from it.
    Withdraw(Claim),
    /// Forgets a lost cluster. Returns [`Answer::Done`], [`Answer::Members`] if members are still registered, or
    /// [`Answer::None`] if the cluster is unknown.
    Forget(ClusterId),
}

/// A waypoint's response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reply {
    /// The responding waypoint.
    pub waypoint: WaypointId,
    /// The number of new nodes seen in the last 10 s.
    pub candidates: u32,
    /// The result of a waypoint request.
    pub answer: Answer,
}

/// The result of a waypoint request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The cluster's master, by the highest term.
    Master {
        /// The cluster ID.
        cluster: ClusterId,
        /// The master's last known address.
        address: String,
        /// The addresses of other members, up to `ADDRESSES_MAX`.
        others: Vec<String>,
    },
    /// Members are registered, but none as master.
    Members {
        /// The cluster ID.
        cluster: ClusterId,
        /// The members' addresses.
        addresses: Vec<String>,
    },
    /// A bootstrap is in progress.
    Claimed(Claim),
    /// No cluster is known.
    None,
    /// A known cluster has stopped registering.
    Lost(ClusterId),
    /// The waypoint is still warming up: retry.
    JustStarted,
    /// Several clusters are registered. A new node joins none of them.
    Conflict(Vec<ClusterId>),
    /// The response to [`Request::Register`].
    Registered {
        /// The addresses of the other members, the master's first.
        addresses: Vec<String>,
        /// Other registered clusters, with an address for each.
        others: Vec<(ClusterId, String)>,
    },
    /// The claim was granted.
    ClaimGranted,
    /// The claim was turned into a registration.
    Founded,
    /// The claim was refused.
    ClaimRefused(Refusal),
    /// The response to [`Request::Withdraw`] and [`Request::Forget`].
    Done,
    /// The request exceeds a size limit.
    TooLarge,
}

/// Why a claim was refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refusal {
    /// Another node holds the claim.
    Claimed,
    /// Another node holds the claim, and is configured with different waypoints.
    OtherWaypoints {
        /// The waypoints in the refused claim.
        yours: Vec<String>,
        /// The waypoints in the granted claim.
        theirs: Vec<String>,
    },
    /// A cluster exists or has existed.
    Taken(ClusterId),
    /// The claim expired, was withdrawn, or was never made here.
    Lapsed,
    /// The waypoint just started.
    JustStarted,
}

/// A store's durable membership state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum JoinRecord {
    /// No cluster. Any partial bootstrap state must be removed.
    #[default]
    Fresh,
    /// A bootstrap is in progress, and resumes with this claim after a restart.
    Founding(Claim),
    /// A permanent member.
    Member {
        /// The cluster ID.
        cluster: ClusterId,
        /// The node ID.
        node: NodeId,
        /// The last known addresses of other members.
        peers: Vec<String>,
    },
}
