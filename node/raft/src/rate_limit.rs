//! Limits the total rate at which a node sends snapshots, so that moves leave disks and network to applications.
//!
//! Senders reserve consecutive time slots.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_schema::time::Instant;

/// A waiting sender notices a new rate within this time.
const RECHECK: Duration = Duration::from_secs(1);

/// A node's rate limiter. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RateLimiter(Arc<Mutex<Schedule>>);

#[derive(Debug, Default)]
struct Schedule {
    /// 0, meaning no limit, until the master has set a rate.
    bytes_per_second: u64,
    /// The end of the last reservation.
    busy_until: Instant,
}

/// A time slot for sending some bytes.
#[derive(Debug)]
pub(super) struct Reservation {
    bytes: usize,
    /// The rate at which it was reserved.
    bytes_per_second: u64,
    begins: Instant,
}

impl RateLimiter {
    /// Sets the rate.
    pub fn set(&self, bytes_per_second: u64) {
        let mut schedule = self.0.lock();
        if schedule.bytes_per_second != bytes_per_second {
            let busy_until = Instant::default();
            *schedule = Schedule {
                bytes_per_second,
                busy_until,
            };
        }
    }

    /// Waits until this many bytes may be sent.
    pub async fn admit(&self, runtime: &impl Runtime, bytes: usize) {
        let mut slot = self.reserve(bytes, runtime.now().mono);
        while let Some(pause) = self.pause(&mut slot, runtime.now().mono) {
            runtime.sleep(pause).await;
        }
    }

    /// Reserves the next slot for this many bytes.
    pub(super) fn reserve(&self, bytes: usize, now: Instant) -> Reservation {
        let mut schedule = self.0.lock();
        let bytes_per_second = schedule.bytes_per_second;
        let micros = (bytes as u64 * 1_000_000).checked_div(bytes_per_second);
        let begins = schedule.busy_until.max(now);
        schedule.busy_until = begins + Duration::from_micros(micros.unwrap_or(0));
        Reservation {
            bytes,
            bytes_per_second,
            begins,
        }
    }

    /// How long to wait before calling again; `None` once the slot has begun. After a change of rate it is reserved
    /// again.
    pub(super) fn pause(&self, slot: &mut Reservation, now: Instant) -> Option<Duration> {
        if self.0.lock().bytes_per_second != slot.bytes_per_second {
            *slot = self.reserve(slot.bytes, now);
        }
        (slot.begins > now).then(|| slot.begins.since(now).min(RECHECK))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_share_the_rate_without_bursts() {
        let (pace, now, second) = (RateLimiter::default(), Instant(1), Duration::from_secs(1));
        assert_eq!(pace.pause(&mut pace.reserve(1 << 30, now), now), None);
        pace.set(1000);
        let waits = |now| [(); 3].map(|()| pace.reserve(1000, now).begins.since(now));
        assert_eq!(waits(now), [0, 1, 2].map(|slot| second * slot));
        assert_eq!(
            waits(now + second * 60),
            [0, 1, 2].map(|slot| second * slot)
        );
    }

    /// At a mistyped rate of 1 KiB/s, one piece reserves 17 minutes.
    #[test]
    fn a_waiting_sender_continues_when_the_rate_is_raised() {
        let (pace, now) = (RateLimiter::default(), Instant(1));
        pace.set(1 << 10);
        let [_, mut next] = [(); 2].map(|()| pace.reserve(1 << 20, now));
        assert_eq!(pace.pause(&mut next, now), Some(RECHECK));
        pace.set(1 << 30);
        assert_eq!(pace.pause(&mut next, now + RECHECK), None);
    }
}
