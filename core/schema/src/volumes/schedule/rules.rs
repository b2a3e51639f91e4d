//! The limits and text of schedules, and which snapshots belong to them.

use alloc::format;
use alloc::string::String;
use core::fmt;
use core::time::Duration;

use crate::ids::VolumeId;
use crate::schedule::{Interval, Schedule};
use crate::snapshot::SNAPSHOTS_MAX;
use crate::snapshot::{NewSnapshot, SnapshotInfo};
use crate::time::Timestamp;

const DAY: u32 = 24 * 60 * 60;
const RULES_MAX: usize = 8;
const KEPT_MAX: usize = 1000;
// Each rule takes its next snapshot before it removes its oldest.
const _: () = assert!(KEPT_MAX + RULES_MAX < SNAPSHOTS_MAX);

impl Interval {
    /// The length of one period.
    pub const fn duration(self) -> Duration {
        Duration::from_secs(self.0 as u64)
    }

    /// The number of the period that contains a time. Periods count from a Monday, 00:00 UTC.
    pub fn period(self, at: Timestamp) -> i64 {
        at.seconds
            .saturating_add(i64::from(3 * DAY))
            .div_euclid(self.0.max(1).into())
    }

    /// The request for a snapshot. Its nonce is the interval, whereas that of a manual snapshot is random.
    pub fn snapshot(self, volume: VolumeId, date: &str) -> NewSnapshot {
        NewSnapshot {
            volume,
            name: format!("auto-{self}-{date}"),
            nonce: self.0.into(),
            is_temporary: false,
        }
    }
}

impl SnapshotInfo {
    /// The interval for which a schedule took this snapshot. `None` for a manual one, whatever its name.
    #[must_use]
    pub fn interval(&self) -> Option<Interval> {
        let interval = Interval(self.nonce.try_into().ok()?);
        self.name
            .starts_with(&format!("auto-{interval}-"))
            .then_some(interval)
    }
}

/// In the largest unit that divides it, such as `90m`. This text is part of stored names.
impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(DAY, 'd'), (3600, 'h'), (60, 'm')];
        let (seconds, unit) = units
            .into_iter()
            .find(|it| self.0.is_multiple_of(it.0))
            .unwrap_or((1, 's'));
        write!(f, "{}{unit}", self.0 / seconds)
    }
}

impl Schedule {
    /// Checks the limits.
    ///
    /// # Errors
    /// The limit that it exceeds.
    pub fn check(&self) -> Result<(), String> {
        if self.0.len() > RULES_MAX {
            Err(format!("a schedule has at most {RULES_MAX} rules"))
        } else if self.0.keys().any(|it| !(1..=366 * DAY).contains(&it.0)) {
            Err("an interval is from 1s to 366d".into())
        } else if self.0.values().any(|keep| *keep == 0) {
            Err("each rule keeps at least 1 snapshot; `none` turns the schedule off".into())
        } else if self
            .0
            .values()
            .map(|keep| usize::from(*keep))
            .sum::<usize>()
            > KEPT_MAX
        {
            Err(format!("a schedule keeps at most {KEPT_MAX} snapshots"))
        } else {
            Ok(())
        }
    }
}

/// As the command line takes it, such as `1h:24,1d:7` or `none`.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }
        for (index, (interval, keep)) in self.0.iter().enumerate() {
            write!(f, "{}{interval}:{keep}", if index > 0 { "," } else { "" })?;
        }
        Ok(())
    }
}
