//! Decides when the master takes and removes scheduled snapshots.
//!
//! The snapshots themselves are the only replicated progress, so a failover neither repeats nor skips one. Retention counts
//! snapshots in the order of their eras, so a wrong clock cannot expire them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::schedule::Interval;
use polyfs_schema::snapshot::{Era, Holder, NewSnapshot, SnapshotError, SnapshotInfo, VolumeEra};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::volume::Phase;

use super::catalog::SnapshotCatalog;
use crate::volume::Catalog;

/// The most snapshots in progress, and the most removals in one turn.
const AT_ONCE: usize = 16;
/// The pause after a failed snapshot.
const RETRY: Duration = Duration::from_secs(30);
/// The monotonic clock triggers a snapshot only when the wall clock is this late.
const GRACE: Duration = Duration::from_secs(2);

/// One rule of a volume that is ready, with its snapshots, oldest first.
struct Rule<'a> {
    volume: VolumeId,
    interval: Interval,
    keep: usize,
    taken: Vec<&'a SnapshotInfo>,
    /// When the volume's limit last removed snapshots.
    trimmed: Option<Timestamp>,
}

fn rules<'a>(volumes: &Catalog, snapshots: &'a SnapshotCatalog) -> Vec<Rule<'a>> {
    let mut rules = Vec::new();
    for (&volume, schedule) in volumes.schedules() {
        if volumes
            .get(volume)
            .is_some_and(|it| it.phase == Phase::Ready)
        {
            for (&interval, &keep) in &schedule.0 {
                let all = snapshots.table(volume).snapshots.values();
                let taken = all.filter(|it| it.interval() == Some(interval)).collect();
                rules.push(Rule {
                    volume,
                    interval,
                    keep: keep.into(),
                    trimmed: volumes
                        .snapshot_limits
                        .get(&volume)
                        .and_then(|it| it.trimmed),
                    taken,
                });
            }
        }
    }
    rules
}

/// The newest snapshot of a rule that this master has seen. An operator may have removed it since.
#[derive(Clone, Copy, Debug)]
struct Latest {
    era: Era,
    period: i64,
    seen: Instant,
}

/// One leadership's state of all schedules.
#[derive(Debug, Default)]
pub struct Scheduler {
    latest: SortedMap<(VolumeId, Interval), Latest>,
    running: SortedMap<VolumeId, NewSnapshot>,
    /// The volumes whose last attempt failed, and when.
    failed: SortedMap<VolumeId, Instant>,
}

impl Scheduler {
    /// The snapshots to take. Each is returned until [`Self::finished`]. `date` is the wall-clock time for their names.
    ///
    /// Each name ends in a number from `random`, so that its path in `.snapshots` cannot be guessed.
    pub fn due_with_random_names(
        &mut self,
        now: Now,
        date: &str,
        volumes: &Catalog,
        snapshots: &SnapshotCatalog,
        random: &dyn Fn() -> u64,
    ) -> Vec<NewSnapshot> {
        let suffix = || format!("-{:016x}", random());
        self.due_with_suffix(now, date, volumes, snapshots, &suffix)
    }

    pub(crate) fn due_with_suffix(
        &mut self,
        now: Now,
        date: &str,
        volumes: &Catalog,
        snapshots: &SnapshotCatalog,
        suffix: &dyn Fn() -> String,
    ) -> Vec<NewSnapshot> {
        self.latest.retain(|(volume, interval), _| {
            volumes
                .schedules()
                .get(volume)
                .is_some_and(|it| it.0.contains_key(interval))
        });
        self.failed
            .retain(|volume, _| volumes.schedules().contains_key(volume));
        let mut due = rules(volumes, snapshots);
        due.retain(|rule| self.is_due(now, rule));
        // A short interval must not starve the others.
        due.compact_sort_by_key(|rule| {
            self.latest
                .get(&(rule.volume, rule.interval))
                .map(|it| it.seen)
        });
        for Rule {
            volume, interval, ..
        } in due
        {
            let mut new = interval.snapshot(volume, date);
            new.name += &suffix();
            let is_paused = self
                .failed
                .get(&volume)
                .is_some_and(|at| now.mono.since(*at) < RETRY);
            if !is_paused
                && self.running.len() < AT_ONCE
                && snapshots.table(volume).named(&new.name).is_none()
            {
                self.running.entry(volume).or_insert(new);
            }
        }
        self.running.values().cloned().collect()
    }

    fn is_due(
        &mut self,
        now: Now,
        Rule {
            volume,
            interval,
            taken,
            trimmed,
            ..
        }: &Rule<'_>,
    ) -> bool {
        let key = (*volume, *interval);
        if let Some(newest) = taken.last().filter(|it| {
            self.latest
                .get(&key)
                .is_none_or(|known| known.era < it.id.era)
        }) {
            self.latest.insert(
                key,
                Latest {
                    era: newest.id.era,
                    period: interval.period(newest.created),
                    seen: now.mono,
                },
            );
        }
        let period = interval.period(now.wall);
        // A new master must not repeat what the limit has removed: that would expose the newest snapshot to it.
        if trimmed.is_some_and(|at| interval.period(at) == period) {
            let (era, seen) = (Era(0), now.mono);
            self.latest
                .entry(key)
                .or_insert(Latest { era, period, seen });
        }
        let Some(latest) = self.latest.get(&key) else {
            return true;
        };
        // Older snapshots count too, or masters whose clocks differ would take one at each failover.
        let is_covered =
            latest.period == period || taken.iter().any(|it| interval.period(it.created) == period);
        // A clock that was set back passes through covered periods.
        let is_overdue = now.mono.since(latest.seen) >= interval.duration() + GRACE;
        !is_covered || is_overdue
    }

    /// Ends a volume's attempt. Returns whether it is the first of a series of failures, which should be reported.
    pub fn finished(
        &mut self,
        now: Instant,
        volume: VolumeId,
        error: Option<&SnapshotError>,
    ) -> bool {
        self.running.remove(&volume);
        if matches!(error, None | Some(SnapshotError::NoVolume)) {
            self.failed.remove(&volume);
            return false;
        }
        self.failed.insert(volume, now).is_none()
    }

    /// The next snapshots that retention removes. A mounted one stays until it is unmounted.
    #[must_use]
    pub fn expired(volumes: &Catalog, snapshots: &SnapshotCatalog) -> Vec<VolumeEra> {
        let surplus = rules(volumes, snapshots).into_iter().flat_map(
            |Rule {
                 keep, mut taken, ..
             }| {
                taken.truncate(taken.len().saturating_sub(keep));
                taken
            },
        );
        let unmounted = surplus.filter(|it| {
            !it.holders
                .iter()
                .any(|holder| matches!(holder, Holder::Session(_)))
        });
        unmounted.map(|it| it.id).take(AT_ONCE).collect()
    }
}

#[cfg(test)]
mod tests;
