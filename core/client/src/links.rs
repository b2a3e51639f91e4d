//! The driver's measurements of its connections, and the timeouts that follow from them.
//!
//! Without measurements every timeout keeps its LAN value.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Instant;

/// A commit takes two round trips as seen from a mount, and connecting takes two more.
const ROUND_TRIPS_PER_REQUEST: u32 = 4;

/// One measurement of the connection to a node.
#[derive(Clone, Copy, Debug)]
pub struct LinkSample {
    /// The peer.
    pub node: NodeId,
    /// The round-trip time without queueing.
    pub round_trip: Duration,
    /// Payload bytes that the connection has carried so far, in both directions.
    pub transferred: u64,
}

/// The measurements of each node's connection.
#[derive(Debug, Default)]
pub(super) struct LinkEstimates {
    /// The last sample, and when its byte count last grew.
    samples: SortedMap<NodeId, (LinkSample, Instant)>,
    /// The bytes received, and when they last grew.
    downloads: SortedMap<NodeId, (u64, Instant)>,
}

impl LinkEstimates {
    pub(super) fn observe(&mut self, now: Instant, sample: LinkSample) {
        let (last, moved) = self
            .samples
            .entry(sample.node)
            .or_insert((sample, Instant(0)));
        if sample.transferred > last.transferred {
            *moved = now;
        }
        *last = sample;
    }

    pub(super) fn observe_download(&mut self, now: Instant, node: NodeId, received: u64) {
        let (last, moved) = self.downloads.entry(node).or_insert((received, Instant(0)));
        if received > *last {
            *moved = now;
        }
        *last = received;
    }

    /// When payload bytes last came from `node`. If the driver does not measure that, both directions count.
    pub(super) fn last_download(&self, node: NodeId) -> Instant {
        let download = self.downloads.get(&node);
        download.map_or_else(|| self.last_transfer(node), |(_, moved)| *moved)
    }

    /// When payload bytes last moved to or from `node`.
    pub(super) fn last_transfer(&self, node: NodeId) -> Instant {
        self.samples
            .get(&node)
            .map_or(Instant(0), |(_, moved)| *moved)
    }

    /// A LAN timeout, extended for the distance to `node`.
    pub(super) fn timeout(&self, node: NodeId, base: Duration) -> Duration {
        let round_trip = self.samples.get(&node).map(|(sample, _)| sample.round_trip);
        base + round_trip.unwrap_or_default() * ROUND_TRIPS_PER_REQUEST
    }

    /// A LAN timeout, extended for the most distant node.
    pub(super) fn longest_timeout(&self, base: Duration) -> Duration {
        base + self.longest_round_trip() * ROUND_TRIPS_PER_REQUEST
    }

    pub(super) fn longest_round_trip(&self) -> Duration {
        let round_trips = self.samples.values().map(|(sample, _)| sample.round_trip);
        round_trips.max().unwrap_or_default()
    }
}
