//! Decides which backups of a volume are kept.

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{ClusterId, VolumeId};
use polyfs_schema::schedule::{Interval, Schedule};
use polyfs_schema::time::Timestamp;

/// Which backups to keep. The newest always stays.
///
/// It counts backups and not their age, so neither an outage nor a wrong clock expires any.
///
/// The rules count the backups of a name. The last backup of every earlier volume of that name also stays, because its
/// successor may not have its data.
#[derive(Clone, Debug, Default)]
pub struct Retention {
    /// For each interval: the newest backup of so many periods that have one.
    pub rules: Schedule,
    /// So many of the newest backups.
    pub last: u32,
}

/// For each period, the exclusion patterns of each backup that is kept for it.
type Periods = SortedMap<i64, Vec<Vec<String>>>;

/// Applies a [`Retention`] to the backups of one volume name, newest first.
pub(crate) struct Sieve {
    last: u32,
    /// With how many periods it keeps, and those that it has kept. A wrong clock can make a period recur.
    rules: Vec<(Interval, u16, Periods)>,
    /// The volumes whose last backup has been kept. A volume ID is unique only within its cluster.
    volumes: SortedSet<(ClusterId, VolumeId)>,
}

impl Sieve {
    pub(crate) fn new(retention: &Retention) -> Self {
        let rules = retention.rules.0.iter();
        Self {
            last: retention.last,
            rules: rules
                .map(|(every, keep)| (*every, *keep, Periods::new()))
                .collect(),
            volumes: SortedSet::new(),
        }
    }

    pub(crate) fn keeps(
        &mut self,
        created: Timestamp,
        volume: (ClusterId, VolumeId),
        exclude: &[String],
    ) -> bool {
        let is_last_of_volume = self.volumes.insert(volume);
        let mut is_kept = is_last_of_volume || self.last > 0;
        self.last = self.last.saturating_sub(1);
        for (interval, keep, periods) in &mut self.rules {
            let period = interval.period(created);
            if periods.len() < usize::from(*keep) || periods.contains_key(&period) {
                let newer = periods.entry(period).or_default();
                // A backup that omits more paths does not replace this one.
                if newer
                    .iter()
                    .all(|patterns| patterns.iter().any(|it| !exclude.contains(it)))
                {
                    newer.push(exclude.to_vec());
                    is_kept = true;
                }
            }
        }
        is_kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Another volume has the name from hour 101 to hour 199.
    fn kept(rules: &[(u32, u16)], last: u32, hours: &[i64]) -> Vec<i64> {
        let rules = rules
            .iter()
            .map(|(hours, keep)| (Interval(hours * 3600), *keep));
        let rules = Schedule(rules.collect());
        let mut sieve = Sieve::new(&Retention { rules, last });
        let time = |hour: i64| Timestamp {
            seconds: hour * 3600,
            nanos: 0,
        };
        let volume = |hour: i64| (ClusterId(1), VolumeId((101..200).contains(&hour).into()));
        let is_kept = |hour: &i64| sieve.keeps(time(*hour), volume(*hour), &[]);
        Vec::from_iter(hours.iter().copied().filter(is_kept))
    }

    #[test]
    fn each_rule_keeps_the_newest_backup_of_its_periods() {
        let hours = Vec::from_iter((0..75).rev());
        assert_eq!(kept(&[(1, 2), (24, 3)], 0, &hours), [74, 73, 71, 47]);
        assert_eq!(kept(&[(24, 2)], 2, &hours), [74, 73, 71]);
        assert_eq!(kept(&[], 0, &hours), [74]);
    }

    #[test]
    fn the_last_backup_of_a_replaced_volume_never_expires() {
        assert_eq!(kept(&[(24, 1)], 0, &[102, 101, 100, 99]), [102, 100]);
        assert_eq!(kept(&[(24, 2)], 0, &[120, 102, 100, 95]), [120, 102, 100]);
        assert_eq!(kept(&[(24, 1)], 0, &[144, 120, 100, 50]), [144, 100]);
        assert_eq!(kept(&[], 1, &[144, 120, 100, 50]), [144, 100]);
        // The first volume has its name back, so its earlier backups expire.
        assert_eq!(kept(&[], 1, &[200, 144, 120, 100]), [200, 144]);
    }

    #[test]
    fn an_outage_or_a_wrong_clock_expires_nothing_more() {
        assert_eq!(kept(&[(24, 3)], 0, &[9000, 50, 25, 1]), [9000, 50, 25]);
        assert_eq!(kept(&[(24, 3)], 0, &[75, 9000, 25, 1]), [75, 9000, 25]);
        assert_eq!(
            kept(&[(24, 3)], 0, &[75, 9001, 74, 9000, 25]),
            [75, 9001, 25]
        );
    }
}
