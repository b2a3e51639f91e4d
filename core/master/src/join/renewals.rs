//! Decides how often a member registers at the waypoints.
//!
//! A restarted waypoint must learn of the cluster during its warm-up (P3). A few members try several times in that span,
//! while three or more need only one attempt each.

use core::time::Duration;

use polyfs_collections::SortedSet;
use polyfs_schema::limits::{WAYPOINT_PING, WAYPOINT_WARM_UP};
use polyfs_schema::time::Instant;

use super::PEERS_MAX;

/// The interval while every waypoint responds, and lists [`STEADY_MEMBERS_MIN`] members.
const STEADY_PING: Duration = WAYPOINT_WARM_UP.saturating_sub(WAYPOINT_PING);
const STEADY_MEMBERS_MIN: usize = 3;
/// The interval of a member that is missing from a waypoint's full address list.
const UNLISTED_PING: Duration = Duration::from_secs(10);

/// The latest round of registrations.
#[derive(Default)]
pub(super) struct Renewals {
    began: Instant,
    /// The waypoints that have yet to list enough members.
    awaited: SortedSet<usize>,
}

impl Renewals {
    /// Begins a round, and returns the time of the next unless a response postpones it.
    pub(super) fn begin(&mut self, now: Instant, waypoints: usize) -> Instant {
        (self.began, self.awaited) = (now, (0..waypoints).collect());
        now + WAYPOINT_PING
    }

    /// Records a response that lists so many members, and returns a later time for the next round if it allows one.
    /// `is_needed` if this member is listed, or is the master.
    pub(super) fn confirm(
        &mut self,
        waypoint: usize,
        members: usize,
        is_needed: bool,
    ) -> Option<Instant> {
        if members >= PEERS_MAX && !is_needed {
            return Some(self.began + UNLISTED_PING);
        }
        let is_steady = members >= STEADY_MEMBERS_MIN
            && self.awaited.remove(&waypoint)
            && self.awaited.is_empty();
        is_steady.then(|| self.began + STEADY_PING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_rests_only_while_every_waypoint_lists_enough_others() {
        let next = |responses: &[(usize, usize)]| {
            let mut renewals = Renewals::default();
            let first = renewals.begin(Instant(0), 2);
            let later = responses.iter();
            let later = later.filter_map(|(at, members)| renewals.confirm(*at, *members, true));
            later.fold(first, Instant::max).since(Instant(0))
        };
        assert_eq!(next(&[(0, 3), (1, 64)]), STEADY_PING);
        assert_eq!(next(&[(0, 3), (0, 3)]), WAYPOINT_PING, "one is silent");
        assert_eq!(next(&[(0, 3), (1, 1)]), WAYPOINT_PING, "one has restarted");
    }
}
