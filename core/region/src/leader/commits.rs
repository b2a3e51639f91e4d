//! Notices that a mount's bulk writes share the region's log with other mounts' commits (docs/design/network.md#commits-beside-bulk-work).
//!
//! A commit cannot overtake a log entry, and only the mount that copies can make its entries smaller.

use alloc::collections::VecDeque;

use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::{COMMITS_EXPECTED_FOR, EXTENT_PAYLOAD_BYTES_MIN};
use polyfs_schema::time::Instant;

/// Longer writes are not commits. The pieces of a paced copy have about twice this size.
const COMMIT_BYTES_MAX: usize = EXTENT_PAYLOAD_BYTES_MIN;
/// So many recent short writes show a program that commits. A copy has one now and then too, where a write-back ends.
const COMMITS_MIN: usize = 8;

/// The latest short writes of one data region.
#[derive(Debug, Default)]
pub(super) struct Commits {
    recent: VecDeque<(Instant, SessionId)>,
}

impl Commits {
    /// Records a successful write. Returns whether it is bulk data beside the commits of other sessions.
    pub(super) fn on_write(&mut self, now: Instant, session: SessionId, bytes: usize) -> bool {
        if (1..=COMMIT_BYTES_MAX).contains(&bytes) {
            if self.recent.len() == 2 * COMMITS_MIN {
                self.recent.pop_front();
            }
            self.recent.push_back((now, session));
        }
        let is_delayed = |(at, of): &&(Instant, SessionId)| {
            *of != session && now.since(*at) < COMMITS_EXPECTED_FOR
        };
        bytes > COMMIT_BYTES_MAX && self.recent.iter().filter(is_delayed).count() >= COMMITS_MIN
    }
}
