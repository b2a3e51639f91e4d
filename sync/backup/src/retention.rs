//! Decides which backups of a volume are kept.

use polyfs_schema::schedule::{Interval, Schedule};
use polyfs_schema::time::Timestamp;

/// Which backups to keep. The newest always stays.
///
/// It counts backups and not their age, so neither an outage nor a wrong clock expires any.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Retention {
    /// For each interval: the newest backup of so many periods that have one.
    pub rules: Schedule,
    /// So many of the newest backups.
    pub last: u32,
}

/// Applies a [`Retention`] to one volume's backups, newest first.
pub(crate) struct Sieve {
    last: u32,
    /// With how many more periods it keeps, and the latest of those that it has kept.
    rules: Vec<(Interval, u16, Option<i64>)>,
}

impl Sieve {
    pub(crate) fn new(retention: &Retention) -> Self {
        let rules = retention.rules.0.iter();
        Self {
            last: retention.last.max(1),
            rules: rules.map(|(every, keep)| (*every, *keep, None)).collect(),
        }
    }

    pub(crate) fn keeps(&mut self, created: Timestamp) -> bool {
        let mut is_kept = self.last > 0;
        self.last = self.last.saturating_sub(1);
        for (interval, left, latest) in &mut self.rules {
            let period = Some(interval.period(created));
            if *left > 0 && period != *latest {
                (*left, *latest, is_kept) = (*left - 1, period, true);
            }
        }
        is_kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        Vec::from_iter(hours.iter().copied().filter(|it| sieve.keeps(time(*it))))
    }

    #[test]
    fn each_rule_keeps_the_newest_backup_of_its_periods() {
        let hours = Vec::from_iter((0..75).rev());
        assert_eq!(kept(&[(1, 2), (24, 3)], 0, &hours), [74, 73, 71, 47]);
        assert_eq!(kept(&[(24, 2)], 2, &hours), [74, 73, 71]);
        assert_eq!(kept(&[], 0, &hours), [74]);
    }

    #[test]
    fn an_outage_or_a_wrong_clock_expires_nothing_more() {
        assert_eq!(kept(&[(24, 3)], 0, &[9000, 50, 25, 1]), [9000, 50, 25]);
        assert_eq!(kept(&[(24, 3)], 0, &[75, 9000, 25, 1]), [75, 9000, 25]);
    }
}
