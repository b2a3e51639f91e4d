//! Attributes the health of regions to the volumes that read from them, and finds the policies that are not met.
//!
//! Each volume is judged by its own policy, over all the regions that it reads from: its own, and those that it borrows from.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::messages::{HealthReason, List, Name};
use polyfs_schema::placement::{ALL_NODES_MAX, PlacementStatus, VolumePlacement};
use polyfs_schema::planted;
use polyfs_schema::pool::Replicas;
use polyfs_schema::request::Space;
use polyfs_schema::snapshot::Holder;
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
    /// Plain nodes hold the metadata of an encrypted volume.
    PlainMetadata,
    TooFewNodes {
        tier: usize,
        needed: usize,
    },
    TooFewDomains {
        needed: usize,
    },
    UnderReplicated,
    WrongDisks {
        tier: usize,
    },
    CopiesBehind,
    /// The regions follow another volume's policy or none, and will not come to meet this volume's.
    Borrowed,
    /// Plain nodes have copies of the volume's data, but may not have its metadata.
    CopiesWithoutMetadata,
}

/// The volumes and nodes that have each problem.
pub(super) struct VolumeHealth<'s, 'a> {
    survey: &'s Survey<'a>,
    problems: SortedMap<Problem, (SortedSet<VolumeId>, SortedSet<NodeId>)>,
    /// The volumes that read from a pool.
    volumes: BTreeMap<VolumeId, VolumePlacement>,
    /// Some borrowed data has fewer replicas than its reader's policy asks for.
    lacks_replicas: bool,
    /// The nodes without a current copy of the metadata, if it has copies.
    metadata_behind: SortedSet<usize>,
}

/// The state of a pool, or of the shared data regions.
struct Source {
    goal: Goal,
    /// Its regions and their nodes. `behind` covers all nodes, whatever their tags.
    placement: VolumePlacement,
    problems: SortedMap<Problem, SortedSet<NodeId>>,
}

impl<'s, 'a> VolumeHealth<'s, 'a> {
    pub(super) fn new(survey: &'s Survey<'a>) -> Self {
        let (problems, volumes, lacks_replicas, metadata_behind) = Default::default();
        let mut health = Self {
            survey,
            problems,
            volumes,
            lacks_replicas,
            metadata_behind,
        };
        let (mut pools, mut shared) = (SortedMap::<_, Vec<_>>::new(), Vec::new());
        for info in &survey.groups {
            match (info.goal.pool, info.group.region) {
                (Some(pool), _) => pools.entry(pool).or_default().push(info),
                (None, Some((Space::Data, _))) => shared.push(info),
                (None, _) => {
                    let behind = copies_behind(survey, info, info.goal);
                    health.metadata_behind.extend(behind);
                }
            }
        }
        for (pool, regions) in pools {
            let source = health.source(&regions, regions[0].goal.is_everywhere);
            if source.problems.contains_key(&Problem::Unavailable) {
                // Removed volumes are named too, because purging them restores health.
                let affected = health.problems.entry(Problem::Unavailable).or_default();
                affected.0.extend(survey.state.data_readers(pool));
            }
            for (id, name) in live_readers(survey.state, pool) {
                let volume = health.volumes.entry(id);
                volume.or_insert_with(|| VolumePlacement::new(name.into()));
                if id == pool || !planted!("borrowed_data_unreported") {
                    health.add_source(id, &source);
                }
            }
        }
        let readers = health.readers_of_shared_regions();
        if !readers.is_empty() && !shared.is_empty() {
            let needs_copies = readers.iter().any(|id| wants_all(survey.state, *id));
            let source = health.source(&shared, needs_copies);
            for id in readers {
                health.add_source(id, &source);
            }
        }
        health.add_encryption();
        health
    }

    /// Adds what follows from keeping the metadata on encrypted nodes.
    fn add_encryption(&mut self) {
        let (survey, state) = (self.survey, self.survey.state);
        if state.encrypted_volumes().next().is_none() {
            return;
        }
        let plain = state.plain_metadata_nodes();
        let mut goals = survey.groups.iter().map(|it| it.goal);
        let lacking = goals
            .find(|it| it.prefers_ssd && it.tier > 0)
            .and_then(|goal| {
                let (tier, needed) = (goal.tier, nodes_needed(survey, goal)?);
                Some(Problem::TooFewNodes { tier, needed })
            });
        let mut add = |id: VolumeId, problem: Problem, nodes: &BTreeSet<NodeId>| {
            let affected = self.problems.entry(problem).or_default();
            affected.0.insert(id);
            affected.1.extend(nodes.iter().copied());
            if let Some(volume) = self.volumes.get_mut(&id) {
                volume.health = volume.health.max(Verdict::Degraded);
                if problem == Problem::CopiesWithoutMetadata {
                    volume.behind.extend(nodes);
                }
            }
        };
        for (id, policy) in state.catalog.policies() {
            if policy.is_encrypted() {
                // A volume without a pool has no files yet.
                let is_exposed = !plain.is_empty() && !state.is_pool_pending(id);
                for problem in is_exposed
                    .then_some(Problem::PlainMetadata)
                    .into_iter()
                    .chain(lacking)
                {
                    add(id, problem, &plain);
                }
            } else if policy.replicas == Replicas::All
                && state.catalog.get(id).is_some_and(|it| it.phase.is_live())
            {
                let barred = state
                    .plain_nodes()
                    .filter(|it| !state.has_tag(*it, state.metadata_tag()));
                let nodes = BTreeSet::from_iter(
                    barred.filter(|it| state.has_tag(*it, policy.disks.as_deref())),
                );
                if !nodes.is_empty() {
                    add(id, Problem::CopiesWithoutMetadata, &nodes);
                }
            }
        }
    }

    /// Those that read from a pool too.
    fn readers_of_shared_regions(&self) -> SortedSet<VolumeId> {
        let snapshots = self.survey.state.snapshots.snapshots();
        let shared = snapshots.filter(|it| it.id.volume.pool().is_none());
        let borrowers = shared.flat_map(|it| &it.holders).filter_map(|it| match it {
            Holder::Volume(id) => self.volumes.contains_key(id).then_some(id),
            Holder::Session(_) => None,
        });
        let owners = self.volumes.keys().filter(|id| id.pool().is_none());
        borrowers.chain(owners).copied().collect()
    }

    fn source(&self, regions: &[&GroupSurvey<'_>], needs_copies: bool) -> Source {
        let (survey, goal) = (self.survey, regions[0].goal);
        let mut problems = SortedMap::<Problem, SortedSet<NodeId>>::new();
        let mut placement = VolumePlacement::new(String::new());
        let mut behind = self.metadata_behind.clone();
        let on_all_nodes = Goal {
            is_everywhere: needs_copies,
            tier: 0,
            ..goal
        };
        for info in regions {
            let full = info.replicas.iter().filter(|it| !it.replica.is_witness());
            let nodes = full.map(|held| held.node);
            for problem in problems_of(survey, info) {
                problems.entry(problem).or_default().extend(nodes.clone());
            }
            behind.extend(copies_behind(survey, info, on_all_nodes));
            // A disk that is small among all nodes may be its machine's largest with the tag.
            behind.extend(copies_behind(survey, info, goal));
            // The vote may pass to any replica, but a lost one depends on nothing.
            let serving = info
                .replicas
                .iter()
                .filter(|held| info.is_sole && held.fault != Some(ReplicaFault::Missing))
                .filter(|held| !survey.is_optional(held));
            placement.depends_on.extend(serving.map(|held| held.node));
            placement.nodes.extend(nodes);
            placement.leaders.extend(info.leader.map(|it| it.node));
        }
        placement.regions = regions.len();
        let behind = behind.iter().map(|site| survey.nodes[*site].id);
        placement.behind.extend(behind);
        Source {
            goal,
            placement,
            problems,
        }
    }

    /// Adds a source to the placement and the problems of a volume that reads from it.
    fn add_source(&mut self, id: VolumeId, source: &Source) {
        let (state, goal, placed) = (self.survey.state, source.goal, &source.placement);
        let policy = state.catalog.policy(id).cloned().unwrap_or_default();
        let suits = |node: &NodeId| state.has_tag(*node, policy.disks.as_deref());
        let source_tag = self.survey.goals.tags[goal.tier].as_deref();
        let has_own_disks = source_tag == policy.disks.as_deref();

        let behind = placed.behind.iter().copied().filter(suits);
        let behind = behind.filter(|_| policy.replicas == Replicas::All);
        let gets_copy = |node: &NodeId| goal.is_everywhere && state.has_tag(*node, source_tag);
        let missed = behind.clone().filter(|node| !state.is_copy_only(*node));
        let catching_up = SortedSet::from_iter(missed.filter(gets_copy));
        let lacks_replicas = behind.clone().any(|node| !gets_copy(&node))
            || matches!(policy.replicas, Replicas::Count(count) if usize::from(count) > goal.voters);
        let is_unmet = lacks_replicas || !has_own_disks && !placed.nodes.iter().all(suits);
        self.lacks_replicas |= lacks_replicas;

        let volume = self.volumes.get_mut(&id).expect("a reader of a pool");
        volume.regions += placed.regions;
        volume.nodes.extend(&placed.nodes);
        volume.leaders.extend(&placed.leaders);
        volume.depends_on.extend(&placed.depends_on);
        volume.behind.extend(behind);
        let no_nodes = SortedSet::new();
        let problems = (source.problems.iter())
            .filter(|(it, _)| has_own_disks || !matches!(it, Problem::WrongDisks { .. }))
            .chain((!catching_up.is_empty()).then_some((&Problem::CopiesBehind, &catching_up)))
            .chain(is_unmet.then_some((&Problem::Borrowed, &no_nodes)));
        for (problem, nodes) in problems {
            volume.health = volume.health.max(match *problem <= Problem::Unavailable {
                true => Verdict::Unavailable,
                false => Verdict::Degraded,
            });
            // A fault of the shared regions concerns all volumes, and has a reason of its own.
            if goal.pool.is_some() || *problem == Problem::Borrowed {
                let affected = self.problems.entry(*problem).or_default();
                affected.0.insert(id);
                affected.1.extend(nodes);
            }
        }
    }

    /// Borrowed data on other disks degrades only its reader: it has all its replicas, and there is no repair to wait for.
    pub(super) fn is_ok(&self) -> bool {
        // Below level 11 the repair of plain metadata is the upgrade, which may wait for the cluster to be healthy.
        let awaits_upgrade = self.survey.state.level < Level::ENCRYPTED_METADATA;
        let is_local = |it: &Problem| {
            *it >= Problem::Borrowed || *it == Problem::PlainMetadata && awaits_upgrade
        };
        !self.lacks_replicas && self.problems.keys().all(is_local)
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
                    usable: survey.usable_storage(0),
                },
                Problem::TooFewNodes { tier, needed } => HealthReason::TooFewTagged {
                    volumes,
                    needed,
                    tag: tag(tier),
                    usable: survey.usable_storage(tier),
                },
                Problem::TooFewDomains { needed } => {
                    HealthReason::TooFewDomains { volumes, needed }
                }
                Problem::WrongDisks { tier } => HealthReason::WrongDisks {
                    volumes,
                    tag: tag(tier),
                },
                Problem::CopiesBehind => HealthReason::CopiesBehind { volumes, nodes },
                Problem::Borrowed => HealthReason::BorrowedData { volumes },
                Problem::PlainMetadata => HealthReason::PlainMetadata { volumes, nodes },
                Problem::CopiesWithoutMetadata => {
                    HealthReason::CopiesWithoutMetadata { volumes, nodes }
                }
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
        PlacementStatus {
            tags: self.survey.state.tags.clone(),
            volumes: self.volumes,
        }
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
        .any(|held| held.lacks_tag && held.is_alive() && !survey.nodes[held.site].is_witness)
    {
        problems.push(Problem::WrongDisks { tier });
    }
    problems
}

/// Whether a pool asks for more replicas than others, and has the nodes for them but not the machines or zones.
pub(super) fn lacks_domains(survey: &Survey<'_>, goal: Goal) -> bool {
    let tier = survey.tier(goal);
    goal.pool.is_some()
        && (survey.settings.replicas + 1..=tier.usable).contains(&goal.voters)
        && !tier.topology.separates(goal.voters)
}

/// The nodes that a pool needs, if too few are usable, unless the shared regions lack them too.
pub(super) fn nodes_needed(survey: &Survey<'_>, goal: Goal) -> Option<usize> {
    let needed = match goal.voters > survey.settings.replicas {
        true => goal.voters,
        false if goal.tier == 0 && !goal.rejects_witness => return None,
        false => target_voter_count(goal.voters, survey.enrolled),
    };
    (survey.tier(goal).usable < needed).then_some(needed)
}

/// The nodes that need a current replica of a group to meet `goal`, and are not known to have one.
fn copies_behind(survey: &Survey<'_>, info: &GroupSurvey<'_>, goal: Goal) -> Vec<usize> {
    let is_current = |held: &ReplicaSurvey<'_>| {
        held.serves()
            && !held.is_blocked
            && survey.controller.sealed.binary_search(&info.id).is_err()
            && held.member.is_some_and(|it| it.matched > 0)
            && !survey.controller.lag.is_behind(survey, held)
    };
    let has_copy = |site: usize| {
        info.replicas
            .iter()
            .any(|held| held.site == site && is_current(held))
    };
    survey
        .wanted_copy_sites(goal)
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

/// The volumes that read from these pools, if there are any.
pub(super) fn volume_names(
    state: &MasterState,
    pools: impl Iterator<Item = VolumeId>,
) -> Option<List<Name>> {
    let pools = SortedSet::from_iter(pools);
    let readers =
        SortedMap::from_iter(pools.into_iter().flat_map(|pool| live_readers(state, pool)));
    let names = Vec::from_iter(readers.into_values().map(|name| Name(name.into())));
    (!names.is_empty()).then(|| abridged(names))
}
