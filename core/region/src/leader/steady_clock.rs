//! Decides when a leader trusts its wall clock enough to expire records by it.

use core::time::Duration;

use polyfs_schema::time::{Instant, Now};

/// Leaves time to correct a clock that is wrong after a boot or a jump.
const PROBATION: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct SteadyClock {
    last: Option<Now>,
    /// The first reading, or the last jump.
    since: Instant,
}

impl SteadyClock {
    /// Takes a reading. Returns whether the wall clock has kept pace with the monotonic one for long enough.
    pub(super) fn observe(&mut self, now: Now) -> bool {
        let expected = self
            .last
            .replace(now)
            .map(|it| it.wall + now.mono.since(it.mono));
        if expected.is_none_or(|it| it.is_far_after(now.wall) || now.wall.is_far_after(it)) {
            self.since = now.mono;
        }
        now.mono.since(self.since) >= PROBATION
    }
}
