//! What the failure detectors of nodes tell each other and the master (docs/design/failure-detection.md).

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// How a node compares with its peers. A greater value is a worse place for a leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fitness {
    /// It is not much slower than its peers, although all may be slow.
    #[default]
    Healthy,
    /// It was an outlier recently, and gets no optional leaderships yet.
    Recovering,
    /// It is repeatedly much slower than a peer.
    Slow,
    /// Its disk has stopped completing work, and that of a peer has not.
    Stalled,
}

/// The part of a node that delays its work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resource {
    /// One of its disks.
    #[default]
    Disk,
    /// Its connections to most peers.
    Network,
    /// Its connection to this peer.
    Link(NodeId),
    /// Its executor, which lacks CPU time or is blocked.
    Processor,
}

/// A node's verdict on itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The verdict.
    pub fitness: Fitness,
    /// The cause, unless the node is healthy.
    pub resource: Resource,
    /// The delay that was measured there.
    pub delay: Duration,
}

impl Condition {
    /// A verdict and its evidence.
    #[must_use]
    pub const fn new(fitness: Fitness, resource: Resource, delay: Duration) -> Self {
        Self {
            fitness,
            resource,
            delay,
        }
    }

    /// Whether the node is slow because most of its links are.
    #[must_use]
    pub const fn has_lossy_links(&self) -> bool {
        matches!(
            (self.fitness, self.resource),
            (Fitness::Slow, Resource::Network)
        )
    }
}

/// The figures by which a node's peers judge themselves. They are maxima, so that doubt favours the one who judges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReport {
    /// Its own verdict.
    pub fitness: Fitness,
    /// The longest recent delay of its disks.
    pub disk: Duration,
    /// The time of its latest log write, or the wait for its disks now if that is longer.
    pub disk_now: Duration,
    /// The longest recent delay of its executor, and of the links that no peer is to blame for. At least a third of its
    /// shortest round trip.
    pub response: Duration,
    /// Its executor or most of its links were late, or its slow uplink was full, so a late link to it is its own fault.
    pub delays_links: bool,
    /// It has work, so its peers should measure their links too.
    pub is_busy: bool,
    /// It moves bulk data, which may queue on its links.
    pub is_loaded: bool,
}
