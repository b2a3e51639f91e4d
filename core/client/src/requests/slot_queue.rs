//! Operations that wait for a slot.
//!
//! Each region has a limited share of the slots, so an unavailable one cannot block the whole mount (P11).

use alloc::collections::VecDeque;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

use crate::ids::RequestId;

/// Waiting operations. Those that have ended are skipped when they reach the front.
#[derive(Debug, Default)]
pub(super) struct SlotQueue {
    /// Waiting for any slot.
    pub(super) next: VecDeque<RequestId>,
    /// Waiting for a slot in their region's share.
    pub(super) by_region: SortedMap<GroupId, VecDeque<RequestId>>,
    /// When each region last completed an operation.
    pub(super) last_commits: SortedMap<GroupId, Instant>,
}

impl SlotQueue {
    pub(super) fn push(&mut self, id: RequestId) {
        self.next.push_back(id);
    }

    /// When the region last completed an operation of this mount.
    pub(super) fn last_commit(&self, group: GroupId) -> Instant {
        self.last_commits.get(&group).copied().unwrap_or_default()
    }

    /// Requeues all operations, because their regions may have changed.
    pub(super) fn map_changed(&mut self) {
        for waiting in core::mem::take(&mut self.by_region).into_values() {
            self.next.extend(waiting);
        }
    }
}
