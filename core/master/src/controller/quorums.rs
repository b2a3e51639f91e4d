//! Which nodes each group depends on now. In doubt a voter does not count, since operators stop machines on this advice.

use alloc::collections::BTreeSet;

use polyfs_schema::diagnosis::Quorum;
use polyfs_schema::time::Instant;

use super::survey::{Held, Seen, Survey};
use super::{Controller, MasterState};

impl Controller {
    /// The distinct quorums of all groups. A group without a leader has no voters.
    #[must_use]
    pub fn quorums(&self, now: Instant, state: &MasterState) -> BTreeSet<Quorum> {
        let survey = Survey::new(self, now, state, None);
        let is_sound = |held: &Held<'_>| {
            held.is_alive()
                && held.is_near
                && held.ailment.is_none()
                && !survey.nodes[held.site].is_stalled()
        };
        let quorum = |seen: &Seen<'_>| {
            let voters = seen
                .held
                .iter()
                .filter(|held| held.votes() && is_sound(held));
            let needed = seen.leader.map_or(1, |leader| match leader.report.joint {
                // The old voters need a quorum too, and the report does not name them.
                true => leader.voter_count(),
                false => leader.voter_count() / 2 + 1,
            });
            Quorum {
                voters: voters.map(|held| held.node).collect(),
                needed,
            }
        };
        survey.groups.iter().map(quorum).collect()
    }
}
