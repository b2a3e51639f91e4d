//! The slow uplinks that nodes have reported to this master, and the hysteresis that keeps leaders from moving back and forth.
//!
//! A node can measure its uplink only while it fills it, so a node without a report counts as fast.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::FAST_RATE;
use polyfs_schema::time::Instant;

/// A node loses its leaders only after it has reported a slow uplink for this long.
const CONFIRMED_AFTER: Duration = Duration::from_secs(5 * 60);
/// A confirmed rate outlasts the last report by this, which covers a restart or a brief fast sample.
pub(super) const RATE_KEPT: Duration = Duration::from_secs(10 * 60);
/// A longer gap between reports starts the confirmation again.
const GAP_MAX: Duration = Duration::from_secs(15);
/// A leader moves if another voter is this many times faster.
const LEAVE_RATIO: u64 = 4;
/// A voter is no transfer target if another is this many times faster.
const AVOID_RATIO: u64 = 2;

#[derive(Clone)]
struct Reports {
    first: Instant,
    last: Instant,
    bytes_per_second: u64,
}

impl Reports {
    fn is_confirmed(&self) -> bool {
        self.last.since(self.first) >= CONFIRMED_AFTER
    }
}

/// The current series of reports of each slow node.
#[derive(Clone)]
pub(super) struct Uplinks(SortedMap<NodeId, Reports>);

impl Uplinks {
    pub(super) const NONE: Self = Self(SortedMap::new());

    pub(super) fn record(&mut self, now: Instant, node: NodeId, bytes_per_second: u64) {
        let first = self.0.get(&node).map_or(now, |it| it.first);
        self.0.insert(
            node,
            Reports {
                first,
                last: now,
                bytes_per_second,
            },
        );
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, it| {
            let kept = if it.is_confirmed() {
                RATE_KEPT
            } else {
                GAP_MAX
            };
            now.since(it.last) < kept
        });
    }

    /// Bytes per second, or [`FAST_RATE`] without a report.
    pub(super) fn rate(&self, node: NodeId) -> u64 {
        self.0
            .get(&node)
            .map_or(FAST_RATE, |it| it.bytes_per_second)
    }

    /// Whether a leader should leave `node`, given the rate of its group's fastest voter.
    pub(super) fn should_leave(&self, node: NodeId, fastest: u64) -> bool {
        self.0
            .get(&node)
            .is_some_and(|it| it.is_confirmed() && it.bytes_per_second < fastest / LEAVE_RATIO)
    }

    /// Whether `node` is a poor transfer target, given the rate of its group's fastest voter.
    pub(super) fn should_avoid(&self, node: NodeId, fastest: u64) -> bool {
        self.rate(node) < fastest / AVOID_RATIO
    }

    /// The nodes that are confirmed as slow, with their bytes per second.
    pub(super) fn confirmed(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let confirmed = self.0.iter().filter(|(_, it)| it.is_confirmed());
        confirmed.map(|(node, it)| (*node, it.bytes_per_second))
    }
}
