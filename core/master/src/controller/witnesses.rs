//! Decides which data regions have a witness, and replaces the replicas of a node whose role has changed (P25).
//!
//! A witness is an ordinary node for the metadata. For a data region it is in the tier only while the storage nodes are on two
//! machines. With a third, its replica is outside the tier, and moves like one that lacks a tag.

use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::heartbeat::has_enough_copies;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::pool::Replicas;

use super::decide::Plan;
use super::shortages::SILENCE_MAX;
use super::survey::{GroupSurvey, Leader, ReplicaSurvey, Survey};
use super::{Directive, ReplicaFault, abridged};
use crate::goals::{Goal, Members};
use crate::state::Group;
use crate::state::encryption::holds_metadata;
use crate::witnesses::sole_copy_reasons;

impl Survey<'_> {
    /// Decides whether a group may use a witness. A failure never gives it one, since fewer disks would then acknowledge a
    /// write. It keeps the one that it has until three storage machines are usable.
    pub(super) fn with_members(
        &self,
        goal: Goal,
        group: &Group,
        leader: Option<Leader<'_>>,
    ) -> Goal {
        if self.tiers.len() == self.goals.tags.len() || holds_metadata(group) {
            return goal;
        }
        let mut readers = goal.pool.iter().flat_map(|it| self.state.data_readers(*it));
        let storage = Goal {
            members: Members::Storage,
            rejects_witness: readers.any(|id| {
                let policy = self.state.catalog.policy(id);
                policy.is_some_and(|it| matches!(it.replicas, Replicas::Count(3..)))
            }),
            ..goal
        };
        let (all, own) = (self.tier(Goal { tier: 0, ..storage }), self.tier(storage));
        let members = leader.iter().flat_map(|it| &it.report.members);
        let mut replicas = members.map(|it| &it.replica).chain(group.replicas.keys());
        let is_needed = all.enrolled_machines == 2
            || own.topology.machines < 3 && replicas.any(|it| it.is_witness());
        let may_have = goal.voters == 3 && !storage.rejects_witness && own.enrolled_machines >= 2;
        let members = match is_needed && may_have {
            true => Members::Witnessed,
            false => Members::Storage,
        };
        Goal { members, ..storage }
    }

    /// Completes the survey of a data region's replicas.
    pub(super) fn mark_witnesses(&self, goal: Goal, group: &Group, held: &mut [ReplicaSurvey<'_>]) {
        if holds_metadata(group) {
            return;
        }
        let matched = |it: &ReplicaSurvey<'_>| it.member.map(|member| member.matched);
        let witness = held.iter().find(|it| it.replica.is_witness() && it.votes());
        let witnessed = witness.and_then(matched);
        for it in held {
            let is_witness = it.replica.is_witness();
            it.is_misfit = is_witness != self.nodes[it.site].is_witness;
            it.is_outrun = it.votes() && matched(it) < witnessed;
            // Such a learner could never get its vote.
            let is_useless = is_witness && (it.is_misfit || goal.members != Members::Witnessed);
            it.stays &= !is_useless || it.may_vote();
        }
    }

    /// How many storage nodes with the tag of a tier are usable.
    pub(super) fn usable_storage(&self, tier: usize) -> usize {
        let nodes = self.tiers[tier].sites.iter().map(|site| &self.nodes[*site]);
        nodes.filter(|it| it.is_usable && !it.is_witness).count()
    }

    /// The reasons that concern witnesses. Each degrades the cluster.
    pub(super) fn witness_reasons(&self) -> Vec<HealthReason> {
        let sole_copies = self.groups.iter().filter_map(|info| {
            let voters = || info.replicas.iter().filter(|it| it.votes());
            let witness = voters().find(|it| it.replica.is_witness())?;
            let is_current =
                |it: &&ReplicaSurvey<'_>| it.serves() && !it.is_outrun && !it.is_blocked;
            let copies = voters()
                .filter(|it| !it.replica.is_witness())
                .filter(is_current);
            (copies.count() < 2).then_some((info.leader?.node, witness.node))
        });
        let mut reasons = sole_copy_reasons(self.state, sole_copies);
        let held = self.groups.iter().flat_map(|info| &info.replicas);
        let misfits = held.filter(|it| it.is_misfit && it.stays).map(|it| it.node);
        let nodes = Vec::from_iter(SortedSet::from_iter(misfits));
        if !nodes.is_empty() {
            let nodes = abridged(nodes);
            reasons.push(HealthReason::RolesChanging { nodes });
        }
        reasons
    }
}

impl GroupSurvey<'_> {
    /// The site of a full replica on a witness, if the group already has a witness replica. It must move to a storage node.
    pub(super) fn stranded_copy(&self) -> Option<usize> {
        let held = || self.replicas.iter();
        held().find(|it| it.replica.is_witness() && !it.is_misfit)?;
        held().find(|it| it.is_misfit).map(|it| it.site)
    }

    /// Whether the voters may change to these now. Beside a witness, both others must be current: a departing voter may
    /// have the only second copy.
    pub(super) fn may_get_voters(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        let is_current = |id: &ReplicaId| {
            id.is_witness()
                || self
                    .find(*id)
                    .is_some_and(|it| it.serves() && it.is_caught_up)
        };
        has_enough_copies(voters)
            && (!voters.iter().any(|it| it.is_witness()) || voters.iter().all(is_current))
    }
}

impl Plan<'_, '_> {
    /// Destroys replicas of the wrong kind, a few at a time. A node has one replica of a group, so the successor comes by the
    /// ordinary repair, and the other two voters serve meanwhile.
    pub(super) fn replace_misfits(&mut self) {
        let survey = self.survey;
        let is_in_repair = |info: &&GroupSurvey<'_>| {
            let mut held = info.replicas.iter();
            info.leader.is_some()
                && (info.has_unplaced_member()
                    || held.any(|it| it.fault == Some(ReplicaFault::Missing)))
        };
        let mut misfits = survey
            .groups
            .iter()
            .filter_map(|info| {
                let mut misfits = info.replicas.iter().filter(|it| it.is_misfit);
                Some((info, misfits.find(|it| self.may_replace(info, it))?))
            })
            .peekable();
        if misfits.peek().is_none() || !survey.has_all_heartbeats() {
            return;
        }
        let busy = survey.groups.iter().filter(is_in_repair).count();
        let allowed = survey.settings.moves_per_node.saturating_sub(busy);
        // The space that the successors of this pass need. Those of earlier passes are in the layout once they are placed.
        let mut needed = vec![0_u64; survey.nodes.len()];
        let fitting = misfits.filter(|(info, held)| {
            let bytes = needed[held.site].saturating_add(info.bytes());
            let fits = !held.replica.is_witness() || self.layout.has_space(held.site, bytes.max(1));
            needed[held.site] = if fits { bytes } else { needed[held.site] };
            fits
        });
        for (info, held) in Vec::from_iter(fitting.take(allowed)) {
            let (group, replica) = (info.id, held.replica);
            self.direct(held.node, Directive::DestroyReplica { group, replica });
        }
    }

    /// Whether the other two voters are healthy storage replicas, and the node can get the successor. If two nodes have
    /// swapped their roles, the witness replica goes first.
    fn may_replace(&self, info: &GroupSurvey<'_>, misfit: &ReplicaSurvey<'_>) -> bool {
        let survey = self.survey;
        let others = info
            .replicas
            .iter()
            .filter(|it| it.votes() && it.site != misfit.site);
        let [one, other] = Vec::from_iter(others)[..] else {
            return false;
        };
        let is_healthy = |it: &ReplicaSurvey<'_>| {
            it.is_caught_up
                && (!it.is_misfit || misfit.replica.is_witness())
                && !(it.replica.is_witness() || it.is_blocked || it.fault.is_some())
                && !survey.is_lagging(it)
                && it.is_alive()
                && survey.controller.silence(survey.now, it.node) <= SILENCE_MAX
        };
        let machine = |it: &ReplicaSurvey<'_>| survey.nodes[it.site].domain.machine;
        info.leader.is_some_and(|leader| leader.site != misfit.site)
            && info.is_settled()
            && info.is_size_known()
            && !self.transferred.contains_key(&info.id)
            && misfit.is_alive()
            && !misfit.lacks_tag
            && is_healthy(one)
            && is_healthy(other)
            && (misfit.replica.is_witness() || machine(one) != machine(other))
    }
}
