//! Decides when the master takes and removes scheduled snapshots.
//!
//! The snapshots themselves are the only replicated progress, so a failover neither repeats nor skips one. Retention counts
//! snapshots in the order of their eras, so a wrong clock cannot expire them.

use alloc::format;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::schedule::Interval;
use polyfs_schema::snapshot::{Era, Holder, NewSnapshot, SnapshotError, SnapshotInfo, VolumeEra};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::volume::Phase;

use super::catalog::SnapshotCatalog;
use crate::volume::Catalog;

/// The most groups in progress, and the most removals in one turn.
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
    /// The groups in progress, each in the order of its volumes.
    running: Vec<Vec<NewSnapshot>>,
    /// The volumes whose last attempt failed, and when.
    failed: SortedMap<VolumeId, Instant>,
}

impl Scheduler {
    /// The groups of snapshots to take. Each snapshot is returned until [`Self::finished`]. `date` is the wall-clock time for
    /// their names.
    ///
    /// A group has up to `group_max` volumes that are due for the same interval. Each name ends in a number from `random`, so
    /// that its path in `.snapshots` cannot be guessed.
    pub fn due(
        &mut self,
        (now, date): (Now, &str),
        volumes: &Catalog,
        snapshots: &SnapshotCatalog,
        group_max: usize,
        random: &dyn Fn() -> u64,
    ) -> Vec<Vec<NewSnapshot>> {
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
        // The volumes that have failed form groups of their own, so that they delay no other.
        let mut groups: Vec<((Interval, bool), Vec<NewSnapshot>)> = Vec::new();
        for Rule {
            volume, interval, ..
        } in due
        {
            let mut new = interval.snapshot(volume, date);
            new.name += &format!("-{:016x}", random());
            let failed = self.failed.get(&volume);
            if failed.is_some_and(|at| now.mono.since(*at) < RETRY)
                || snapshots.table(volume).named(&new.name).is_some()
            {
                continue;
            }
            let key = (interval, failed.is_some());
            match groups.iter_mut().find(|it| it.0 == key) {
                Some((_, group)) => group.push(new),
                None => groups.push((key, [new].into())),
            }
        }
        // A group waits for all its volumes, and keeps them from later groups meanwhile.
        let mut busy = SortedSet::from_iter(self.running.iter().flatten().map(|it| it.volume));
        for ((interval, _), mut all) in groups {
            let running = self.running.iter().flatten();
            let running = running.filter(|it| it.nonce == u64::from(interval.0));
            let running = SortedSet::from_iter(running.map(|it| it.volume));
            all.retain(|it| !running.contains(&it.volume));
            all.compact_sort_by_key(|it| it.volume);
            for group in all.chunks(group_max) {
                let is_free = group.iter().all(|it| !busy.contains(&it.volume));
                busy.extend(group.iter().map(|it| it.volume));
                if is_free && self.running.len() < AT_ONCE {
                    self.running.push(group.to_vec());
                }
            }
        }
        self.running.clone()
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

    /// Ends a volume's attempt; the rest of its group goes on. Returns whether it is the first of a series of failures, which should be reported.
    pub fn finished(
        &mut self,
        now: Instant,
        volume: VolumeId,
        error: Option<&SnapshotError>,
    ) -> bool {
        self.running.retain_mut(|group| {
            group.retain(|it| it.volume != volume);
            !group.is_empty()
        });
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
