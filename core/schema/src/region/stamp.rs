//! The stamps of region clocks (P9): times with a generation in the high bits of their seconds.

use crate::time::Timestamp;

/// One generation spans the years 1970 to 2514. Linux's clock ends in 2262.
const GENERATION_SECONDS: i64 = 1 << 34;

/// The time in a stamp.
#[must_use]
pub const fn time_of(stamp: Timestamp) -> Timestamp {
    let seconds = stamp.seconds % GENERATION_SECONDS;
    Timestamp { seconds, ..stamp }
}

/// How often the clock had been set back before a stamp.
#[must_use]
pub const fn generation_of(stamp: Timestamp) -> i64 {
    stamp.seconds / GENERATION_SECONDS
}

/// The stamp of a time in a generation.
#[must_use]
pub const fn in_generation(generation: i64, time: Timestamp) -> Timestamp {
    let start = generation.saturating_mul(GENERATION_SECONDS);
    let seconds = start.saturating_add(time.seconds);
    Timestamp { seconds, ..time }
}
