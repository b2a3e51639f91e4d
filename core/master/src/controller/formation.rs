//! Speeds up the controller's passes while a new cluster gets its first replicas.
//!
//! Growing from one voter to three takes a dozen passes, and until then all data is on one disk. Only their pace changes, and
//! only for a few seconds after a node's first heartbeat, so a node that flaps or cannot catch up causes no extra work.

use core::time::Duration;

use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

use super::PASS_INTERVAL;
use super::survey::{has_only_initial_regions, target_voter_count};
use crate::entry::Role;
use crate::goals::is_pooled;
use crate::state::MasterState;

/// The time between two passes while a cluster forms.
const FAST_PASS_INTERVAL: Duration = Duration::from_millis(40);
/// Fast passes begin this long after the latest node arrived, so that nodes that start together are placed together.
const GATHER_TIME: Duration = Duration::from_millis(400);
/// They end this long after it arrived.
const FAST_PERIOD: Duration = Duration::from_secs(5);

/// When the latest node arrived, while the passes are fast.
#[derive(Clone)]
pub(super) struct Formation(Option<Instant>);

impl Formation {
    pub(super) const NONE: Self = Self(None);

    pub(super) const fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// Records a node's first heartbeat to this master. Returns the time of the first fast pass, if the cluster is forming.
    pub(super) fn node_arrived(&mut self, now: Instant, state: &MasterState) -> Option<Instant> {
        self.0 = is_forming(state).then_some(now);
        self.0.map(|arrival| arrival + GATHER_TIME)
    }

    /// The time of the pass that follows the one at `now`.
    pub(super) fn next_pass(&mut self, now: Instant, state: &MasterState) -> Instant {
        self.0
            .take_if(|arrival| now.since(*arrival) >= FAST_PERIOD || !is_forming(state));
        match self.0 {
            Some(arrival) => (now + FAST_PASS_INTERVAL).max(arrival + GATHER_TIME),
            None => now + PASS_INTERVAL,
        }
    }
}

/// Whether no region has been split, and there are nodes for more voters than some group has.
fn is_forming(state: &MasterState) -> bool {
    if !has_only_initial_regions(state) {
        return false;
    }
    let settings = state.chosen();
    let mut shared = state.groups.iter().filter(|(_, group)| !is_pooled(group));
    shared.any(|(id, group)| {
        let goal = match *id == GroupId::MASTER {
            true => settings.master_replicas,
            false => settings.replicas,
        };
        let voters = group.replicas.values().filter(|it| it.role == Role::Voter);
        voters.count() < target_voter_count(goal, state.voting_nodes().count())
    })
}
