//! Finds the voters that lag behind their leaders.
//!
//! Lag is a time, because a count of entries says nothing about their size or the link. Each voter that is behind gets a
//! target: the leader's last index at that moment. It lags from missing one target until it reaches another in time.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{NodeId, ReplicaId};
use polyfs_schema::messages::HealthReason;
use polyfs_schema::time::Instant;

use super::survey::{ReplicaSurvey, Survey};
use super::{ALIVE_WITHIN, NAMED_MAX};

/// Well above the delay of batching plus the interval of heartbeats.
const LAG_MAX: Duration = Duration::from_secs(5);
/// A large cluster's passes can be further apart than [`LAG_MAX`]. A voter that has reached its target between two of them
/// is blamed for this much of the gap, and forgiven up to [`LAG_MAX`] of the rest.
const BLAMED_GAP: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
struct Target {
    index: u64,
    since: Instant,
    /// The last pass that did not find it reached.
    open_at: Instant,
    /// The previous target was reached late.
    is_late: bool,
    /// There was a previous target.
    follows_another: bool,
    /// It includes the entry with which the group has gained the voters that it lacked.
    has_new_voters: bool,
}

impl Target {
    fn is_missed(&self, now: Instant, held: &ReplicaSurvey<'_>) -> bool {
        let is_reached = held.member.is_some_and(|it| it.matched >= self.index);
        let forgiven = match is_reached {
            true => now.since(self.open_at + BLAMED_GAP).min(LAG_MAX),
            false => Duration::ZERO,
        };
        now.since(self.since) > LAG_MAX + forgiven
    }
}

/// The targets of the voters that are behind.
#[derive(Clone)]
pub(super) struct Lag(SortedMap<ReplicaId, Target>);

impl Lag {
    pub(super) const NONE: Self = Self(SortedMap::new());

    /// The targets for the next pass.
    pub(super) fn next(&self, survey: &Survey<'_>) -> Self {
        let mut targets = SortedMap::new();
        for info in &survey.groups {
            let is_joint = info.leader.is_some_and(|it| it.report.joint);
            let is_growing = !is_joint && survey.lacks_recorded_voters(info);
            for held in &info.replicas {
                let old = self.0.get(&held.replica).copied();
                let open_at = survey.now;
                let kept = old.map(|old| Target { open_at, ..old });
                let target = match info.leader.zip(held.member) {
                    None => kept,
                    Some((leader, member))
                        if !(held.votes() || info.goal.is_everywhere)
                            || member.matched >= leader.report.last_log =>
                    {
                        None
                    }
                    Some((leader, member)) if old.is_some_and(|it| member.matched < it.index) => {
                        kept.map(|old| match is_growing && !old.has_new_voters {
                            true => Target {
                                index: leader.report.last_log,
                                has_new_voters: true,
                                ..old
                            },
                            false => old,
                        })
                    }
                    Some((leader, _)) => Some(Target {
                        index: leader.report.last_log,
                        since: survey.now,
                        open_at,
                        follows_another: old.is_some(),
                        has_new_voters: is_growing,
                        is_late: old.map_or_else(
                            || has_unknown_lag(survey, held),
                            |it| it.is_missed(survey.now, held),
                        ),
                    }),
                };
                targets.extend(target.map(|target| (held.replica, target)));
            }
        }
        Self(targets)
    }

    /// Whether a voter has yet to receive the change of membership that has made its group redundant.
    pub(super) fn lacks_new_voters(&self, held: &ReplicaSurvey<'_>) -> bool {
        let (target, matched) = (self.0.get(&held.replica), held.member.map(|it| it.matched));
        held.votes() && target.is_some_and(|it| it.has_new_voters && matched < Some(it.index))
    }

    /// Whether a voter would delay commits if its group had to rely on it.
    pub(super) fn is_lagging(&self, survey: &Survey<'_>, held: &ReplicaSurvey<'_>) -> bool {
        held.votes() && held.serves() && self.is_behind(survey, held)
    }

    /// Whether a voter or a copy lacks entries that are several seconds old.
    pub(super) fn is_behind(&self, survey: &Survey<'_>, held: &ReplicaSurvey<'_>) -> bool {
        let is_late = match self.0.get(&held.replica) {
            Some(target) => target.is_late || target.is_missed(survey.now, held),
            None => has_unknown_lag(survey, held),
        };
        is_late || held.is_outrun || held.received_bytes() > 0 && !held.is_caught_up
    }

    /// Whether a replica is known to keep up. That takes more evidence than not lagging does.
    pub(super) fn keeps_up(
        &self,
        survey: &Survey<'_>,
        held: &ReplicaSurvey<'_>,
        last_log: u64,
    ) -> bool {
        let matched = held.member.map_or(0, |it| it.matched);
        let target = self.0.get(&held.replica);
        let has_met_target =
            matched > 0 && target.is_some_and(|it| it.follows_another || matched >= it.index);
        // A voter that was behind when this master took over may have been stuck for any time.
        let behind_since = target.map_or(survey.now, |it| it.since);
        let is_recent = behind_since.since(survey.controller.since) >= ALIVE_WITHIN;
        let is_near = held.is_caught_up && (matched >= last_log || is_recent);
        (has_met_target || is_near) && !self.is_lagging(survey, held)
    }
}

/// A new master does not know since when a voter is far behind, or absent.
fn has_unknown_lag(survey: &Survey<'_>, held: &ReplicaSurvey<'_>) -> bool {
    let is_absent = !held.serves();
    match survey.has_all_heartbeats() {
        true => !held.is_caught_up && held.received_bytes() > 0,
        false => !held.is_caught_up || is_absent,
    }
}

/// Names the nodes with lagging voters. The size of a log's backlog is not reported, so whole regions are counted.
pub(super) fn reasons(survey: &Survey<'_>) -> Vec<HealthReason> {
    let mut nodes: SortedMap<NodeId, (usize, u64, u64)> = SortedMap::new();
    for info in &survey.groups {
        for held in info
            .replicas
            .iter()
            .filter(|held| survey.is_lagging(held) && !held.is_blocked)
        {
            let (count, bytes, rate) = nodes.entry(held.node).or_default();
            *count += 1;
            *bytes += info.bytes_left(held);
            *rate += survey.receive_rate(held).unwrap_or(0);
        }
    }
    let reason =
        |(node, (count, bytes, rate)): (NodeId, (usize, u64, u64))| HealthReason::NodeLagging {
            node,
            count,
            mebibytes: bytes.div_ceil(1 << 20),
            seconds: bytes.div_ceil(if rate > 0 {
                rate
            } else {
                survey.settings.move_rate
            }),
        };
    nodes.into_iter().take(NAMED_MAX).map(reason).collect()
}
