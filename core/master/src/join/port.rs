//! The inputs and outputs of [`Join`](super::Join), and the messages that explain why a node is waiting.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use polyfs_schema::ids::{BootNumber, ClusterId, NodeId, StoreId};
pub use polyfs_schema::waypoint::JoinRecord as Record;
use polyfs_schema::waypoint::{Refusal, Reply, Request};

/// The configuration of a starting node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The waypoints' names, resolved again for each request; at most 16, and at least one for a fresh store.
    pub waypoints: Vec<String>,
    /// The node's advertised address.
    pub address: String,
    /// The ID of the data directory.
    pub store: StoreId,
    /// The current boot number.
    pub boot: BootNumber,
    /// A bootstrap waits for this many fresh nodes (`--expect`); 1 does not wait.
    pub expect: u32,
    /// Never bootstrap a cluster (`--join-only`).
    pub join_only: bool,
    /// The stored membership state.
    pub record: Record,
}

/// The reason that a node is not serving yet. It displays as a message for the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Waiting {
    /// A waypoint is unreachable. A bootstrap needs all of them.
    Unreachable(String),
    /// A waypoint just started.
    JustStarted(String),
    /// A known cluster has stopped registering.
    Lost {
        /// The lost cluster.
        cluster: ClusterId,
        /// This node's waypoints, which must forget the cluster if it is permanently lost.
        waypoints: Vec<String>,
    },
    /// Another node is bootstrapping a cluster.
    Claimed(ClusterId),
    /// Several clusters are registered.
    Conflict(Vec<ClusterId>),
    /// Another bootstrapping node is configured with different waypoints.
    OtherWaypoints {
        /// This node's waypoints.
        ours: Vec<String>,
        /// The other node's waypoints.
        theirs: Vec<String>,
    },
    /// Fewer nodes have registered than `--expect` requires.
    Expecting {
        /// The number of fresh nodes that have registered.
        here: u32,
        /// The number of fresh nodes required.
        expected: u32,
    },
    /// No cluster exists, and `--join-only` was given.
    JoinOnly,
    /// No cluster exists; the node checks again before it bootstraps one.
    Nobody,
    /// A waypoint refused the claim, which must be repeated or withdrawn.
    Refused(Refusal),
    /// A member did not respond, or there were too many redirects.
    NoAnswer(String),
    /// The cluster refuses this store.
    JoinRefused(String),
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(name) => write!(
                f,
                "waypoint {name} is unreachable, and bootstrapping a cluster needs all waypoints; start it, or remove it from the list"
            ),
            Self::JustStarted(name) => write!(f, "waypoint {name} just started; retrying"),
            Self::Lost { cluster, waypoints } => write!(
                f,
                "cluster {cluster} is registered but unreachable; start its nodes, or, if it is permanently lost, run `polyfs waypoint forget {cluster} --waypoint {}`",
                waypoints.join(",")
            ),
            Self::Claimed(cluster) => write!(f, "another node is bootstrapping cluster {cluster}"),
            Self::Conflict(clusters) => {
                write!(
                    f,
                    "more than one cluster is registered: {clusters:?}; stop all but one"
                )
            }
            Self::OtherWaypoints { ours, theirs } => write!(
                f,
                "another bootstrapping node has a different waypoint list: ours {ours:?}, theirs {theirs:?}; use the same list on all nodes"
            ),
            Self::Expecting { here, expected } => {
                write!(f, "{here} of {expected} expected nodes have registered")
            }
            Self::JoinOnly => write!(f, "no cluster exists yet, and --join-only is set"),
            Self::Nobody => write!(
                f,
                "no cluster found; checking again before bootstrapping one"
            ),
            Self::Refused(refusal) => {
                write!(f, "a waypoint refused the bootstrap claim: {refusal:?}")
            }
            Self::NoAnswer(address) => write!(f, "member {address} is unreachable"),
            Self::JoinRefused(why) => write!(f, "the cluster refuses this store: {why}"),
        }
    }
}

/// The result of a join request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JoinAnswer {
    /// The store is a member, now or from before.
    Accepted {
        /// The cluster ID.
        cluster: ClusterId,
        /// The store's node ID.
        node: NodeId,
    },
    /// Retry at the master, which has this address.
    Redirect(String),
    /// The cluster refused the store for this reason.
    Refused(String),
    /// No response arrived in time.
    Failed,
}

/// An event for a starting or serving node.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passed.
    Tick,
    /// A waypoint request completed or timed out.
    Answered {
        /// The ID of the request.
        ask: u64,
        /// The response; `None` if the waypoint was unreachable.
        reply: Option<Reply>,
    },
    /// A record is synced.
    Persisted {
        /// The ID from [`Output::Persist`].
        op: u64,
    },
    /// The groups of the new cluster are ready to start.
    Prepared(ClusterId),
    /// The result of [`Output::JoinVia`].
    Joined(JoinAnswer),
    /// The term in which this node leads group 0; `None` if it does not.
    Master(Option<u64>),
}

/// An action for the driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Resolve a waypoint's name and send it a request.
    Ask {
        /// Its index in the configuration.
        waypoint: usize,
        /// The ID for [`Input::Answered`].
        ask: u64,
        /// The request.
        request: Request,
    },
    /// Write and sync the record.
    Persist {
        /// The ID for [`Input::Persisted`].
        op: u64,
        /// The record.
        record: Record,
    },
    /// Create and sync the groups of a new cluster, without starting them. It is repeated after a crash, and must be
    /// idempotent.
    Prepare(ClusterId),
    /// Send a join request to a member.
    JoinVia {
        /// The member's address.
        address: String,
        /// The cluster that it must belong to.
        cluster: ClusterId,
    },
    /// Start the groups and serve.
    Serve {
        /// The cluster.
        cluster: ClusterId,
        /// This node.
        node: NodeId,
        /// Whether this node has just bootstrapped the cluster.
        founded: bool,
        /// The last known addresses of other members.
        peers: Vec<String>,
    },
    /// The current addresses of other members.
    Peers(Vec<String>),
    /// Another cluster is registered, with this address. The one-node rule of P3 applies.
    OtherCluster(ClusterId, String),
    /// Report why the node is not serving yet.
    Waiting(Waiting),
}
