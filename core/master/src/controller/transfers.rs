//! Leadership transfers that were requested and have not happened.
//!
//! A target that does not take over, for example because only the master reaches it, is retried with backoff. `leaders`
//! chooses among the remaining targets.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::time::Instant;

use super::leaders::COOL_DOWN;

/// Requests before the first backoff: a single directive may just have been lost.
const ATTEMPTS_BEFORE_BACKOFF: u32 = 3;
/// The first backoff. It exceeds [`COOL_DOWN`], so that another target gets the next attempt.
const BACKOFF_MIN: Duration = Duration::from_secs(30);
const BACKOFF_MAX: Duration = Duration::from_secs(8 * 60);

#[derive(Clone)]
struct Attempts {
    /// The node that led the group at the time.
    leader: NodeId,
    count: u32,
    last: Instant,
}

/// Transfer attempts under each group's current leader, by group and target node.
#[derive(Clone)]
pub(super) struct TransferAttempts(SortedMap<(GroupId, NodeId), Attempts>);

impl TransferAttempts {
    pub(super) const NONE: Self = Self(SortedMap::new());

    pub(super) fn record(&mut self, now: Instant, group: GroupId, leader: NodeId, target: NodeId) {
        let earlier = self.0.get(&(group, target));
        let count = earlier.map_or(1, |earlier| earlier.count.saturating_add(1));
        let attempts = Attempts {
            leader,
            count,
            last: now,
        };
        self.0.insert((group, target), attempts);
    }

    /// Drops the attempts of a group's former leaders: the new one may reach other nodes.
    pub(super) fn leader_changed(&mut self, group: GroupId, leader: NodeId) {
        let of_group = (group, NodeId(0))..=(group, NodeId(u64::MAX));
        let former = self
            .0
            .remove_if(of_group, |_, attempts| attempts.leader != leader);
        former.for_each(drop);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0
            .retain(|_, attempts| now.since(attempts.last) < 2 * BACKOFF_MAX);
    }

    /// The time of the last attempt, if it was within [`COOL_DOWN`].
    pub(super) fn recent(&self, now: Instant, group: GroupId, target: NodeId) -> Option<Instant> {
        let last = self.0.get(&(group, target))?.last;
        (now.since(last) < COOL_DOWN).then_some(last)
    }

    pub(super) fn is_backing_off(&self, now: Instant, group: GroupId, target: NodeId) -> bool {
        let until = self.0.get(&(group, target)).and_then(|attempts| {
            let doublings = attempts.count.checked_sub(ATTEMPTS_BEFORE_BACKOFF)?;
            let backoff = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(doublings));
            Some(attempts.last + backoff.min(BACKOFF_MAX))
        });
        until.is_some_and(|until| now < until)
    }
}
