//! Decides when an unused mount stops its lease frames, and tracks which nodes can still notify it.
//!
//! A *dormant* mount holds no lease, and lets its views expire, so its silence is safe. But a region's next leader waits
//! for it (P8). The mount therefore sends one frame to each node with a replica of its regions. That gives the node a route,
//! on which it announces its leader changes.

use core::time::Duration;

use polyfs_collections::SortedSet;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::VIEW_LIFE;
use polyfs_schema::time::Instant;

/// A mount is unused this long after its last call or grant.
const UNUSED_AFTER: Duration = Duration::from_secs(5);
/// Views that took more requests than this to fetch are renewed until they are too old to be used.
const GRANTS_DISCARDED_MAX: u32 = 32;
/// A dormant mount repeats its frames this often, in case a node has lost its route unnoticed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(40);

/// A mount's recent use, and its contact with nodes while it is dormant.
#[derive(Debug, Default)]
pub(in crate::content) struct Dormancy {
    last_use: Instant,
    last_grant: Instant,
    /// Responses that may have granted views, since the mount was last dormant.
    grants: u32,
    /// While dormant: when the current round of frames began.
    round: Option<Instant>,
    /// The nodes that have responded in that round, and have announced no change since.
    watching: SortedSet<NodeId>,
}

impl Dormancy {
    pub(super) const fn is_dormant(&self) -> bool {
        self.round.is_some()
    }

    pub(super) const fn note_use(&mut self, now: Instant) {
        self.last_use = now;
    }

    pub(super) const fn note_grant(&mut self, now: Instant) {
        (self.last_use, self.last_grant) = (now, now);
        self.grants = self.grants.saturating_add(1);
    }

    /// Whether no program has used the mount lately, and its views are not worth renewing.
    pub(in crate::content) fn is_unused(&self, now: Instant) -> bool {
        now.since(self.last_use) >= UNUSED_AFTER
            && (self.grants <= GRANTS_DISCARDED_MAX || now.since(self.last_grant) >= VIEW_LIFE)
    }

    /// Makes or keeps the mount dormant. Returns when the next round of frames is due.
    pub(super) fn enter(&mut self, now: Instant) -> Instant {
        self.grants = 0;
        if self
            .round
            .is_some_and(|began| now.since(began) >= REFRESH_INTERVAL)
        {
            self.leave();
        }
        *self.round.get_or_insert(now) + REFRESH_INTERVAL
    }

    pub(super) fn leave(&mut self) {
        self.round = None;
        self.watching.clear();
    }

    /// Whether the node will announce its next leader change.
    pub(super) fn is_watching(&self, node: NodeId) -> bool {
        self.watching.contains(&node)
    }

    /// A node has responded to a frame. An announcement may have overtaken the response to a frame from before the round.
    pub(super) fn note_response(&mut self, node: NodeId, sent: Instant) {
        if self.round.is_some_and(|began| began <= sent) {
            self.watching.insert(node);
        }
    }

    /// The node needs another frame.
    pub(in crate::content) fn forget(&mut self, node: NodeId) {
        self.watching.remove(&node);
    }
}
