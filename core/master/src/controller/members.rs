//! Plans one group's next step towards its target membership.
//!
//! It chooses the voters, and the learners to add and remove. No step may cost the group its quorum. It only notes that a
//! group lacks a replica: `moves` chooses the node.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use polyfs_collections::{CompactCollect as _, CompactSort as _};
use polyfs_schema::ids::{Epoch, ReplicaId};
use polyfs_schema::placement::ENCRYPTED;
use polyfs_schema::planted;

use super::decide::Plan;
use super::survey::{GroupSurvey, Leader, ReplicaSurvey};
use super::{Directive, LOST_AFTER, Liveness, ReplicaFault};
use crate::domains::Topology;
use crate::entry::{Entry, Role};

impl Plan<'_, '_> {
    /// Plans a group's next step. Returns whether the group is growing on live nodes.
    pub(super) fn step(&mut self, index: usize, info: &GroupSurvey<'_>) -> bool {
        let Some(leader) = info
            .leader
            .filter(|_| info.goal.is_everywhere || !info.is_settled())
        else {
            return false;
        };
        // A node does one thing for a group at a time.
        if self.transferred.contains_key(&info.id) {
            return false;
        }
        let voters = leader.report.voters();
        self.replace_lost_replicas(info, leader);
        if leader.report.joint {
            // Repeating the directive makes a new leader finish its predecessor's joint change.
            if voters.len() % 2 == 1 {
                self.direct_voters(info, leader, voters);
            }
            return true;
        }
        if self.cancel_move(info) {
            return false;
        }
        let wanted = self.wanted_voters(info, leader);
        if wanted != voters && info.may_get_voters(&wanted) {
            self.change_voters(info, leader, wanted);
            return true;
        }
        self.remove_extras(info, leader);
        if info.staying() < info.target_replicas {
            self.lacking.push(index);
        }
        self.add_learners(info, leader)
    }

    /// Whether a replica has been faulty for too long to recover, or was discarded.
    fn is_lost(&self, info: &GroupSurvey<'_>, held: &ReplicaSurvey<'_>) -> bool {
        let shortages = &self.survey.controller.shortages;
        let is_discarded = held.fault == Some(ReplicaFault::Missing)
            && (held.is_misfit || shortages.was_discarded(info.id, held));
        (self.survey.fault_age(held) >= LOST_AFTER || is_discarded)
            && !planted!("lost_replica_kept")
    }

    /// Unplaces one lost replica on a live node, so that another is placed under a new ID (P1). It stays a member until its
    /// replacement has caught up, and no second one is unplaced before that. A lost replica that never became a member is
    /// unplaced too. A suspect leader first transfers its leadership.
    fn replace_lost_replicas(&mut self, info: &GroupSurvey<'_>, leader: Leader<'_>) {
        let lost: Vec<&ReplicaSurvey<'_>> = info
            .replicas
            .iter()
            .filter(|held| self.is_lost(info, held))
            .compact_collect();
        if let Some(stray) = lost.iter().find(|held| held.member.is_none()) {
            if !leader.report.joint {
                self.unplace(info, stray.replica);
            }
            return;
        }
        if info.has_unplaced_member() {
            return;
        }
        // A voter on a copy-only node can have no successor there. It keeps its place until another node takes the vote.
        let replaceable = lost
            .iter()
            .filter(|held| {
                !(held.votes() && self.survey.nodes[held.site].is_copy_only)
                    || planted!("failed_copy_only_voter_dropped")
            })
            .filter(|held| should_replace(info, leader, held));
        // The leader goes last, so that its successor is healthy.
        let replaceable = replaceable.map(|held| held.replica);
        let Some(replica) = replaceable.min_by_key(|replica| *replica == leader.replica) else {
            return;
        };
        let rank =
            |target: &&ReplicaSurvey<'_>| (target.fault.is_some(), self.drawbacks(info, target));
        let target = self.transfer_targets(info).min_by_key(rank);
        // The leader sends the replacement's snapshot. If it met its own damage then, the group would lose a second voter.
        let is_bad_source = info
            .find(leader.replica)
            .is_some_and(|own| own.fault.is_some())
            && target.is_some_and(|target| target.fault.is_none());
        if replica != leader.replica && !is_bad_source {
            self.unplace(info, replica);
        } else if !leader.report.joint
            && let Some(target) = target
        {
            self.direct_transfer(info, leader, target);
        }
    }

    fn unplace(&mut self, info: &GroupSurvey<'_>, replica: ReplicaId) {
        let (group, version) = (info.id, info.group.version);
        self.propose(Entry::Unplace {
            group,
            replica,
            version,
        });
    }

    /// The target voters: live, caught-up replicas that stay, or [`partly_replaced`] if there are too few. It prefers replicas
    /// that are reachable and not suspect, then the leader, then current voters, then new machines and zones. The sole votes of
    /// two nodes go to one of them.
    fn wanted_voters(&self, info: &GroupSurvey<'_>, leader: Leader<'_>) -> BTreeSet<ReplicaId> {
        let (current, target_voters) = (leader.report.voters(), info.target_voters);
        let is_suspect = |held: &ReplicaSurvey<'_>| held.fault == Some(ReplicaFault::Suspect);
        // A suspect sole voter is replaced as soon as a healthy learner exists.
        let is_settled =
            |held: &ReplicaSurvey<'_>| held.stays && !(target_voters == 1 && is_suspect(held));
        // No change is needed: a briefly unreachable voter keeps its vote.
        if current.len() == target_voters
            && current
                .iter()
                .all(|v| info.find(*v).is_some_and(is_settled))
        {
            return self.improved_voters(info, current);
        }
        let is_healthy = |held: &ReplicaSurvey<'_>| held.is_alive() && held.is_caught_up;
        let is_fit = |held: &&ReplicaSurvey<'_>| {
            // A directive to destroy it may take effect before this change, or soon after. If it were the only voter, the
            // group would be lost.
            let may_end = target_voters == 1 && may_be_replaced(info, leader, held);
            // An unreachable voter may keep its vote, but no unreachable or lagging replica gets one.
            held.stays
                && (held.votes() || is_healthy(held))
                && !may_end
                && (target_voters == 3 || !held.replica.is_witness())
        };
        let mut fit: Vec<&ReplicaSurvey<'_>> = info.replicas.iter().filter(is_fit).collect();
        let domain = |held: &ReplicaSurvey<'_>| self.survey.nodes[held.site].domain;
        let mut chosen: Vec<&ReplicaSurvey<'_>> = Vec::new();
        let zone = self.survey.indispensable_zone(info);
        let sole_site = (self.survey.sole_voter_site()).filter(|_| {
            target_voters == 1 && info.goal.voters > 1 && !planted!("sole_voters_scattered")
        });
        while chosen.len() < target_voters {
            let best = fit.iter().enumerate().min_by_key(|(_, held)| {
                let (follows, unhealthy) = (held.replica != leader.replica, !is_healthy(held));
                let crowding = domain(held).crowding(chosen.iter().map(|other| domain(other)));
                let doubtful = is_suspect(held) || unhealthy;
                (
                    doubtful,
                    held.lacks_tag,
                    sole_site != Some(held.site),
                    follows,
                    unhealthy,
                    !held.votes(),
                    crowding,
                    zone != Some(domain(held).zone),
                    held.replica,
                )
            });
            let Some((best, _)) = best else {
                return partly_replaced(info, current);
            };
            chosen.push(fit.swap_remove(best));
        }
        // Placement separates new replicas, but copies arrive in any order.
        let arrived = chosen.iter().chain(&fit).filter(|held| is_healthy(held));
        let awaits_copies = arrived.count() < self.survey.tier(info.goal).usable;
        if info.goal.is_everywhere && awaits_copies && (3..target_voters).contains(&current.len()) {
            let tier = &self.survey.tier(info.goal).topology;
            let own = Topology::new(chosen.iter().map(|held| domain(held)));
            if tier.separates(target_voters)
                && (!own.separates(target_voters) || own.is_narrower_than(tier))
            {
                return partly_replaced(info, current);
            }
        }
        match chosen.iter().filter(|held| is_healthy(held)).count() > target_voters / 2 {
            true => chosen.iter().map(|held| held.replica).compact_collect(),
            false => current,
        }
    }

    /// Changes the voters. A leader that leaves first transfers its leadership if it can, which takes 20 ms instead of 240.
    fn change_voters(
        &mut self,
        info: &GroupSurvey<'_>,
        leader: Leader<'_>,
        voters: BTreeSet<ReplicaId>,
    ) {
        if !planted!("voters_even") {
            assert!(voters.len() % 2 == 1, "the number of voters is odd");
        }
        let targets = self
            .transfer_targets(info)
            .filter(|target| voters.contains(&target.replica));
        let target = targets.min_by_key(|target| self.drawbacks(info, target));
        match target.filter(|_| !voters.contains(&leader.replica)) {
            Some(target) => self.direct_transfer(info, leader, target),
            None => self.direct_voters(info, leader, voters),
        }
    }

    fn direct_voters(
        &mut self,
        info: &GroupSurvey<'_>,
        leader: Leader<'_>,
        voters: BTreeSet<ReplicaId>,
    ) {
        let (group, from) = (info.id, leader.report.voters());
        let directive = match info.goal.is_everywhere {
            true => Directive::ReassignVotes {
                group,
                from,
                voters,
            },
            false => Directive::ChangeVoters {
                group,
                from,
                voters,
            },
        };
        self.direct(leader.node, directive);
    }

    /// Removes the learners that are leaving or exceed the target number of replicas.
    fn remove_extras(&mut self, info: &GroupSurvey<'_>, leader: Leader<'_>) {
        let (group, voters) = (info.id, leader.voter_count());
        let is_staying_voter =
            |held: &&ReplicaSurvey<'_>| held.votes() && held.stays && held.is_alive();
        let has_all_voters = voters >= info.target_voters
            && info.replicas.iter().filter(is_staying_voter).count() == voters;
        let mut spare = info.target_replicas.saturating_sub(voters);
        for held in info.replicas.iter().filter(|held| !held.votes()) {
            let replica = held.replica;
            let is_kept = match self
                .survey
                .copy_sites(info.goal)
                .any(|site| site == held.site)
            {
                // A copy that cannot join its group would block splits.
                true => {
                    info.moving.is_none_or(|it| it.from != replica)
                        && (held.member.is_some()
                            || held.is_alive()
                            || !self.survey.has_all_heartbeats())
                }
                false => {
                    held.stays && (!has_all_voters || spare > 0) && !self.is_barred(info, held)
                }
            };
            if is_kept {
                spare = spare.saturating_sub(usize::from(!self.survey.is_optional(held)));
            } else if held.member.is_some() {
                self.direct(leader.node, Directive::RemoveLearner { group, replica });
            } else {
                self.unplace(info, replica);
            }
        }
        if let Some(moving) = info.moving.filter(|_| planted!("moved_before_caught_up")) {
            self.unplace(info, moving.from);
        }
        // Learners that were unplaced before they were added.
        for member in &leader.report.members {
            let replica = member.replica;
            if member.role == Role::Learner && !info.group.replicas.contains_key(&replica) {
                self.direct(leader.node, Directive::RemoveLearner { group, replica });
            }
        }
    }

    /// Whether a replica must not join its group, or join it again, because its node is not encrypted.
    fn is_barred(&self, info: &GroupSurvey<'_>, held: &ReplicaSurvey<'_>) -> bool {
        let tag = self.survey.goals.tags[info.goal.tier].as_deref();
        held.lacks_tag && held.member.is_none() && tag == Some(ENCRYPTED)
    }

    /// Creates placed replicas and adds them as learners. Returns whether any is still catching up.
    fn add_learners(&mut self, info: &GroupSurvey<'_>, leader: Leader<'_>) -> bool {
        let mut grows = false;
        for held in &info.replicas {
            let node = &self.survey.nodes[held.site];
            let is_wanted = held.stays || held.is_copy && node.is_copy_only && node.takes_copies;
            if !is_wanted || !held.is_alive() || held.votes() || self.is_barred(info, held) {
                continue;
            }
            // Creating it destroys the suspect replica on its node, so that must not be needed for the quorum.
            if held
                .suspect_before
                .is_some_and(|old| !can_spare(info, leader, old))
            {
                continue;
            }
            let (group, replica, node) = (info.id, held.replica, held.node);
            // A member that its node does not report may be a split's child that the node has yet to create.
            let may_be_split_child = held.member.is_some() && info.group.epoch > Epoch(1);
            if held.report.is_none() && !may_be_split_child {
                self.direct(node, Directive::CreateReplica { group, replica });
            } else if held.member.is_none() {
                self.direct(
                    leader.node,
                    Directive::AddLearner {
                        group,
                        replica,
                        node,
                    },
                );
            }
            grows |= !held.is_caught_up && !held.is_copy;
        }
        grows
    }
}

impl<'a> GroupSurvey<'a> {
    /// The followers that can take over at once: live voters that have caught up, except witness replicas.
    pub(super) fn caught_up_followers(&self) -> impl Iterator<Item = &ReplicaSurvey<'a>> {
        let leader = self.leader.map(|leader| leader.replica);
        let followers = self
            .replicas
            .iter()
            .filter(move |held| Some(held.replica) != leader && !held.replica.is_witness());
        followers.filter(|held| held.votes() && held.is_caught_up && held.is_alive())
    }

    /// Whether a replica, placed or not, is a voter that no change in progress removes.
    pub(super) fn is_voter(&self, replica: ReplicaId) -> bool {
        self.leader
            .is_some_and(|leader| leader.report.voters().contains(&replica))
    }

    /// Whether a member was lost and has not been replaced yet.
    pub(super) fn has_unplaced_member(&self) -> bool {
        let mut members = self.leader.iter().flat_map(|leader| &leader.report.members);
        members.any(|member| !self.group.replicas.contains_key(&member.replica))
    }
}

/// The voters after each caught-up learner has replaced one that is leaving. The others keep their votes, so a voter that
/// has no replacement does not hold up the repair of another.
fn partly_replaced(info: &GroupSurvey<'_>, current: BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
    let is_healthy = |held: &ReplicaSurvey<'_>| held.serves() && held.is_caught_up;
    let is_leaving = |voter: &ReplicaId| info.find(*voter).is_none_or(|held| !held.stays);
    let mut leaving: Vec<ReplicaId> = current.iter().copied().filter(is_leaving).collect();
    // Lost voters first, since their replacements may be on the same nodes; those that still serve last.
    leaving.compact_sort_by_key(|voter| info.find(*voter).map(is_healthy));
    let is_ready = |held: &&ReplicaSurvey<'_>| {
        held.stays && !held.votes() && held.fault.is_none() && is_healthy(held)
    };
    let mut voters = current.clone();
    for (old, new) in leaving.iter().zip(info.replicas.iter().filter(is_ready)) {
        voters.remove(old);
        voters.insert(new.replica);
    }
    let healthy = voters
        .iter()
        .filter(|voter| info.find(**voter).is_some_and(is_healthy));
    match voters.len() > 1 && voters.len() % 2 == 1 && healthy.count() * 2 > voters.len() {
        true => voters,
        false => current,
    }
}

/// Whether a replica must be replaced if its fault persists.
fn should_replace(info: &GroupSurvey<'_>, leader: Leader<'_>, held: &ReplicaSurvey<'_>) -> bool {
    match held.fault {
        None => false,
        Some(ReplicaFault::Missing) => true,
        Some(ReplicaFault::Suspect) => can_spare(info, leader, held.replica),
    }
}

/// Like [`should_replace`], but assuming that unreachable and lagging voters recover, as they may by the next heartbeat.
fn may_be_replaced(info: &GroupSurvey<'_>, leader: Leader<'_>, held: &ReplicaSurvey<'_>) -> bool {
    let may_serve = |other: &&ReplicaSurvey<'_>| {
        other.replica != held.replica
            && other.votes()
            && other.liveness != Liveness::Dead
            && other.fault != Some(ReplicaFault::Missing)
    };
    let others = info.replicas.iter().filter(may_serve).count();
    should_replace(info, leader, held) || held.fault.is_some() && others * 2 > leader.voter_count()
}

/// P10: whether the other live, caught-up voters form a quorum. A witness has no pages, so a storage replica beside one may be
/// all that can repair the other.
fn can_spare(info: &GroupSurvey<'_>, leader: Leader<'_>, replica: ReplicaId) -> bool {
    let others = info.replicas.iter().filter(|held| held.replica != replica);
    let healthy = others.filter(|held| held.votes() && held.is_caught_up && held.serves());
    let is_witnessed = healthy.clone().any(|held| held.replica.is_witness());
    let counted = healthy.filter(|held| !is_witnessed || held.fault.is_none());
    counted.count() * 2 > leader.voter_count()
}
