//! Which nodes each group depends on now. In doubt a voter does not count, since operators stop machines on this advice.

use alloc::collections::BTreeSet;

use polyfs_collections::CompactCollect as _;
use polyfs_schema::diagnosis::Quorum;
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

use super::survey::{GroupSurvey, ReplicaSurvey, Survey};
use super::{Controller, MasterState};

impl Controller {
    /// The distinct quorums of all groups. A group without a leader has no voters. Pools with one replica are
    /// left out: [`Self::placement`] names their volumes.
    #[must_use]
    pub fn quorums(&self, now: Instant, state: &MasterState) -> BTreeSet<Quorum> {
        let survey = Survey::new(self, now, state, None);
        let is_healthy = |info: &GroupSurvey<'_>, held: &ReplicaSurvey<'_>| {
            held.is_alive()
                && (info.leader)
                    .is_some_and(|it| self.lag.keeps_up(&survey, held, it.report.last_log))
                && !held.is_blocked
                && held.fault.is_none()
                && !survey.nodes[held.site].is_stalled()
        };
        let has_space = |held: &&ReplicaSurvey<'_>| {
            let vitals = survey.nodes[held.site].vitals;
            vitals.is_none_or(|it| it.free_bytes() >= it.headroom_bytes())
        };
        let quorum = |info: &GroupSurvey<'_>| {
            let voters = info
                .replicas
                .iter()
                .filter(|held| held.votes() && is_healthy(info, held));
            let needed = info.leader.map_or(1, |leader| match leader.report.joint {
                // The old voters need a quorum too, and the report does not name them.
                true => leader.voter_count(),
                false => leader.voter_count() / 2 + 1,
            });
            // Writes must not come to depend on a full disk, but a cluster that is full already can still be maintained.
            let is_writable =
                info.id != GroupId::MASTER && voters.clone().filter(has_space).count() >= needed;
            let voters = voters.filter(|held| !is_writable || has_space(held));
            Quorum {
                voters: voters.map(|held| held.node).compact_collect(),
                needed,
            }
        };
        // A learner can be promoted at any moment.
        let after_promotion = |info: &GroupSurvey<'_>| {
            let staying = || info.replicas.iter().filter(|held| held.stays);
            let is_changing = info.staying() == info.target_voters
                && staying().any(|held| !held.votes() && is_healthy(info, held));
            is_changing.then(|| Quorum {
                voters: staying()
                    .filter(|held| !held.votes() || is_healthy(info, held))
                    .map(|held| held.node)
                    .compact_collect(),
                needed: info.target_voters / 2 + 1,
            })
        };
        let groups = survey
            .groups
            .iter()
            .filter(|info| !info.is_sole && !info.is_written_off());
        groups
            .clone()
            .map(quorum)
            .chain(groups.filter_map(after_promotion))
            .compact_collect()
    }
}
