//! When a mount's process last used each connection, and whether it does more than renew sessions.

use std::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Instant;

/// A process is idle this long after its last request.
const IDLE_AFTER: Duration = Duration::from_secs(3);
/// A connection is unused after this long, which exceeds the time between a dormant mount's lease frames.
const UNUSED_AFTER: Duration = Duration::from_secs(60);

/// The use of one process's connections.
pub(crate) struct LinkUsage {
    began: Instant,
    last_request: Instant,
    last_use: SortedMap<NodeId, Instant>,
}

impl LinkUsage {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            began: now,
            last_request: now,
            last_use: SortedMap::new(),
        }
    }

    pub(crate) fn note_use(&mut self, now: Instant, node: NodeId) {
        self.last_use.insert(node, now);
    }

    /// Records a request that an idle mount would not send. Returns whether the process was idle.
    pub(crate) fn note_request(&mut self, now: Instant) -> bool {
        let was_idle = self.is_idle(now);
        self.last_request = now;
        was_idle
    }

    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        now.since(self.last_request) >= IDLE_AFTER
    }

    pub(crate) fn is_unused(&self, now: Instant, node: NodeId) -> bool {
        now.since(*self.last_use.get(&node).unwrap_or(&self.began)) >= UNUSED_AFTER
    }
}
