//! Decides how much time a part gets.
//!
//! First each part gets its share. The time that is then left is divided among the unfinished parts.

use std::time::Duration;

/// Without `--budget`, no extra time is given beyond this.
pub(super) const DEFAULT_TOTAL: Duration = Duration::from_secs(12 * 3600);

/// The budget of one part. Builds do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PartBudget {
    /// The default. It counts over all commands of a run, so that the early parts cannot take every slice.
    Share(Duration),
    /// `--part-budget`. It counts within one command, and is never extended.
    Cap(Duration),
}

impl PartBudget {
    /// The time for a part that has used `spent` in earlier commands.
    pub(super) const fn remaining(self, spent: Duration) -> Duration {
        match self {
            Self::Share(time) => time.saturating_sub(spent),
            Self::Cap(time) => time,
        }
    }

    /// The time for repeating failed items, which must be possible after the share is used up.
    pub(super) const fn for_retries(self) -> Duration {
        match self {
            Self::Share(_) => Duration::MAX,
            Self::Cap(time) => time,
        }
    }
}

/// The time that `--budget` leaves.
pub(super) fn total_left(total: Option<Duration>, elapsed: Duration) -> Duration {
    total.map_or(Duration::MAX, |total| total.saturating_sub(elapsed))
}

/// The extra time for the first of `parts` unfinished parts.
pub(super) fn extra(total: Option<Duration>, elapsed: Duration, parts: usize) -> Duration {
    let left = total.unwrap_or(DEFAULT_TOTAL).saturating_sub(elapsed);
    left / u32::try_from(parts.max(1)).unwrap_or(u32::MAX)
}

/// Parses a positive time such as `90s` or `2h50m`.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let parsed = text.parse::<jiff::SignedDuration>().ok();
    parsed
        .and_then(|time| Duration::try_from(time).ok())
        .filter(|time| !time.is_zero())
        .ok_or_else(|| format!("`{text}` is not a positive time; write 90s, 45m or 2h50m"))
}
