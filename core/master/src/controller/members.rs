//! The next step of one group towards the members that it should have.
//!
//! Owns who votes, what is brought in and what goes, and that no step costs a group its majority. Deliberately chooses no
//! node: it only says that a group lacks a replica.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use polyfs_schema::ids::{Epoch, ReplicaId};
use polyfs_schema::planted;

use super::decide::Plan;
use super::survey::{Held, Leader, Seen};
use super::{Ailment, Directive, LOST_AFTER, Liveness};
use crate::entry::{Entry, Role};

impl Plan<'_, '_> {
    /// One group's next step; whether it is growing on living nodes.
    pub(super) fn step(&mut self, index: usize, seen: &Seen<'_>) -> bool {
        let Some(leader) = seen.leader.filter(|_| !seen.is_settled()) else {
            return false;
        };
        // A node does one thing for a group at a time.
        if self.handed.contains_key(&seen.id) {
            return false;
        }
        let voters = leader.report.voters();
        self.replace_the_lost(seen, leader);
        if leader.report.joint {
            // Repeating the wish makes a leader finish what another left behind.
            if voters.len() % 2 == 1 {
                self.direct_voters(seen, leader, voters);
            }
            return true;
        }
        if self.call_off(seen) {
            return false;
        }
        let wanted = self.wanted_voters(seen, leader);
        if wanted != voters {
            self.change_voters(seen, leader, wanted);
            return true;
        }
        self.remove_extras(seen, leader);
        if seen.staying() < seen.copies {
            self.lacking.push(index);
        }
        self.bring_in(seen, leader)
    }

    /// Whether it has ailed for too long to get well.
    fn is_lost(&self, held: &Held<'_>) -> bool {
        self.survey.ails_for(held) >= LOST_AFTER && !planted!("lost_replica_kept")
    }

    /// A member that is lost on a living node is no longer placed there: another takes its place, under another id (P1).
    /// It stays a member until that one has caught up. One at a time: what is placed anew mends the group first. What
    /// is lost before it became one goes as well. A leader that is suspect hands over, and is replaced when it leads no more.
    fn replace_the_lost(&mut self, seen: &Seen<'_>, leader: Leader<'_>) {
        let lost: Vec<&Held<'_>> = seen.held.iter().filter(|held| self.is_lost(held)).collect();
        if let Some(stray) = lost.iter().find(|held| held.member.is_none()) {
            if !leader.report.joint {
                self.unplace(seen, stray.replica);
            }
            return;
        }
        if seen.has_unplaced_member() {
            return;
        }
        let to_go = lost.iter().filter(|held| is_to_go(seen, leader, held));
        // The leader last: whoever takes over from it should be sound.
        let to_go = to_go.map(|held| held.replica);
        let Some(replica) = to_go.min_by_key(|replica| *replica == leader.replica) else {
            return;
        };
        let rank = |heir: &&Held<'_>| (heir.ailment.is_some(), self.doubts(seen, heir));
        let heir = self.transfer_targets(seen).min_by_key(rank);
        // A successor is filled from the leader: one that meets its own damage then would be the second vote to go.
        let is_bad_source = seen
            .find(leader.replica)
            .is_some_and(|own| own.ailment.is_some())
            && heir.is_some_and(|heir| heir.ailment.is_none());
        if replica != leader.replica && !is_bad_source {
            self.unplace(seen, replica);
        } else if !leader.report.joint
            && let Some(heir) = heir
        {
            self.direct_transfer(seen, leader, heir);
        }
    }

    fn unplace(&mut self, seen: &Seen<'_>, replica: ReplicaId) {
        let (group, version) = (seen.id, seen.group.version);
        self.propose(Entry::Unplace {
            group,
            replica,
            version,
        });
    }

    /// Who should vote: caught-up, living replicas that stay, as many as there are seats; else [`partly_replaced`]. What is neither
    /// silent nor suspect comes first; then the leader before others, voters before learners, new zones before known ones.
    fn wanted_voters(&self, seen: &Seen<'_>, leader: Leader<'_>) -> BTreeSet<ReplicaId> {
        let (current, seats) = (leader.report.voters(), seen.seats);
        let is_suspect = |held: &Held<'_>| held.ailment == Some(Ailment::Suspect);
        // Who votes alone has nobody to take its place, unless a sound learner is there.
        let is_settled = |held: &Held<'_>| held.stays && !(seats == 1 && is_suspect(held));
        // Nothing to mend: a voter that is silent for a while keeps its seat.
        if current.len() == seats
            && current
                .iter()
                .all(|v| seen.find(*v).is_some_and(is_settled))
        {
            return current;
        }
        let is_sound = |held: &Held<'_>| held.is_alive() && held.is_near;
        let is_fit = |held: &&Held<'_>| {
            // The word to end it may be on its way already, or follow before this is carried out: with it the whole
            // group would end.
            let may_end = seats == 1 && may_be_to_go(seen, leader, held);
            // A silent voter may keep its seat, but nobody silent or behind gets one.
            held.stays
                && (held.votes() || is_sound(held))
                && (!may_end || planted!("only_vote_for_who_goes"))
        };
        let mut fit: Vec<&Held<'_>> = seen.held.iter().filter(is_fit).collect();
        let zone = |held: &Held<'_>| self.survey.nodes[held.site].zone;
        let mut chosen: Vec<&Held<'_>> = Vec::new();
        while chosen.len() < seats {
            let best = fit.iter().enumerate().min_by_key(|(_, held)| {
                let (follows, unsound) = (held.replica != leader.replica, !is_sound(held));
                let is_known = chosen.iter().any(|other| zone(other) == zone(held));
                let doubtful = is_suspect(held) || unsound;
                (
                    doubtful,
                    follows,
                    unsound,
                    !held.votes(),
                    is_known,
                    held.replica,
                )
            });
            let Some((best, _)) = best else {
                return partly_replaced(seen, current);
            };
            chosen.push(fit.swap_remove(best));
        }
        match chosen.iter().filter(|held| is_sound(held)).count() > seats / 2 {
            true => chosen.iter().map(|held| held.replica).collect(),
            false => current,
        }
    }

    /// A leader that is to go hands over first (20 ms instead of 240), when somebody who stays can take over.
    fn change_voters(&mut self, seen: &Seen<'_>, leader: Leader<'_>, voters: BTreeSet<ReplicaId>) {
        if !planted!("voters_even") {
            assert!(voters.len() % 2 == 1, "the number of voters is odd");
        }
        let heirs = self
            .transfer_targets(seen)
            .filter(|heir| voters.contains(&heir.replica));
        let heir = heirs.min_by_key(|heir| self.doubts(seen, heir));
        match heir.filter(|_| !voters.contains(&leader.replica)) {
            Some(heir) => self.direct_transfer(seen, leader, heir),
            None => self.direct_voters(seen, leader, voters),
        }
    }

    fn direct_voters(&mut self, seen: &Seen<'_>, leader: Leader<'_>, voters: BTreeSet<ReplicaId>) {
        let (group, from) = (seen.id, leader.report.voters());
        self.direct(
            leader.node,
            Directive::ChangeVoters {
                group,
                from,
                voters,
            },
        );
    }

    /// Learners that are not needed go: those that don't stay, and those beyond the wanted copies.
    fn remove_extras(&mut self, seen: &Seen<'_>, leader: Leader<'_>) {
        let (group, voters) = (seen.id, leader.voter_count());
        let is_seated = |held: &&Held<'_>| held.votes() && held.stays && held.is_alive();
        let all_seated =
            voters >= seen.seats && seen.held.iter().filter(is_seated).count() == voters;
        let mut spare = seen.copies.saturating_sub(voters);
        for held in seen.held.iter().filter(|held| !held.votes()) {
            let replica = held.replica;
            if held.stays && (!all_seated || spare > 0) {
                spare = spare.saturating_sub(1);
            } else if held.member.is_some() {
                self.direct(leader.node, Directive::RemoveLearner { group, replica });
            } else {
                self.unplace(seen, replica);
            }
        }
        if let Some(moving) = seen.moving.filter(|_| planted!("moved_before_caught_up")) {
            self.unplace(seen, moving.from);
        }
        // A learner nobody placed: left behind by an unplacing that came too early.
        for member in &leader.report.members {
            let replica = member.replica;
            if member.role == Role::Learner && !seen.group.replicas.contains_key(&replica) {
                self.direct(leader.node, Directive::RemoveLearner { group, replica });
            }
        }
    }

    /// Brings placed replicas into the group; whether any is on its way.
    fn bring_in(&mut self, seen: &Seen<'_>, leader: Leader<'_>) -> bool {
        let mut grows = false;
        for held in &seen.held {
            if !held.stays || !held.is_alive() || held.votes() {
                continue;
            }
            // Where a suspect replica is it ends for the new one: not while it is needed.
            if held
                .suspect_before
                .is_some_and(|old| !can_spare(seen, leader, old))
            {
                continue;
            }
            let (group, replica, node) = (seen.id, held.replica, held.node);
            // A member that never was there is a split's, and may yet be born.
            let may_be_born = held.member.is_some() && seen.group.epoch > Epoch(1);
            if held.report.is_none() && !may_be_born {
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
            grows |= !held.is_near;
        }
        grows
    }
}

impl<'a> Seen<'a> {
    /// Who can take over from the leader at once: voters that are alive, and as far as it.
    pub(super) fn heirs(&self) -> impl Iterator<Item = &Held<'a>> {
        let leader = self.leader.map(|leader| leader.replica);
        let followers = self
            .held
            .iter()
            .filter(move |held| Some(held.replica) != leader);
        followers.filter(|held| held.votes() && held.is_near && held.is_alive())
    }

    /// Whether a replica, placed or not, has a vote that no change under way takes from it.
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
fn partly_replaced(seen: &Seen<'_>, current: BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
    let is_sound = |held: &Held<'_>| held.serves() && held.is_near;
    let is_leaving = |voter: &ReplicaId| seen.find(*voter).is_none_or(|held| !held.stays);
    let mut leaving: Vec<ReplicaId> = current.iter().copied().filter(is_leaving).collect();
    // Lost voters first, since their replacements may be on the same nodes; those that still serve last.
    leaving.sort_by_key(|voter| seen.find(*voter).map(is_sound));
    let is_ready =
        |held: &&Held<'_>| held.stays && !held.votes() && held.ailment.is_none() && is_sound(held);
    let mut voters = current.clone();
    for (old, new) in leaving.iter().zip(seen.held.iter().filter(is_ready)) {
        voters.remove(old);
        voters.insert(new.replica);
    }
    let sound = voters
        .iter()
        .filter(|voter| seen.find(**voter).is_some_and(is_sound));
    match voters.len() > 1 && voters.len() % 2 == 1 && sound.count() * 2 > voters.len() {
        true => voters,
        false => current,
    }
}

/// Whether it is replaced if it stays as it is.
fn is_to_go(seen: &Seen<'_>, leader: Leader<'_>, held: &Held<'_>) -> bool {
    match held.ailment {
        None => false,
        Some(Ailment::Missing) => true,
        Some(Ailment::Suspect) => can_spare(seen, leader, held.replica),
    }
}

/// Whether it is, or would be if no voter were silent or behind: that changes from one report to the next.
fn may_be_to_go(seen: &Seen<'_>, leader: Leader<'_>, held: &Held<'_>) -> bool {
    let may_serve = |other: &&Held<'_>| {
        other.replica != held.replica
            && other.votes()
            && other.liveness != Liveness::Dead
            && other.ailment != Some(Ailment::Missing)
    };
    let others = seen.held.iter().filter(may_serve).count();
    is_to_go(seen, leader, held) || held.ailment.is_some() && others * 2 > leader.voter_count()
}

/// P10: whether a healthy majority of the voters is there without this replica: alive, and as far as the leader.
fn can_spare(seen: &Seen<'_>, leader: Leader<'_>, replica: ReplicaId) -> bool {
    let others = seen.held.iter().filter(|held| held.replica != replica);
    let sound = others.filter(|held| held.votes() && held.is_near && held.serves());
    sound.count() * 2 > leader.voter_count() || planted!("suspect_goes_when_needed")
}
