//! Monotonic time for timeouts, and wall-clock time for file timestamps.
//!
//! Callers pass time in as an argument. The clocks of different machines are never assumed to agree (P8).

use core::fmt;
use core::ops::{Add, Sub};
use core::time::Duration;

use serde::{Deserialize, Serialize};

/// Nanoseconds of a machine's boot-time clock (CLOCK_BOOTTIME, which includes suspend). Only comparable on the machine
/// that read it; never sent to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(pub u64);

impl Instant {
    /// The time from `earlier` to `self`, or zero when `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;
    fn add(self, span: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)),
        )
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;
    fn sub(self, span: Duration) -> Self {
        Self(
            self.0
                .saturating_sub(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)),
        )
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", Duration::from_nanos(self.0))
    }
}

/// A point of wall-clock time as a file carries it: seconds since 1970-01-01T00:00:00Z, negative before, and
/// nanoseconds in 0..1_000_000_000 counted forward from there (POSIX `struct timespec`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Timestamp {
    /// Whole seconds.
    pub seconds: i64,
    /// 0..1_000_000_000.
    pub nanos: u32,
}

impl Timestamp {
    /// Clocks that differ by up to this much are skewed, and times stay in order. Beyond it, one of them is wrong.
    pub const SKEW_MAX: Duration = Duration::from_secs(60);

    /// Whether `self` is later than `other` by more than [`Self::SKEW_MAX`].
    #[must_use]
    pub fn is_far_after(self, other: Self) -> bool {
        self > other && self > other + Self::SKEW_MAX
    }

    /// The time of a past event, or `now` if a wrong clock has dated it in the future.
    #[must_use]
    pub fn capped_at(self, now: Self) -> Self {
        if self.is_far_after(now) { now } else { self }
    }

    /// The timestamp for a change: the local time, or `seen` if that is at most 1 s ahead (P9). This keeps the times that
    /// one program observes monotonic.
    pub fn or_seen(self, seen: Self) -> Self {
        if seen > self && seen <= self + Duration::from_secs(1) {
            seen
        } else {
            self
        }
    }

    /// The time that precedes this one by `span`.
    #[must_use]
    pub fn earlier_by(self, span: Duration) -> Self {
        let whole = span.as_secs().saturating_add(1);
        let seconds = self.seconds.saturating_sub_unsigned(whole);
        Self { seconds, ..self } + Duration::from_secs(whole).saturating_sub(span)
    }

    /// The next representable point: one nanosecond later.
    #[must_use]
    pub fn next(self) -> Self {
        self + Duration::from_nanos(1)
    }
}

impl Add<Duration> for Timestamp {
    type Output = Self;
    fn add(self, span: Duration) -> Self {
        let nanos = self.nanos.saturating_add(span.subsec_nanos());
        let seconds = i64::try_from(span.as_secs()).unwrap_or(i64::MAX);
        Self {
            seconds: self
                .seconds
                .saturating_add(seconds)
                .saturating_add(i64::from(nanos / 1_000_000_000)),
            nanos: nanos % 1_000_000_000,
        }
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:09}", self.seconds, self.nanos)
    }
}

/// Both clocks of a machine, read together by a runtime and handed to a state machine with its input.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// Monotonic time, for timeouts.
    pub mono: Instant,
    /// Wall-clock time, for timestamps.
    pub wall: Timestamp,
}
