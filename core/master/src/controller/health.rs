//! Computes the cluster's health from a survey.
//!
//! A group is unavailable if it has no leader or no quorum, or if it stalls. It is under-replicated if it has fewer live voters than
//! its target, which is at least the setting `replicas` however few nodes there are: a single node is always degraded. An
//! unreachable node degrades the cluster until it is dead and holds no replica. A replica that its node does not report is not
//! live. One that is suspect, lags or waits for disk space counts towards the quorum, but not towards redundancy. An idle
//! region that only waits for a paced election is available, but counts as under-replicated: no leader vouches for its voters.
//! The loss of a volume that has chosen one replica only degrades the cluster. The further metadata voters of a large cluster
//! count once a region has them.

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::UNPACED_REPLICAS_MAX;
use polyfs_schema::messages::{HealthReason, List};
use polyfs_schema::placement::PlacementStatus;
use polyfs_schema::status::MoveLine;
pub use polyfs_schema::status::{Health, Verdict};
use polyfs_schema::time::Instant;

use super::survey::{GroupSurvey, Leader, ReplicaSurvey, Survey};
use super::volume_health::VolumeHealth;
use super::{ALIVE_WITHIN, Controller, Liveness, MasterState, NAMED_MAX, ReplicaFault, abridged};
use crate::domains::indispensable;
use crate::entry::Role;
use crate::goals::Goal;

/// The parts of the status that come from one survey.
pub(crate) struct Overview {
    pub(crate) health: Health,
    pub(crate) reasons: Vec<HealthReason>,
    /// Replicas placed on each node, and regions led by it.
    pub(crate) counts: SortedMap<NodeId, (usize, usize)>,
    pub(crate) moves: Vec<MoveLine>,
}

/// The numbers of groups in each condition.
#[derive(Default)]
struct Tally {
    under_replicated: usize,
    unavailable: usize,
    /// Unavailable or stalled, in a pool with one replica.
    isolated: usize,
    single_vote: usize,
    /// This counts replicas.
    suspect: usize,
    stalled: usize,
    crowded: usize,
    /// These depend on a zone, although they could avoid that.
    zone_bound: usize,
    electing: usize,
}

impl Controller {
    pub(crate) fn overview(&self, now: Instant, state: &MasterState) -> Overview {
        let survey = Survey::new(self, now, state, None);
        let nodes = survey.nodes.iter();
        let (health, reasons) = survey.health();
        Overview {
            health,
            reasons,
            counts: nodes
                .map(|node| (node.id, (node.placed, node.leads)))
                .collect(),
            moves: survey.move_lines(),
        }
    }

    /// The tags of the nodes, and the placement and health of the volumes with pools.
    #[must_use]
    pub fn placement(&self, now: Instant, state: &MasterState) -> PlacementStatus {
        VolumeHealth::new(&Survey::new(self, now, state, None)).into_status()
    }

    /// The cluster's health. A new master knows little until the nodes have sent heartbeats.
    #[must_use]
    pub fn health(&self, now: Instant, state: &MasterState) -> Health {
        Survey::new(self, now, state, None).health().0
    }
}

impl Survey<'_> {
    fn has_several_nodes(&self) -> bool {
        self.state.voting_nodes().nth(1).is_some()
    }

    /// The copy-only nodes that some group still relies on.
    fn copy_only_voters(&self) -> SortedSet<NodeId> {
        let groups = self.groups.iter().filter(|info| !info.is_written_off());
        let held = groups.flat_map(|info| &info.replicas);
        held.filter(|it| self.nodes[it.site].is_copy_only && it.may_vote())
            .map(|it| it.node)
            .collect()
    }

    /// The nodes whose absence degrades the cluster.
    fn missed_nodes(&self, copy_only_voters: &SortedSet<NodeId>) -> Vec<HealthReason> {
        let missed = self.nodes.iter().filter(|info| {
            let is_past = info.liveness == Liveness::Dead && info.placed == 0;
            let is_needed = !info.is_copy_only || copy_only_voters.contains(&info.id);
            !info.is_alive() && !is_past && is_needed
        });
        let reasons = missed.filter_map(|info| {
            let (node, address) = (info.id, self.state.nodes.get(&info.id)?.address.clone());
            Some(HealthReason::NodeUnreachable { node, address })
        });
        reasons.collect()
    }

    /// Names each node that holds the only voter of some group, unless it is the only node.
    fn single_voter_disks(&self) -> Vec<HealthReason> {
        let mut counts: SortedMap<NodeId, usize> = SortedMap::new();
        let has_several_nodes = self.has_several_nodes();
        for info in self
            .groups
            .iter()
            .filter(|info| has_several_nodes && !info.is_sole)
        {
            let mut voters = info.replicas.iter().filter(|held| match info.leader {
                Some(leader) => held.votes() && leader.voter_count() == 1,
                None => held.role == Role::Voter,
            });
            if let (Some(only), None) = (voters.next(), voters.next()) {
                *counts.entry(only.node).or_default() += 1;
            }
        }
        let named = counts.iter().take(NAMED_MAX).filter_map(|(id, count)| {
            Some(HealthReason::SoleVoter {
                count: *count,
                total: self.groups.len(),
                node: *id,
                address: self.state.nodes.get(id)?.address.clone(),
            })
        });
        let more = counts.len().saturating_sub(NAMED_MAX);
        let more = (more > 0).then_some(HealthReason::MoreSoleVoters { count: more });
        named.chain(more).collect()
    }

    /// The groups with more voters than there are usable nodes, and the dead nodes that they wait for.
    pub(super) fn awaited_replacements(&self) -> Option<(List<GroupId>, List<NodeId>)> {
        let waiting = self
            .groups
            .iter()
            .filter(|info| info.target_voters > self.usable && !info.is_written_off());
        let waiting: Vec<_> = waiting.map(|info| info.id).collect();
        let dead = self
            .nodes
            .iter()
            .filter(|node| node.is_enrolled && !node.is_usable);
        let dead: Vec<_> = dead.map(|node| node.id).collect();
        (!waiting.is_empty() && !dead.is_empty()).then(|| (abridged(waiting), abridged(dead)))
    }

    /// The groups whose next replica cannot be placed, or cannot catch up, for lack of space.
    fn awaited_space(&self) -> Option<HealthReason> {
        let (mut groups, mut sites, mut layout) = (Vec::new(), SortedSet::new(), None);
        for (index, info) in self.groups.iter().enumerate() {
            let is_lacking = info.staying() < info.target_replicas;
            let learner = info.replicas.iter().find(|held| held.is_catching_up());
            if info.leader.is_none() || !is_lacking && learner.is_none() {
                continue;
            }
            let layout = layout.get_or_insert_with(|| self.layout());
            // A move to a full node is cancelled, and the master group needs no free space.
            let stuck = learner.map(|held| held.site).filter(|site| {
                layout.is_full(*site) && info.moving.is_none() && info.id != GroupId::MASTER
            });
            let short = match stuck {
                _ if is_lacking => layout.nodes_short_of_space(index),
                Some(site) if !layout.has_target(index, Some(site)) => Vec::from([site]),
                _ => continue,
            };
            groups.extend((!short.is_empty()).then_some(info.id));
            sites.extend(short);
        }
        let nodes = sites.into_iter().map(|site| self.nodes[site].id).collect();
        (!groups.is_empty()).then(|| HealthReason::NoSpaceForReplicas {
            groups: abridged(groups),
            nodes: abridged(nodes),
        })
    }

    /// The groups without a leader, and since when.
    pub(super) fn leaderless(&self) -> SortedMap<GroupId, Instant> {
        let is_lost = |info: &GroupSurvey<'_>| {
            info.is_sole && !info.replicas.iter().any(ReplicaSurvey::serves)
        };
        let groups = self
            .groups
            .iter()
            .filter(|info| info.leader.is_none() && !is_lost(info));
        groups
            .map(|info| (info.id, self.leaderless_since(info.id)))
            .collect()
    }

    fn leaderless_since(&self, group: GroupId) -> Instant {
        *self.controller.leaderless.get(&group).unwrap_or(&self.now)
    }

    /// Whether a request would make a leaderless region elect a leader. That is assumed while heartbeats may not show the new
    /// leader yet, and while paced elections make progress. A region that cannot elect one is reported once the others have.
    pub(super) fn awaits_paced_election(&self, info: &GroupSurvey<'_>) -> bool {
        let voters = || info.replicas.iter().filter(|held| held.role == Role::Voter);
        let can_vote = |held: &&ReplicaSurvey<'_>| {
            held.is_alive()
                && held.report.is_some()
                && !held.is_blocked
                && !self.nodes[held.site].is_stalled()
        };
        let progress = self
            .leaderless_since(info.id)
            .max(self.controller.last_election);
        info.id != GroupId::MASTER
            && self.now.since(progress) < ALIVE_WITHIN * 2
            && voters().filter(can_vote).count() * 2 > voters().count()
            && voters().any(|held| self.nodes[held.site].placed > UNPACED_REPLICAS_MAX)
    }

    /// The healthy voters that a group needs, if it has so many `voters`.
    fn voters_needed(&self, info: &GroupSurvey<'_>, voters: usize) -> usize {
        // A lack of tagged nodes has its own reason, and no repair to wait for.
        let least = match info.goal.tier {
            0 => info.goal.voters.min(self.settings.replicas),
            _ => 1,
        };
        match info.goal.is_raised {
            true => info.target_voters.min(voters).max(least),
            false => info.target_voters.max(least),
        }
    }

    /// Whether too few of the voters that the state records still serve. It records new ones only after their change is committed.
    pub(super) fn lacks_recorded_voters(&self, info: &GroupSurvey<'_>) -> bool {
        let old = info.replicas.iter().filter(|held| held.role == Role::Voter);
        old.clone().filter(|held| held.serves()).count() < self.voters_needed(info, old.count())
    }

    /// Whether a change that makes a group redundant is uncommitted, or has yet to reach some voter.
    fn is_growing(&self, info: &GroupSurvey<'_>, leader: Leader<'_>) -> bool {
        let is_behind = |held: &ReplicaSurvey<'_>| {
            held.votes() && (held.member).is_some_and(|it| it.matched < leader.report.last_log)
        };
        let is_changing = leader.report.joint || info.replicas.iter().any(is_behind);
        is_changing && self.lacks_recorded_voters(info)
            || (info.replicas.iter()).any(|held| self.controller.lag.lacks_new_voters(held))
    }

    fn tally(&self) -> Tally {
        let mut tally = Tally::default();
        for info in self.groups.iter().filter(|info| !info.is_written_off()) {
            let Some(leader) = info.leader else {
                match self.awaits_paced_election(info) {
                    true => tally.electing += 1,
                    false if info.is_sole => tally.isolated += 1,
                    false => tally.unavailable += 1,
                }
                continue;
            };
            let live = || {
                info.replicas
                    .iter()
                    .filter(|held| held.votes() && held.serves())
            };
            let is_suspect = |held: &&ReplicaSurvey<'_>| held.fault == Some(ReplicaFault::Suspect);
            tally.suspect += live().filter(is_suspect).count();
            let unhealthy =
                live().filter(|held| is_suspect(held) || held.is_blocked || self.is_lagging(held));
            let (live, unhealthy) = (live().count(), unhealthy.count());
            let all = leader.voter_count();
            let (has_quorum, is_stalled) = (
                live * 2 > all,
                self.controller.stalls.is_stalled(info, self.now),
            );
            if info.is_sole {
                tally.isolated += usize::from(!has_quorum || is_stalled);
            } else {
                tally.unavailable += usize::from(!has_quorum);
                tally.stalled += usize::from(has_quorum && is_stalled);
            }
            // All volumes depend on the groups outside pools, whichever nodes may hold them.
            let tier = info.goal.pool.map_or(0, |_| info.goal.tier);
            if indispensable(self.voter_domains(info).map(|it| it.machine)).is_some() {
                tally.crowded += 1;
            } else if self
                .tier(Goal { tier, ..info.goal })
                .topology
                .survives_any_zone(all)
            {
                tally.zone_bound += usize::from(self.indispensable_zone(info).is_some());
            }
            let (should, is_growing) =
                (self.voters_needed(info, all), self.is_growing(info, leader));
            tally.under_replicated += usize::from(live - unhealthy < should || is_growing);
            tally.single_vote += usize::from(all == 1 && should > 1 && self.has_several_nodes());
        }
        tally
    }

    pub(super) fn health(&self) -> (Health, Vec<HealthReason>) {
        let volumes = VolumeHealth::new(self);
        let Tally {
            mut under_replicated,
            unavailable,
            isolated,
            single_vote,
            suspect,
            stalled,
            crowded,
            zone_bound,
            electing,
        } = self.tally();
        let mut reasons = Vec::new();
        if unavailable > 0 {
            reasons.push(HealthReason::NoQuorum { count: unavailable });
        }
        if stalled > 0 {
            reasons.push(HealthReason::CommitsStalled { count: stalled });
        }
        reasons
            .extend((electing > 0).then_some(HealthReason::ElectionsPending { count: electing }));
        under_replicated += electing;
        if crowded > 0 {
            reasons.push(HealthReason::VotersShareMachine { count: crowded });
        }
        if zone_bound > 0 {
            reasons.push(HealthReason::VotersShareZone { count: zone_bound });
        }
        if under_replicated > 0 && !self.has_several_nodes() {
            reasons.push(HealthReason::SingleNode);
        } else if under_replicated > 0 {
            reasons.push(HealthReason::UnderReplicated {
                count: under_replicated,
            });
        }
        reasons.extend(volumes.reasons());
        reasons.extend(super::lag::reasons(self));
        if suspect > 0 {
            reasons.push(HealthReason::SuspectReplicas { count: suspect });
        }
        if single_vote > 0 {
            reasons.push(HealthReason::SingleVoterGroups { count: single_vote });
        }
        reasons.extend(self.single_voter_disks());
        if let Some((groups, nodes)) = self.awaited_replacements() {
            reasons.push(HealthReason::NoReplacement { groups, nodes });
        }
        reasons.extend(self.awaited_space());
        for (node, successor) in self.controller.replaced.iter().take(NAMED_MAX) {
            let (node, successor) = (*node, *successor);
            reasons.push(HealthReason::NodeReplaced { node, successor });
        }
        let copy_only_voters = self.copy_only_voters();
        let missed = self.missed_nodes(&copy_only_voters);
        let of_witnesses = self.witness_reasons();
        let (all_reachable, misplaced) = (
            missed.is_empty(),
            copy_only_voters.len() + of_witnesses.len(),
        );
        reasons.extend(missed.into_iter().chain(of_witnesses));
        if !copy_only_voters.is_empty() {
            let nodes = abridged(copy_only_voters.into_iter().collect());
            reasons.push(HealthReason::CopyOnlyVoters { nodes });
        }
        let verdict = if unavailable > 0 {
            reasons.extend((!all_reachable).then_some(HealthReason::RecoveryHint));
            Verdict::Unavailable
        } else if stalled > 0 {
            Verdict::Unavailable
        } else if under_replicated + crowded + zone_bound + misplaced > 0
            || !all_reachable
            || !volumes.is_ok()
        {
            Verdict::Degraded
        } else {
            Verdict::Ok
        };
        let health = Health {
            verdict,
            why: reasons.iter().map(HealthReason::released_text).collect(),
            under_replicated,
            unavailable: unavailable + stalled + isolated,
        };
        (health, reasons)
    }
}
