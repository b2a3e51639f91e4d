//! Attributes the health of regions to the volumes that read from them, and finds the policies that are not met.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use polyfs_collections::{CompactCollect as _, SortedMap, SortedSet};
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::messages::{HealthReason, List, Name};
use polyfs_schema::placement::{ALL_NODES_MAX, PlacementStatus, VolumePlacement};
use polyfs_schema::planted;
use polyfs_schema::pool::Replicas;
use polyfs_schema::status::Verdict;

use super::survey::{GroupSurvey, ReplicaSurvey, Survey, target_voter_count};
use super::{NAMED_MAX, ReplicaFault, abridged};
use crate::goals::Goal;
use crate::state::MasterState;

/// Something that is wrong with a region of a pool, the most serious first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    SoleReplicaUnavailable,
    Unavailable,
    TooFewNodes { tier: usize, needed: usize },
    TooFewDomains { needed: usize },
    UnderReplicated,
    WrongDisks { tier: usize },
    CopiesBehind,
}

/// The volumes and nodes that have each problem.
pub(super) struct VolumeHealth<'s, 'a> {
    survey: &'s Survey<'a>,
    problems: SortedMap<Problem, (SortedSet<VolumeId>, SortedSet<NodeId>)>,
    /// The volumes that read from a pool.
    volumes: BTreeMap<VolumeId, VolumePlacement>,
}

impl<'s, 'a> VolumeHealth<'s, 'a> {
    pub(super) fn new(survey: &'s Survey<'a>) -> Self {
        let (problems, volumes) = Default::default();
        let mut health = Self {
            survey,
            problems,
            volumes,
        };
        let (mut pools, mut metadata_behind) = (SortedMap::<_, Vec<_>>::new(), SortedSet::new());
        for info in &survey.groups {
            match info.goal.pool {
                Some(pool) => pools.entry(pool).or_default().push(info),
                None => metadata_behind.extend(copies_behind(survey, info)),
            }
        }
        for (pool, regions) in pools {
            health.add_pool(pool, &regions, &metadata_behind);
        }
        health
    }

    fn add_pool(
        &mut self,
        pool: VolumeId,
        regions: &[&GroupSurvey<'_>],
        metadata_behind: &SortedSet<usize>,
    ) {
        let (survey, goal) = (self.survey, regions[0].goal);
        let mut problems = SortedMap::<Problem, SortedSet<NodeId>>::new();
        let mut behind = SortedSet::from_iter(
            survey
                .copy_sites(goal)
                .filter(|it| metadata_behind.contains(it)),
        );
        let (mut all, mut depends_on) = (BTreeSet::new(), BTreeSet::new());
        for info in regions {
            let nodes = info.replicas.iter().map(|held| held.node);
            for problem in problems_of(survey, info) {
                problems.entry(problem).or_default().extend(nodes.clone());
            }
            behind.extend(copies_behind(survey, info));
            // The vote may pass to any replica, but a lost one depends on nothing.
            let serving = info
                .replicas
                .iter()
                .filter(|held| info.is_sole && held.fault != Some(ReplicaFault::Missing))
                .filter(|held| !survey.is_optional(held));
            depends_on.extend(serving.map(|held| held.node));
            all.extend(nodes);
        }
        let behind = SortedSet::from_iter(behind.iter().map(|site| survey.nodes[*site].id));
        let mut missed = behind.clone();
        missed.retain(|node| !survey.state.is_copy_only(*node));
        if problems.contains_key(&Problem::Unavailable) {
            // Removed volumes are named too, because purging them restores health.
            let affected = self.problems.entry(Problem::Unavailable).or_default();
            affected.0.extend(survey.state.data_readers(pool));
        }
        for (id, name) in live_readers(survey.state, pool) {
            let volume = self
                .volumes
                .entry(id)
                .or_insert_with(|| VolumePlacement::new(name.into()));
            if id == pool {
                (volume.regions, volume.nodes) = (regions.len(), all.clone());
                volume.leaders = regions
                    .iter()
                    .filter_map(|it| Some(it.leader?.node))
                    .compact_collect();
            }
            volume.depends_on.extend(&depends_on);
            let has_copies = wants_all(survey.state, id);
            let copies =
                (has_copies && !missed.is_empty()).then_some((&Problem::CopiesBehind, &missed));
            volume.behind.extend(behind.iter().filter(|_| has_copies));
            for (problem, nodes) in problems.iter().chain(copies) {
                volume.health = volume.health.max(match *problem <= Problem::Unavailable {
                    true => Verdict::Unavailable,
                    false => Verdict::Degraded,
                });
                let affected = self.problems.entry(*problem).or_default();
                affected.0.insert(id);
                affected.1.extend(nodes);
            }
        }
    }

    pub(super) fn is_ok(&self) -> bool {
        self.problems.is_empty()
    }

    pub(super) fn reasons(&self) -> Vec<HealthReason> {
        let survey = self.survey;
        let name = |id: &VolumeId| {
            Name(
                survey
                    .state
                    .catalog
                    .get(*id)
                    .map(|it| it.label(*id))
                    .unwrap_or_default(),
            )
        };
        let tag = |tier: usize| Name(survey.goals.tags[tier].clone().unwrap_or_default());
        let mut reasons = Vec::new();
        for (problem, (volumes, nodes)) in self.problems.iter().take(NAMED_MAX) {
            let volumes = abridged(volumes.iter().map(name).collect());
            let nodes = abridged(nodes.iter().copied().collect());
            reasons.push(match *problem {
                Problem::SoleReplicaUnavailable => {
                    HealthReason::SoleReplicaUnavailable { volumes, nodes }
                }
                Problem::Unavailable => HealthReason::VolumesUnavailable { volumes },
                Problem::UnderReplicated => HealthReason::VolumesUnderReplicated { volumes },
                Problem::TooFewNodes { tier: 0, needed } => HealthReason::TooFewNodes {
                    volumes,
                    needed,
                    usable: survey.usable,
                },
                Problem::TooFewNodes { tier, needed } => HealthReason::TooFewTagged {
                    volumes,
                    needed,
                    tag: tag(tier),
                    usable: survey.tiers[tier].usable,
                },
                Problem::TooFewDomains { needed } => {
                    HealthReason::TooFewDomains { volumes, needed }
                }
                Problem::WrongDisks { tier } => HealthReason::WrongDisks {
                    volumes,
                    tag: tag(tier),
                },
                Problem::CopiesBehind => HealthReason::CopiesBehind { volumes, nodes },
            });
        }
        let members = survey.nodes.iter().filter(|it| it.takes_copies).count();
        let is_capped = |id: &&VolumeId| members > ALL_NODES_MAX && wants_all(survey.state, **id);
        let capped = Vec::from_iter(self.volumes.keys().filter(is_capped).map(name));
        if !capped.is_empty() {
            let (volumes, count) = (abridged(capped), ALL_NODES_MAX);
            reasons.push(HealthReason::TooManyNodes { volumes, count });
        }
        reasons
    }

    pub(super) fn into_status(self) -> PlacementStatus {
        let mut status = PlacementStatus::default();
        (status.tags, status.volumes) = (self.survey.state.tags.clone(), self.volumes);
        status
    }
}

fn problems_of(survey: &Survey<'_>, info: &GroupSurvey<'_>) -> Vec<Problem> {
    let voters = || {
        info.replicas
            .iter()
            .filter(|held| held.votes() && held.serves())
    };
    let is_available = match info.leader {
        Some(leader) => {
            voters().count() * 2 > leader.voter_count()
                && !survey.controller.stalls.is_stalled(info, survey.now)
        }
        None => survey.awaits_paced_election(info),
    };
    let healthy = voters()
        .filter(|held| held.fault.is_none() && !held.is_blocked && !survey.is_lagging(held));
    let mut problems = Vec::from_iter(match is_available {
        false if info.is_sole => Some(Problem::SoleReplicaUnavailable),
        false => Some(Problem::Unavailable),
        true => (healthy.count() < info.target_voters).then_some(Problem::UnderReplicated),
    });
    let tier = info.goal.tier;
    problems.extend(
        nodes_needed(survey, info.goal).map(|needed| Problem::TooFewNodes { tier, needed }),
    );
    if lacks_domains(survey, info.goal) {
        let needed = info.goal.voters;
        problems.push(Problem::TooFewDomains { needed });
    }
    if info
        .replicas
        .iter()
        .any(|held| held.lacks_tag && held.is_alive())
    {
        problems.push(Problem::WrongDisks { tier });
    }
    problems
}

/// Whether a pool asks for more replicas than others, and has the nodes for them but not the machines or zones.
pub(super) fn lacks_domains(survey: &Survey<'_>, goal: Goal) -> bool {
    let tier = &survey.tiers[goal.tier];
    goal.pool.is_some()
        && (survey.settings.replicas + 1..=tier.usable).contains(&goal.voters)
        && !tier.topology.separates(goal.voters)
}

/// The nodes that a pool needs, if too few are usable, unless the shared regions lack them too.
pub(super) fn nodes_needed(survey: &Survey<'_>, goal: Goal) -> Option<usize> {
    let needed = match goal.voters > survey.settings.replicas {
        true => goal.voters,
        false if goal.tier == 0 => return None,
        false => target_voter_count(goal.voters, survey.enrolled),
    };
    (survey.tiers[goal.tier].usable < needed).then_some(needed)
}

/// The nodes that should have a current replica of a group, and are not known to.
fn copies_behind(survey: &Survey<'_>, info: &GroupSurvey<'_>) -> Vec<usize> {
    let is_current = |held: &ReplicaSurvey<'_>| {
        held.serves()
            && !held.is_blocked
            && survey.controller.sealed.binary_search(&info.id).is_err()
            && held.member.is_some_and(|it| it.matched > 0)
            && (!survey.controller.lag.is_behind(survey, held) || planted!("lagging_copy_counts"))
    };
    let has_copy = |site: usize| {
        info.replicas
            .iter()
            .any(|held| held.site == site && is_current(held))
    };
    survey
        .copy_sites(info.goal)
        .filter(|site| !has_copy(*site))
        .collect()
}

fn wants_all(state: &MasterState, volume: VolumeId) -> bool {
    state
        .catalog
        .policy(volume)
        .is_some_and(|it| it.replicas == Replicas::All)
}

fn live_readers(state: &MasterState, pool: VolumeId) -> impl Iterator<Item = (VolumeId, &str)> {
    state.data_readers(pool).into_iter().filter_map(move |id| {
        let record = state.catalog.get(id).filter(|it| it.phase.is_live())?;
        Some((id, record.name.as_str()))
    })
}

/// The volumes that read from the pools with these goals, if there are any.
pub(super) fn volume_names(
    state: &MasterState,
    goals: impl Iterator<Item = Goal>,
) -> Option<List<Name>> {
    let pools = SortedSet::from_iter(goals.filter_map(|it| it.pool));
    let readers =
        SortedMap::from_iter(pools.into_iter().flat_map(|pool| live_readers(state, pool)));
    let names = Vec::from_iter(readers.into_values().map(|name| Name(name.into())));
    (!names.is_empty()).then(|| abridged(names))
}
