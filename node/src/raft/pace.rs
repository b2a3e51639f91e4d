//! How fast a node sends snapshots, all together: moves leave disks and network to applications.
//!
//! Owns the rate and whose turn it is.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_core::time::Instant;

/// See the module. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Pace(Arc<Mutex<Turns>>);

#[derive(Debug, Default)]
struct Turns {
    /// 0 before the master has said any: no limit.
    bytes_per_second: u64,
    /// What was sent so far takes until then.
    busy_until: Instant,
}

impl Pace {
    pub(crate) fn set(&self, bytes_per_second: u64) {
        let mut turns = self.0.lock();
        if turns.bytes_per_second != bytes_per_second {
            let busy_until = Instant::default();
            *turns = Turns {
                bytes_per_second,
                busy_until,
            };
        }
    }

    /// How long to wait before so many bytes are sent.
    pub(super) fn wait_for(&self, bytes: usize, now: Instant) -> Duration {
        let mut turns = self.0.lock();
        let micros = (bytes as u64 * 1_000_000).checked_div(turns.bytes_per_second);
        let begins = turns.busy_until.max(now);
        turns.busy_until = begins + Duration::from_micros(micros.unwrap_or(0));
        begins.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_share_the_rate_and_save_nothing_up() {
        let (pace, now, second) = (Pace::default(), Instant(1), Duration::from_secs(1));
        assert_eq!(pace.wait_for(1 << 30, now), Duration::ZERO);
        pace.set(1000);
        let waits = |now| [(); 3].map(|()| pace.wait_for(1000, now));
        assert_eq!(waits(now), [0, 1, 2].map(|turn| second * turn));
        assert_eq!(
            waits(now + second * 60),
            [0, 1, 2].map(|turn| second * turn)
        );
    }
}
