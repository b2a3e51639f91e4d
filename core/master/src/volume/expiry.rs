//! When a master purges a removed volume. A wall clock alone is not trusted with that: it may be wrong, or jump.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::volume::VolumeRecord;

use super::catalog::RETENTION;

/// Leaves time to correct a clock that was wrong from the start.
const WAIT_MIN: Duration = Duration::from_secs(60 * 60);

/// A purge that is later than this suggests a wrong clock, now or at the removal.
const OVERDUE_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// For each removed volume, its revision and its earliest and latest purge by this process's monotonic clock.
#[derive(Debug, Default)]
pub struct Expiry(SortedMap<VolumeId, (u64, [Instant; 2])>);

impl Expiry {
    /// Whether a volume's retention has ended by both clocks, or has passed in full on the monotonic one.
    /// Call it periodically for every volume.
    pub fn is_due(&mut self, now: Now, id: VolumeId, record: &VolumeRecord) -> bool {
        let known = self
            .0
            .remove(&id)
            .filter(|(revision, _)| *revision == record.revision);
        let Some(purge_at) = record.phase.purge_at() else {
            return false;
        };
        let left = u64::try_from(purge_at.seconds.saturating_sub(now.wall.seconds)).unwrap_or(0);
        let first = now.mono + Duration::from_secs(left).clamp(WAIT_MIN, RETENTION);
        let [earliest, latest] = known.map_or([first, now.mono + RETENTION], |(_, it)| it);
        self.0.insert(id, (record.revision, [earliest, latest]));
        let is_plausible = now.wall <= purge_at + OVERDUE_MAX;
        purge_at <= now.wall && is_plausible && earliest <= now.mono || latest <= now.mono
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::volume::Phase;

    #[test]
    fn a_clock_that_jumps_ahead_does_not_shorten_the_retention() {
        let (mut expiry, mut now) = (Expiry::default(), Now::default());
        let phase = Phase::Removed {
            purge_at: now.wall + RETENTION,
        };
        let record = VolumeRecord {
            phase,
            ..VolumeRecord::plain("db".into())
        };
        assert!(!expiry.is_due(now, VolumeId(2), &record));
        now.wall = now.wall + RETENTION * 2;
        for is_due in [false, true] {
            now.mono = now.mono + RETENTION / 2;
            assert_eq!(expiry.is_due(now, VolumeId(2), &record), is_due);
            assert!(!Expiry::default().is_due(now, VolumeId(2), &record));
        }
    }

    #[test]
    fn a_wrong_clock_neither_hastens_nor_delays_a_purge() {
        let day = |number| Now::default().wall + RETENTION * number;
        for (purge_day, today, hours) in [(366, 0, 24), (1, 365, 24), (1, 3, 1)] {
            let record = VolumeRecord {
                phase: Phase::Removed {
                    purge_at: day(purge_day),
                },
                ..VolumeRecord::plain("db".into())
            };
            let mut expiry = Expiry::default();
            let purged = (0..100).find(|hour| {
                let passed = Duration::from_secs(hour * 3600);
                let (mono, wall) = (Instant(0) + passed, day(today) + passed);
                expiry.is_due(Now { mono, wall }, VolumeId(2), &record)
            });
            assert_eq!(purged, Some(hours), "purged at the wrong hour");
        }
    }
}
