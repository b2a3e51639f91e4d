//! Judges the troubles that mounts report: what causes each, and what it means for the cluster's health.
//!
//! Data that a recovery has lost never returns, so it does not affect the health. Every other trouble degrades the cluster.
//! Reads that a region does not serve make it unavailable, with three exceptions:
//!
//! * Only the link of some mounts is at fault, and the volume has others that reach the master.
//! * The region belongs to a volume that has chosen one replica.
//! * Only tokens report it, and the master itself sees nothing wrong with that region.

use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::ids::{GroupId, VolumeId};
use polyfs_schema::messages::{HealthReason, List, Name};
use polyfs_schema::mount_health::{Culprit, MountProblem, STUCK_AFTER, Trouble};
use polyfs_schema::status::Verdict;
use polyfs_schema::time::Instant;
use polyfs_schema::typed_reasons::TypedStatus;

use super::survey::{GroupSurvey, ReplicaSurvey, Survey};
use super::{Controller, MasterState, NAMED_MAX, abridged};
use crate::entry::Role;
use crate::mount_reports::{MOUNTS_PER_VOLUME_MAX, MountReports};

/// Reads that still wait are an outage after this long. A report takes up to two seconds more to arrive.
const READ_OUTAGE: Duration = Duration::from_secs(8);

impl Controller {
    /// The problems of all mounts, the worst first.
    #[must_use]
    pub fn mount_problems(
        &self,
        now: Instant,
        state: &MasterState,
        reports: &MountReports,
    ) -> Vec<MountProblem> {
        if reports.current(now).next().is_none() {
            return Vec::new();
        }
        let survey = Survey::new(self, now, state, None);
        // Each problem, with its volume if it may be an outage.
        let mut found = Vec::new();
        let mut cut_off = SortedMap::<_, usize>::new();
        for (volume, report) in reports.current(now) {
            for trouble in &report.troubles {
                let Some(info) = region_of(&survey, volume, trouble.region) else {
                    continue;
                };
                let culprit = culprit(&survey, info, trouble);
                if trouble.is_read && matches!(culprit, Culprit::Link(_)) {
                    *cut_off.entry((volume, info.id)).or_default() += 1;
                }
                let is_confirmed = matches!(culprit, Culprit::NoLeader | Culprit::Disk(_));
                let is_outage = is_read_outage(trouble)
                    && !info.is_sole
                    && (is_confirmed || !report.is_from_token);
                let problem = MountProblem::new(report.mount.clone(), trouble.clone(), culprit);
                found.push((problem, is_outage.then_some(volume)));
            }
        }

        let mut sessions = SortedMap::<_, usize>::new();
        for (id, session) in &state.sessions {
            let could_report = !session.ended && !reports.silent.contains(id);
            *sessions.entry(session.volume).or_default() += usize::from(could_report);
        }
        let judge = |(mut problem, volume): (MountProblem, Option<VolumeId>)| {
            let affects_all = |volume| {
                let mounts = sessions.get(&volume).map_or(0, |count| *count);
                let affected = cut_off.get(&(volume, problem.trouble.region));
                !matches!(problem.culprit, Culprit::Link(_))
                    || affected.is_some_and(|it| *it >= mounts.min(MOUNTS_PER_VOLUME_MAX))
            };
            if volume.is_some_and(affects_all) {
                problem.verdict = Verdict::Unavailable;
            } else if problem.culprit == Culprit::LostData {
                problem.verdict = Verdict::Ok;
            }
            problem
        };
        let mut problems = Vec::from_iter(found.into_iter().map(judge));
        problems.compact_sort_by_key(|it| Reverse((it.verdict, it.trouble.waited)));
        problems
    }

    /// Adds the problems of mounts to a status.
    pub fn add_mount_problems(
        &self,
        now: Instant,
        state: &MasterState,
        reports: &MountReports,
        status: &mut TypedStatus,
    ) {
        let problems = self.mount_problems(now, state, reports);
        let outages = problems.iter();
        let outages = Vec::from_iter(outages.filter(|it| it.verdict == Verdict::Unavailable));
        if !outages.is_empty() {
            let unavailable = &mut status.status.regions.unavailable;
            *unavailable = regions(&outages).len().max(*unavailable);
            let volumes = volumes(&outages);
            status.add_reason(Verdict::Unavailable, HealthReason::ReadsFailing { volumes });
        }
        let mut by_culprit = SortedMap::<_, Vec<_>>::new();
        for problem in &problems {
            by_culprit.entry(problem.culprit).or_default().push(problem);
        }
        for (culprit, problems) in by_culprit.iter().take(NAMED_MAX) {
            status.add_reason(problems[0].verdict, reason(*culprit, problems));
        }
        if status.status.health == Verdict::Ok && now < reports.complete_at {
            status.add_reason(Verdict::Degraded, HealthReason::MasterNew);
        }
    }
}

/// The region, if the volume can have data in it.
fn region_of<'s, 'a>(
    survey: &'s Survey<'a>,
    volume: VolumeId,
    region: GroupId,
) -> Option<&'s GroupSurvey<'a>> {
    let index = survey.groups.binary_search_by_key(&region, |it| it.id);
    let info = &survey.groups[index.ok()?];
    let reads_from = |pool| pool == volume || survey.state.data_readers(pool).contains(&volume);
    (region != GroupId::MASTER && info.goal.pool.is_none_or(reads_from)).then_some(info)
}

fn is_read_outage(trouble: &Trouble) -> bool {
    let limit = match trouble.failed {
        0 => READ_OUTAGE,
        _ => STUCK_AFTER,
    };
    trouble.is_read && !trouble.is_data_lost && trouble.waited >= limit
}

fn culprit(survey: &Survey<'_>, info: &GroupSurvey<'_>, trouble: &Trouble) -> Culprit {
    if trouble.is_data_lost {
        return Culprit::LostData;
    }
    let leader = info.leader.map(|it| it.node);
    if let Some(leader) = leader.filter(|it| trouble.unreachable.contains(it)) {
        // A node that has just stopped counts as alive for a few seconds.
        return match survey.controller.silence(survey.now, leader) < STUCK_AFTER / 2 {
            true => Culprit::Link(leader),
            false => Culprit::Node(leader),
        };
    }
    let has_bad_disk = |held: &&ReplicaSurvey<'_>| {
        held.is_alive() && (held.is_blocked || survey.nodes[held.site].is_stalled())
    };
    let voters = || info.replicas.iter().filter(|it| it.role == Role::Voter);
    let able = voters().filter(|held| held.serves() && !has_bad_disk(held));
    let lacks_quorum = able.count() * 2 <= voters().count();
    let bad = || voters().filter(has_bad_disk);
    let of_leader = bad().find(|held| Some(held.node) == leader);
    match of_leader.or_else(|| bad().find(|_| lacks_quorum)) {
        Some(held) => Culprit::Disk(held.node),
        None => leader.map_or(Culprit::NoLeader, Culprit::Node),
    }
}

fn reason(culprit: Culprit, problems: &[&MountProblem]) -> HealthReason {
    let volumes = volumes(problems);
    let regions = abridged(regions(problems));
    let longest = problems.iter().map(|it| it.trouble.waited).max();
    let seconds = longest.unwrap_or_default().as_secs();
    match culprit {
        Culprit::Disk(node) => HealthReason::CallsWaitForDisk {
            volumes,
            seconds,
            node,
        },
        Culprit::Node(node) => HealthReason::CallsWaitForNode {
            volumes,
            seconds,
            node,
            regions,
        },
        Culprit::Link(node) => {
            let hosts = SortedSet::from_iter(problems.iter().map(|it| &it.mount.host));
            let hosts: List<&String> = abridged(hosts.into_iter().collect());
            HealthReason::CallsWaitForLink {
                volumes,
                seconds,
                node,
                hosts: alloc::format!("{hosts}"),
            }
        }
        Culprit::LostData => HealthReason::DataUnreadable { volumes, regions },
        Culprit::NoLeader => HealthReason::CallsWaitForLeader {
            volumes,
            seconds,
            regions,
        },
    }
}

fn volumes(problems: &[&MountProblem]) -> List<Name> {
    let names = SortedSet::from_iter(problems.iter().map(|it| &it.mount.volume));
    abridged(names.into_iter().cloned().map(Name).collect())
}

fn regions(problems: &[&MountProblem]) -> Vec<GroupId> {
    let regions = SortedSet::from_iter(problems.iter().map(|it| it.trouble.region));
    regions.into_iter().collect()
}
