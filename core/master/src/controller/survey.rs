//! Joins the replicated state and the heartbeats for one pass of the controller.
//!
//! It records which nodes are usable, and which replicas exist, are members and stay. Each fact is looked up once, so a pass
//! is about linear in the number of replicas. It makes no decisions.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::condition::{Condition, Fitness};
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::limits::FIRST_REGIONS_PER_KIND;
use polyfs_schema::placement::{ALL_NODES_MAX, SSD};
use polyfs_schema::planted;
use polyfs_schema::status::Vitals;
use polyfs_schema::time::Instant;

use super::locality::Home;
use super::margins::CapacityRatios;
use super::{
    ALIVE_WITHIN, Controller, LeaderReport, Liveness, MemberReport, ReplicaFault, ReplicaReport,
    Weight, of_group,
};
use crate::domains::{Domain, Topology, indispensable};
use crate::entry::Role;
use crate::goals::{Goal, Goals, MachineCounts, Members, is_pooled};
use crate::settings::Settings;
use crate::state::{Group, MasterState, Move};

/// A group's target number of voters: the largest odd number that exceeds neither `goal` nor the usable nodes (P2).
pub(super) fn target_voter_count(goal: usize, usable: usize) -> usize {
    let most = goal.min(usable).max(1);
    if planted!("voters_even") {
        most
    } else {
        most - (most + 1) % 2
    }
}

/// A group's target number of replicas: its voters, plus a learner if there are exactly two nodes (P2).
pub(super) fn target_replica_count(goal: usize, usable: usize) -> usize {
    if usable == 2 {
        goal.min(2)
    } else {
        target_voter_count(goal, usable)
    }
}

/// Whether no region outside the pools has been split since bootstrap.
pub(super) fn has_only_initial_regions(state: &MasterState) -> bool {
    let mut shared = state.groups.values().filter(|group| !is_pooled(group));
    shared
        .nth(1 + 2 * FIRST_REGIONS_PER_KIND as usize)
        .is_none()
}

/// The nodes that may store some groups.
pub(super) struct TierSurvey {
    /// Their indexes in [`Survey::nodes`], in order.
    pub(super) sites: Vec<usize>,
    /// How many are neither dead nor draining.
    pub(super) usable: usize,
    /// How many of those are alive.
    present: usize,
    /// For [`Members::Storage`]: the machines of those that are not draining, dead or alive.
    pub(super) enrolled_machines: usize,
    /// That of the usable ones.
    pub(super) topology: Topology,
    pub(super) ratios: CapacityRatios,
}

impl TierSurvey {
    fn new(
        state: &MasterState,
        nodes: &[NodeSurvey<'_>],
        (tag, members): (Option<&str>, Members),
        ratios: CapacityRatios,
    ) -> Self {
        let is_member = |site: &usize| match (members, nodes[*site].is_witness) {
            (Members::Any, _) | (_, false) => state.has_tag(nodes[*site].id, tag),
            (_, true) => members == Members::Witnessed,
        };
        let sites = Vec::from_iter((0..nodes.len()).filter(is_member));
        let usable = sites
            .iter()
            .map(|site| &nodes[*site])
            .filter(|node| node.is_usable);
        let topology = Topology::new(usable.clone().map(|node| node.domain));
        let (usable, present) = (
            usable.clone().count(),
            usable.filter(|node| node.is_alive()).count(),
        );
        let enrolled = sites.iter().map(|site| &nodes[*site]);
        let enrolled = enrolled.filter(|node| members == Members::Storage && node.is_enrolled);
        Self {
            enrolled_machines: Topology::new(enrolled.map(|node| node.domain)).machines,
            sites,
            usable,
            present,
            topology,
            ratios,
        }
    }
}

/// A current or removed node.
pub(super) struct NodeSurvey<'a> {
    pub(super) id: NodeId,
    pub(super) liveness: Liveness,
    /// Neither dead, draining nor copy-only.
    pub(super) is_usable: bool,
    /// Neither removed, draining nor copy-only: only an operator changes this, never a failure.
    pub(super) is_enrolled: bool,
    /// Neither removed nor draining, so it gets the copies for `--replicas all`.
    pub(super) takes_copies: bool,
    pub(super) is_copy_only: bool,
    pub(super) is_witness: bool,
    pub(super) is_often_away: bool,
    pub(super) is_ssd: bool,
    pub(super) domain: Domain,
    pub(super) vitals: Option<&'a Vitals>,
    pub(super) condition: Option<Condition>,
    /// The replicas in its last heartbeat, if it has sent one.
    pub(super) reports: Option<&'a [ReplicaReport]>,
    /// Replicas placed on it.
    pub(super) placed: usize,
    /// The placed replicas that it reports.
    pub(super) found: usize,
    /// Regions that it leads.
    pub(super) leads: usize,
}

impl NodeSurvey<'_> {
    pub(super) fn is_alive(&self) -> bool {
        self.liveness == Liveness::Alive
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.vitals.is_some_and(|vitals| vitals.log_stalled)
    }

    /// Whether only the space for applications is left.
    pub(super) fn is_in_margin(&self) -> bool {
        self.vitals
            .is_some_and(|it| it.free_bytes() < it.margin_bytes())
    }

    /// How it compares with its peers. Without a detector, or without space, only its vitals show a stall.
    pub(super) fn fitness(&self) -> Fitness {
        let is_full = self.vitals.is_some_and(|vitals| vitals.free_bytes() == 0);
        match self.condition {
            Some(condition) if !(is_full && self.is_stalled()) => condition.fitness,
            _ if self.is_stalled() => Fitness::Stalled,
            _ => Fitness::Healthy,
        }
    }
}

/// A placed replica.
pub(super) struct ReplicaSurvey<'a> {
    pub(super) replica: ReplicaId,
    pub(super) node: NodeId,
    /// Its node's index in [`Survey::nodes`].
    pub(super) site: usize,
    pub(super) liveness: Liveness,
    /// Its role in the replicated state.
    pub(super) role: Role,
    /// Its node's report of it.
    pub(super) report: Option<&'a ReplicaReport>,
    /// Its leader's report of it.
    pub(super) member: Option<&'a MemberReport>,
    /// Whether it is a member and has caught up with the leader.
    pub(super) is_caught_up: bool,
    pub(super) fault: Option<ReplicaFault>,
    /// Its node reports that it waits for disk space.
    pub(super) is_blocked: bool,
    /// The suspect replica that it will replace on the same node.
    pub(super) suspect_before: Option<ReplicaId>,
    /// Its node is usable, and it is not being moved away.
    pub(super) stays: bool,
    /// Its node lacks the tag that its pool requires. It serves until it has been replaced.
    pub(super) lacks_tag: bool,
    /// It is a learner for `--replicas all`, and its group needs no further voter or its node is copy-only. Nothing waits for it.
    pub(super) is_copy: bool,
    /// It is a full replica of a data region on a witness, or a witness replica on another node.
    pub(super) is_misfit: bool,
    /// It is a full replica that lacks entries which its group's witness has, so it cannot be elected.
    pub(super) is_outrun: bool,
}

impl ReplicaSurvey<'_> {
    pub(super) fn is_alive(&self) -> bool {
        self.liveness == Liveness::Alive
    }

    pub(super) fn votes(&self) -> bool {
        self.member.is_some_and(|member| member.role == Role::Voter)
    }

    /// As [`Self::votes`], but by the replicated state if no leader reports it.
    pub(super) fn may_vote(&self) -> bool {
        self.member.map_or(self.role, |member| member.role) == Role::Voter
    }

    /// Whether it exists on a live node.
    pub(super) fn serves(&self) -> bool {
        self.is_alive() && self.fault != Some(ReplicaFault::Missing)
    }

    /// Whether it stays and still has to catch up.
    pub(super) fn is_catching_up(&self) -> bool {
        self.stays && self.is_alive() && !self.votes() && !self.is_caught_up && !self.is_copy
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.report.map_or(0, |report| report.received_bytes)
    }
}

/// A group's leader.
#[derive(Clone, Copy)]
pub(super) struct Leader<'a> {
    pub(super) node: NodeId,
    pub(super) site: usize,
    pub(super) replica: ReplicaId,
    pub(super) report: &'a LeaderReport,
}

impl Leader<'_> {
    pub(super) fn voter_count(&self) -> usize {
        let members = self.report.members.iter();
        members.filter(|member| member.role == Role::Voter).count()
    }
}

/// A group.
pub(super) struct GroupSurvey<'a> {
    pub(super) id: GroupId,
    pub(super) group: &'a Group,
    pub(super) replicas: Vec<ReplicaSurvey<'a>>,
    pub(super) leader: Option<Leader<'a>>,
    pub(super) moving: Option<&'a Move>,
    /// Its last reported size, of any epoch.
    pub(super) weight: Option<&'a Weight>,
    pub(super) goal: Goal,
    /// It is in a pool that has only one voter by choice, so its loss concerns only that pool's volumes.
    pub(super) is_sole: bool,
    /// How many voters it should have.
    pub(super) target_voters: usize,
    /// How many replicas it should have, without the copies for `--replicas all`.
    pub(super) target_replicas: usize,
}

impl<'a> GroupSurvey<'a> {
    pub(super) fn find(&self, replica: ReplicaId) -> Option<&ReplicaSurvey<'a>> {
        self.replicas.iter().find(|held| held.replica == replica)
    }

    pub(super) fn staying(&self) -> usize {
        self.replicas.iter().filter(|held| held.stays).count()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.weight.map_or(0, |weight| weight.bytes)
    }

    /// The most bytes that a replica has yet to receive.
    pub(super) fn bytes_left(&self, held: &ReplicaSurvey<'_>) -> u64 {
        match held.replica.is_witness() {
            true => 0,
            false => self.bytes().saturating_sub(held.received_bytes()),
        }
    }

    pub(super) fn is_size_known(&self) -> bool {
        let is_current = |weight: &Weight| weight.epoch == self.group.epoch;
        self.id == GroupId::MASTER || self.weight.is_some_and(is_current)
    }

    /// Whether its sole voter is unavailable, and only removed volumes read from it. With more replicas, a removed volume
    /// is protected until its purge.
    pub(super) fn is_written_off(&self) -> bool {
        self.goal.is_abandoned && self.is_sole && self.leader.is_none()
    }

    /// Whether it has a leader and exactly its target replicas, and the state has their current roles.
    pub(super) fn is_settled(&self) -> bool {
        let is_in_place = |held: &ReplicaSurvey<'_>| {
            (held.is_copy || held.stays && held.fault.is_none())
                && held.member.is_some_and(|member| member.role == held.role)
                && !held.is_catching_up()
        };
        self.leader.is_some_and(|leader| {
            !leader.report.joint
                && leader.voter_count() == self.target_voters
                && leader.report.members.len() == self.replicas.len()
        }) && (self.replicas.len() == self.target_replicas || self.goal.is_everywhere)
            && self.replicas.iter().all(is_in_place)
    }
}

/// All nodes and groups.
pub(super) struct Survey<'a> {
    pub(super) controller: &'a Controller,
    pub(super) now: Instant,
    pub(super) state: &'a MasterState,
    pub(super) settings: Settings,
    /// Sorted by ID.
    pub(super) nodes: Vec<NodeSurvey<'a>>,
    /// Sorted by ID, so the master group is first.
    pub(super) groups: Vec<GroupSurvey<'a>>,
    /// How many nodes are neither dead nor draining.
    pub(super) usable: usize,
    /// How many are neither removed nor draining.
    pub(super) enrolled: usize,
    pub(super) goals: Goals,
    /// One for each of [`Goals::tags`], and with a witness again for each further kind of [`Members`].
    pub(super) tiers: Vec<TierSurvey>,
}

impl<'a> Survey<'a> {
    /// Surveys the cluster, treating the node `without` as draining.
    pub(super) fn new(
        controller: &'a Controller,
        now: Instant,
        state: &'a MasterState,
        without: Option<NodeId>,
    ) -> Self {
        let domains = controller.domains(state);
        let ids = state.nodes.keys().chain(state.removed.keys());
        let survey_node = |id: &NodeId| {
            let known = state.nodes.get(id);
            let liveness = known.map_or(Liveness::Dead, |_| controller.liveness(now, *id));
            let is_draining = known.is_some_and(|node| node.draining) || without == Some(*id);
            let (takes_copies, is_copy_only) =
                (known.is_some() && !is_draining, state.is_copy_only(*id));
            NodeSurvey {
                id: *id,
                liveness,
                is_usable: liveness != Liveness::Dead && !is_draining && !is_copy_only,
                is_enrolled: takes_copies && !is_copy_only,
                takes_copies,
                is_copy_only,
                is_witness: state.is_witness(*id),
                is_often_away: state.is_often_away(*id),
                is_ssd: state.has_tag(*id, Some(SSD)),
                domain: domains.of(*id),
                vitals: controller.vitals.get(id),
                condition: controller.conditions.of(*id),
                reports: controller
                    .heartbeats
                    .get(id)
                    .map(|(_, reports)| &reports[..]),
                placed: 0,
                found: 0,
                leads: 0,
            }
        };
        let mut nodes: Vec<NodeSurvey<'a>> = ids.map(survey_node).collect();
        nodes.compact_sort_by_key(|node| node.id);
        let settings = state.chosen();
        let count_machines = |counts: fn(&NodeSurvey<'_>) -> bool| {
            let counted = nodes.iter().filter(|node| counts(node));
            SortedSet::from_iter(counted.map(|node| domains.physical_machine(node.id))).len()
        };
        let machines = MachineCounts {
            enrolled: count_machines(|node| node.is_enrolled),
            usable: count_machines(|node| node.is_usable),
        };
        let goals = Goals::new(state, machines, &|tag| {
            let enrolled = state.enrolled_nodes(tag).filter(|id| without != Some(*id));
            Topology::new(enrolled.map(|id| domains.of(id)))
        });
        let kinds = [Members::Any, Members::Storage, Members::Witnessed].into_iter();
        let kinds = kinds.filter(|it| *it == Members::Any || state.witnesses().next().is_some());
        let tiers = kinds.flat_map(|it| goals.tags.iter().map(move |tag| (tag.as_deref(), it)));
        let tiers = Vec::from_iter(tiers.map(|(tag, members)| {
            let ratios = controller.capacity_ratios(now, state, &domains, tag);
            TierSurvey::new(state, &nodes, (tag, members), ratios)
        }));
        let mut survey = Self {
            controller,
            now,
            state,
            settings,
            goals,
            tiers,
            usable: nodes.iter().filter(|node| node.is_usable).count(),

            enrolled: nodes.iter().filter(|node| node.is_enrolled).count(),
            nodes,
            groups: Vec::new(),
        };
        let groups = state.groups.iter();
        survey.groups = groups
            .map(|(id, group)| survey.survey_group(*id, group))
            .collect();
        survey
    }

    fn survey_group(&mut self, id: GroupId, group: &'a Group) -> GroupSurvey<'a> {
        let leader = self.controller.leader(self.now, id);
        let leader =
            leader.filter(|(_, replica, report)| self.is_confirmed(id, group, *replica, report));
        let leader = leader.and_then(|(node, replica, report)| {
            let site = self.site(node)?;
            self.nodes[site].leads += usize::from(id != GroupId::MASTER);
            Some(Leader {
                node,
                site,
                replica,
                report,
            })
        });
        let recorded = group.replicas.values().filter(|it| it.role == Role::Voter);
        let voters = leader.map_or_else(|| recorded.count(), |leader| leader.voter_count());
        let (moving, goal) = (self.state.moves.get(&id), self.goals.of(group, voters));
        let goal = self.with_members(goal, group, leader);
        let mut held = Vec::with_capacity(group.replicas.len());
        for (replica, placed) in &group.replicas {
            let Some(site) = self.site(placed.node) else {
                continue;
            };
            let lacks_tag = !self.is_in_tier(goal, site);
            let node = &mut self.nodes[site];
            let here = of_group(node.reports.unwrap_or_default(), id);
            let report = here.iter().find(|there| there.replica == *replica);
            let before = here.iter().find(|there| there.suspect && report.is_none());
            let members = leader.map_or(&[][..], |leader| &leader.report.members);
            let member = members.iter().find(|member| member.replica == *replica);
            node.placed += 1;
            node.found += usize::from(report.is_some());
            held.push(ReplicaSurvey {
                replica: *replica,
                node: placed.node,
                site,
                liveness: node.liveness,
                role: placed.role,
                report,
                member,
                is_caught_up: leader
                    .zip(member)
                    .is_some_and(|(l, m)| l.report.is_near(m.matched)),
                fault: match report {
                    Some(report) => report.suspect.then_some(ReplicaFault::Suspect),
                    // It is created once the group has a quorum without its suspect predecessor.
                    None if before.is_some() => None,
                    None => node.reports.map(|_| ReplicaFault::Missing),
                },
                is_blocked: self.controller.shortages.is_blocked(placed.node, *replica),
                suspect_before: before.map(|there| there.replica),
                stays: node.is_usable && moving.is_none_or(|moving| moving.from != *replica),
                lacks_tag,
                is_copy: false,
                is_misfit: false,
                is_outrun: false,
            });
        }
        self.mark_witnesses(goal, group, &mut held);
        let is_copy_only = |it: &ReplicaSurvey<'_>| self.nodes[it.site].is_copy_only;
        let target_voters = self.target_voters(goal, voters, self.handing_over(&held, voters));
        if goal.is_everywhere {
            let staying = held.iter().filter(|it| it.votes() && it.stays).count();
            for it in &mut held {
                it.is_copy = !it.votes()
                    && !it.replica.is_witness()
                    && (staying >= target_voters || is_copy_only(it));
            }
        }
        // Its policy may ask for more, but it lacks the tagged nodes, or was lost before it could grow.
        let cannot_grow = target_voters == 1 && goal.tier > 0 || leader.is_none() && voters == 1;
        // A node that has become a witness keeps the second copy until another node takes it.
        let is_kept = |it: &ReplicaSurvey<'_>| it.is_misfit && it.stays && !it.replica.is_witness();
        let kept = held
            .iter()
            .any(is_kept)
            .then(|| held.len().min(goal.voters).min(2));
        let info = GroupSurvey {
            goal,
            is_sole: goal.pool.is_some() && (goal.voters == 1 || cannot_grow && self.enrolled > 2),
            id,
            group,
            replicas: held,
            leader,
            moving,
            weight: self.controller.weights.get(&id),
            target_voters,
            target_replicas: self
                .placeable(goal)
                .max(target_voters)
                .max(kept.unwrap_or(0)),
        };
        // The lost data of a removed volume does not tie the cluster to its node.
        for held in info.replicas.iter().filter(|_| info.is_written_off()) {
            self.nodes[held.site].placed -= usize::from(held.report.is_none() || !held.is_alive());
        }
        info
    }

    /// How many of a group's `voters` may be on copy-only nodes that are not draining. Only a failure unplaces a voter, and its
    /// node is then unknown.
    fn handing_over(&self, held: &[ReplicaSurvey<'_>], voters: usize) -> usize {
        let keeps_vote = |node: &&NodeSurvey<'_>| node.is_copy_only && node.takes_copies;
        let placed = held.iter().filter(|it| it.may_vote());
        let unplaced = voters.saturating_sub(placed.clone().count());
        let known = placed.map(|it| &self.nodes[it.site]).filter(keeps_vote);
        match unplaced {
            0 => known.count(),
            _ if planted!("failed_copy_only_voter_dropped") => known.count(),
            _ => (known.count() + unplaced).min(self.nodes.iter().filter(keeps_vote).count()),
        }
    }

    /// P2: a group grows with the live, usable nodes, but shrinks only with the settings and the enrolled nodes. A dead voter
    /// that cannot be replaced keeps its vote: without it, fewer disks would acknowledge each write. So growth must not count
    /// on an unreachable node, or it would use up the node that is to replace it. The `handing_over` voters on
    /// copy-only nodes wait for a replacement too.
    fn target_voters(&self, goal: Goal, current: usize, handing_over: usize) -> usize {
        let tier = self.tier(goal);
        // A node that loses its tag is no reason to shrink either.
        let enrolled = self.enrolled + handing_over;
        let kept = (current | 1).min(target_voter_count(goal.voters, enrolled));
        target_voter_count(goal.voters_in(&tier.topology), tier.present).max(kept)
    }

    /// P2: whether a quorum of a leader's voters has reported to this master, with no later term than the leader's. A
    /// successor elected under an earlier master needed the vote of one of them, which now has a later term or is gone.
    fn is_confirmed(
        &self,
        id: GroupId,
        group: &Group,
        leader: ReplicaId,
        report: &LeaderReport,
    ) -> bool {
        let Controller {
            heartbeats,
            replica_terms,
            ..
        } = self.controller;
        let confirms_on = |node: &NodeId, voter: ReplicaId| match replica_terms.get(node) {
            Some(terms) => terms.get(&voter).is_some_and(|term| *term <= report.term),
            // Release 0.4.0 sends no terms until it knows the feature level.
            None => heartbeats.get(node).is_some_and(|(_, replicas)| {
                of_group(replicas, id)
                    .iter()
                    .any(|held| held.replica == voter)
            }),
        };
        let confirms = |voter: &ReplicaId| match group.replicas.get(voter) {
            _ if *voter == leader => true,
            Some(placed) => confirms_on(&placed.node, *voter),
            None => heartbeats.keys().any(|node| confirms_on(node, *voter)),
        };
        let voters = report
            .members
            .iter()
            .filter(|member| member.role == Role::Voter);
        let voters = voters.map(|member| member.replica);
        let half = voters.clone().count() / 2;
        voters.filter(confirms).nth(half).is_some()
    }

    /// Whether a group belongs to a local volume, whose writer is on this node's machine.
    pub(super) fn is_home(&self, info: &GroupSurvey<'_>, site: usize) -> bool {
        let Controller {
            locality, boot_ids, ..
        } = self.controller;
        match info.goal.pool.map(|pool| locality.home(pool)) {
            Some(Home::Machine(id)) => boot_ids.get(&self.nodes[site].id) == Some(&id),
            Some(Home::Unknown) => info.leader.is_some_and(|leader| leader.site == site),
            Some(Home::Anywhere) | None => false,
        }
    }

    /// Whether a region's steady writer is on this node's machine, so that the node should lead it.
    pub(super) fn is_beside_writer(&self, info: &GroupSurvey<'_>, site: usize) -> bool {
        let controller = self.controller;
        match info.goal.pool.map(|pool| controller.locality.home(pool)) {
            Some(Home::Machine(_) | Home::Unknown) => self.is_home(info, site),
            Some(Home::Anywhere) | None => controller
                .commit_sources
                .steady(info.id)
                .is_some_and(|id| controller.boot_ids.get(&self.nodes[site].id) == Some(&id)),
        }
    }

    /// A node's index in [`Self::nodes`].
    pub(super) fn site(&self, node: NodeId) -> Option<usize> {
        self.nodes.binary_search_by_key(&node, |info| info.id).ok()
    }

    /// How many of a goal's replicas the usable nodes can take.
    pub(super) fn placeable(&self, goal: Goal) -> usize {
        let tier = self.tier(goal);
        target_replica_count(goal.voters_in(&tier.topology), tier.usable)
    }

    /// The failure domain of each of a group's voters.
    pub(super) fn voter_domains(
        &self,
        info: &GroupSurvey<'_>,
    ) -> impl Iterator<Item = Domain> + Clone {
        let voters = info.replicas.iter().filter(|held| held.votes());
        voters.map(|held| self.nodes[held.site].domain)
    }

    /// The zone with most of a group's voters. It stays the same when their number changes.
    pub(super) fn indispensable_zone(&self, info: &GroupSurvey<'_>) -> Option<NodeId> {
        indispensable(self.voter_domains(info).map(|it| it.zone))
    }

    /// Of exactly two nodes, the one that gets the only vote of every group, so that the other may fail.
    pub(super) fn sole_voter_site(&self) -> Option<usize> {
        let master = &self.groups[0].replicas;
        let has_vote = |site: usize| {
            let mut held = master.iter().filter(|it| it.site == site);
            held.any(ReplicaSurvey::may_vote)
        };
        let enrolled = (0..self.nodes.len()).filter(|site| self.nodes[*site].is_enrolled);
        (self.enrolled == 2)
            .then(|| enrolled.min_by_key(|site| (self.nodes[*site].is_witness, !has_vote(*site))))?
    }

    /// The index in [`Self::tiers`] of the nodes that a goal may use.
    pub(super) fn tier_index(&self, goal: Goal) -> usize {
        goal.members as usize * self.goals.tags.len() + goal.tier
    }

    pub(super) fn tier(&self, goal: Goal) -> &TierSurvey {
        &self.tiers[self.tier_index(goal)]
    }

    /// Whether a node has the tag and the role that a goal requires.
    pub(super) fn is_in_tier(&self, goal: Goal, site: usize) -> bool {
        self.tier_index(goal) == 0 || self.tier(goal).sites.binary_search(&site).is_ok()
    }

    /// The [`Self::copy_sites`] that should have a replica. A pool leaves out a small disk beside a large one.
    pub(super) fn wanted_copy_sites(&self, goal: Goal) -> impl Iterator<Item = usize> {
        self.copy_sites(goal)
            .filter(move |site| !self.is_too_small(goal, *site))
    }

    /// Whether a pool keeps its copy for this node's machine on a larger disk.
    pub(super) fn is_too_small(&self, goal: Goal, site: usize) -> bool {
        goal.pool.is_some() && self.tier(goal).ratios.is_small(self.nodes[site].id)
    }

    /// The nodes that may each have a replica of a group. A dead one keeps its copy, and catches up when it returns.
    pub(super) fn copy_sites(&self, goal: Goal) -> impl Iterator<Item = usize> {
        let nodes = self.nodes.iter().enumerate();
        let members = nodes.filter(|(_, node)| {
            node.takes_copies && !self.controller.replaced.contains_key(&node.id)
        });
        let covered = members.take(if goal.is_everywhere { ALL_NODES_MAX } else { 0 });
        covered
            .map(|(site, _)| site)
            .filter(move |site| self.is_in_tier(goal, *site))
            .filter(move |site| goal.members == Members::Any || !self.nodes[*site].is_witness)
    }

    /// Whether a replica is a learner on a copy-only node. Its group never relies on it.
    pub(super) fn is_optional(&self, held: &ReplicaSurvey<'_>) -> bool {
        self.nodes[held.site].is_copy_only && !held.may_vote()
    }

    /// See [`has_only_initial_regions`].
    pub(super) fn has_only_initial_regions(&self) -> bool {
        has_only_initial_regions(self.state)
    }

    /// Whether this master has led for long enough to have a heartbeat of every live node.
    pub(super) fn has_all_heartbeats(&self) -> bool {
        self.now.since(self.controller.since) >= ALIVE_WITHIN
    }

    /// How long a replica on a live node has had its current fault.
    pub(super) fn fault_age(&self, held: &ReplicaSurvey<'_>) -> Duration {
        let known = self.controller.faults.get(&held.replica);
        let same = known.filter(|(fault, _)| Some(*fault) == held.fault && held.is_alive());
        same.map_or(Duration::ZERO, |(_, since)| self.now.since(*since))
    }

    /// See [`super::lag`].
    pub(super) fn is_lagging(&self, held: &ReplicaSurvey<'_>) -> bool {
        self.controller.lag.is_lagging(self, held)
    }

    /// The measured rate of a replica's incoming snapshot, in bytes per second.
    pub(super) fn receive_rate(&self, held: &ReplicaSurvey<'_>) -> Option<u64> {
        let (since, had) = self.controller.receiving.get(&held.replica)?;
        let received = held.received_bytes().saturating_sub(*had);
        received
            .checked_div(self.now.since(*since).as_secs())
            .filter(|rate| *rate > 0)
    }

    /// The faulty replicas and the start of each fault, for the next pass.
    pub(super) fn faults(&self) -> SortedMap<ReplicaId, (ReplicaFault, Instant)> {
        let all = self.groups.iter().flat_map(|info| &info.replicas);
        let faults = all.filter(|held| held.is_alive()).filter_map(|held| {
            Some((held.replica, (held.fault?, self.now - self.fault_age(held))))
        });
        faults.collect()
    }

    /// The replicas that are receiving a snapshot, with the time and bytes of their first report, for the next pass.
    pub(super) fn receiving(&self) -> SortedMap<ReplicaId, (Instant, u64)> {
        let all = self.groups.iter().flat_map(|info| &info.replicas);
        let receiving = all.filter(|held| held.received_bytes() > 0).map(|held| {
            let known = self.controller.receiving.get(&held.replica).copied();
            let known = known.filter(|(_, had)| *had <= held.received_bytes());
            (
                held.replica,
                known.unwrap_or((self.now, held.received_bytes())),
            )
        });
        receiving.collect()
    }
}
