//! Plans the non-voting copies for `--replicas all`.
//!
//! A group with copies never moves a replica. It moves a vote instead, which sends no data.

use alloc::collections::BTreeSet;
use alloc::vec;

use polyfs_schema::ids::ReplicaId;
use polyfs_schema::status::Vitals;

use super::decide::Plan;
use super::survey::{GroupSurvey, ReplicaSurvey};
use crate::entry::Why;

impl Plan<'_, '_> {
    /// Places one missing copy of each group. Copies have their own limit per node, so that slow ones delay no repair.
    pub(super) fn place_copies(&mut self) {
        let survey = self.survey;
        let groups = survey.groups.iter().enumerate();
        let groups = groups.filter(|(_, info)| info.goal.is_everywhere && info.leader.is_some());
        // The number and the bytes of the copies that each node is being sent.
        let mut incoming = vec![(0, 0_u64); survey.nodes.len()];
        let with = |(count, sum): (usize, u64), bytes: u64| (count + 1, sum.saturating_add(bytes));
        for (_, info) in groups.clone() {
            for held in &info.replicas {
                if held.is_copy && held.member.is_none_or(|it| it.matched == 0) {
                    incoming[held.site] = with(incoming[held.site], info.bytes());
                }
            }
        }
        for (index, info) in groups
            .filter(|(_, info)| info.staying() >= info.target_replicas && info.is_size_known())
        {
            let can_take = |site: &usize| {
                let (count, bytes) = with(incoming[*site], info.bytes());
                // With less, the copy would soon be dropped again. A copy-only node has no application to yield to.
                let node = &survey.nodes[*site];
                let yields = info.goal.pool.is_some() && !node.is_copy_only;
                let kept = node
                    .vitals
                    .filter(|_| yields)
                    .map_or(0, Vitals::margin_bytes);
                count <= survey.settings.moves_per_node
                    && node.is_alive()
                    && self.layout.spare_bytes(*site) >= bytes.saturating_add(kept)
                    && info.replicas.iter().all(|held| held.site != *site)
            };
            if let Some(site) = survey.wanted_copy_sites(info.goal).find(can_take) {
                incoming[site] = with(incoming[site], info.bytes());
                self.propose_replica(index, None, site, Why::Growth);
            }
        }
    }

    /// The voters after a copy on a better node has replaced one. Each exchange lowers the sum of their drawbacks, so the
    /// votes come to rest.
    pub(super) fn improved_voters(
        &self,
        info: &GroupSurvey<'_>,
        mut current: BTreeSet<ReplicaId>,
    ) -> BTreeSet<ReplicaId> {
        let nodes = &self.survey.nodes;
        let voters = || info.replicas.iter().filter(|held| held.votes());
        let is_healthy = |held: &ReplicaSurvey<'_>| {
            held.is_alive() && held.is_caught_up && held.fault.is_none() && !held.is_blocked
        };
        // A sole voter cannot be demoted, so its node would need a new copy.
        let may_leave = |held: &&ReplicaSurvey<'_>| info.target_voters > 1 || held.lacks_tag;
        for old in voters()
            .filter(|_| info.goal.is_everywhere && self.survey.has_all_heartbeats())
            .filter(may_leave)
            // A new master knows neither the free space nor the machine of an unreachable node.
            .filter(|held| held.is_alive())
        {
            let others = || voters().filter(|held| held.replica != old.replica);
            let drawbacks = |held: &ReplicaSurvey<'_>| {
                let node = &nodes[held.site];
                let domains = others().map(|other| nodes[other.site].domain);
                (
                    held.lacks_tag,
                    node.domain.crowding(domains),
                    self.layout.is_full(held.site),
                    // Only a replica without a vote can be dropped.
                    info.goal.pool.is_some() && node.is_in_margin(),
                    self.survey.is_too_small(info.goal, held.site),
                    node.is_often_away,
                    info.goal.prefers_ssd && !node.is_ssd,
                    !self.survey.is_home(info, held.site),
                )
            };
            let candidates = info.replicas.iter().filter(|held| {
                held.is_copy
                    && held.stays
                    && is_healthy(held)
                    && !self.layout.is_full(held.site)
                    && !nodes[held.site].is_stalled()
                    && !self.survey.controller.lag.is_behind(self.survey, held)
            });
            if let Some(new) = candidates.min_by_key(|held| drawbacks(held))
                && drawbacks(new) < drawbacks(old)
                && others().all(is_healthy)
            {
                current.remove(&old.replica);
                current.insert(new.replica);
                break;
            }
        }
        current
    }
}
