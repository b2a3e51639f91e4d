//! The driver's measurements of its connections, and the timeouts that follow from them.
//!
//! Without measurements every timeout keeps its LAN value.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Instant;

/// A commit takes two round trips as seen from a mount, and connecting takes two more.
const ROUND_TRIPS_PER_REQUEST: u32 = 4;
/// A round trip that grows by this much may include a TCP retransmission, as the handshake of a new connection can.
const JUMP: Duration = Duration::from_millis(100);
/// So it is believed only after this long. A mount would otherwise wait longest for a leader that is being replaced.
const JUMP_LASTS: Duration = Duration::from_secs(3);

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
    /// Since when the measured round trip has exceeded that in `samples` by a [`JUMP`].
    jumps: SortedMap<NodeId, Instant>,
    /// The bytes received, and when they last grew.
    downloads: SortedMap<NodeId, (u64, Instant)>,
}

impl LinkEstimates {
    pub(super) fn observe(&mut self, now: Instant, mut sample: LinkSample) {
        let (last, moved) = self
            .samples
            .entry(sample.node)
            .or_insert((sample, Instant(0)));
        if sample.transferred > last.transferred {
            *moved = now;
        }
        let has_jumped = !last.round_trip.is_zero() && sample.round_trip > last.round_trip + JUMP;
        let is_doubted =
            has_jumped && now.since(*self.jumps.entry(sample.node).or_insert(now)) < JUMP_LASTS;
        // Zero stands for a connection that has not been measured yet.
        if is_doubted || sample.round_trip.is_zero() {
            sample.round_trip = last.round_trip;
        } else {
            self.jumps.remove(&sample.node);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_much_longer_round_trip_extends_timeouts_only_if_it_lasts() {
        let (mut links, node) = (LinkEstimates::default(), NodeId(1));
        let mut believed = |second, millis| {
            let sample = LinkSample {
                node,
                round_trip: Duration::from_millis(millis),
                transferred: 0,
            };
            links.observe(Instant(0) + Duration::from_secs(second), sample);
            links.longest_round_trip().as_millis()
        };
        assert_eq!([believed(0, 0), believed(1, 300)], [0, 300], "the first");
        assert_eq!([believed(2, 1), believed(3, 40)], [1, 40]);
        assert_eq!(
            [believed(4, 0), believed(5, 600), believed(6, 1)],
            [40, 40, 1]
        );
        assert_eq!([believed(9, 300), believed(11, 300)], [1, 1]);
        assert_eq!(believed(12, 300), 300);
    }
}
