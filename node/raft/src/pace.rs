//! How fast a node sends snapshots, all together: moves leave disks and network to applications.
//!
//! Owns the rate and whose turn it is.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_schema::time::Instant;

/// Who waits for its turn notices another rate within this.
const LOOK: Duration = Duration::from_secs(1);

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

/// When some bytes may be sent.
#[derive(Debug)]
pub(super) struct Turn {
    bytes: usize,
    /// The rate under which it was booked.
    bytes_per_second: u64,
    begins: Instant,
}

impl Pace {
    pub fn set(&self, bytes_per_second: u64) {
        let mut turns = self.0.lock();
        if turns.bytes_per_second != bytes_per_second {
            let busy_until = Instant::default();
            *turns = Turns {
                bytes_per_second,
                busy_until,
            };
        }
    }

    /// Waits until this many bytes of shards may be sent.
    pub async fn admit(&self, runtime: &impl Runtime, bytes: usize) {
        let mut turn = self.book(bytes, runtime.now().mono);
        while let Some(pause) = self.pause(&mut turn, runtime.now().mono) {
            runtime.sleep(pause).await;
        }
    }

    /// Takes the next turn for so many bytes.
    pub(super) fn book(&self, bytes: usize, now: Instant) -> Turn {
        let mut turns = self.0.lock();
        let bytes_per_second = turns.bytes_per_second;
        let micros = (bytes as u64 * 1_000_000).checked_div(bytes_per_second);
        let begins = turns.busy_until.max(now);
        turns.busy_until = begins + Duration::from_micros(micros.unwrap_or(0));
        Turn {
            bytes,
            bytes_per_second,
            begins,
        }
    }

    /// How long to wait before asking again; `None` when the turn has come. Under another rate it is booked anew.
    pub(super) fn pause(&self, turn: &mut Turn, now: Instant) -> Option<Duration> {
        if self.0.lock().bytes_per_second != turn.bytes_per_second {
            *turn = self.book(turn.bytes, now);
        }
        (turn.begins > now).then(|| turn.begins.since(now).min(LOOK))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_share_the_rate_and_save_nothing_up() {
        let (pace, now, second) = (Pace::default(), Instant(1), Duration::from_secs(1));
        assert_eq!(pace.pause(&mut pace.book(1 << 30, now), now), None);
        pace.set(1000);
        let waits = |now| [(); 3].map(|()| pace.book(1000, now).begins.since(now));
        assert_eq!(waits(now), [0, 1, 2].map(|turn| second * turn));
        assert_eq!(
            waits(now + second * 60),
            [0, 1, 2].map(|turn| second * turn)
        );
    }

    /// At a mistyped KiB a second one piece books 17 minutes.
    #[test]
    fn who_waits_under_a_low_rate_goes_on_when_it_is_raised() {
        let (pace, now) = (Pace::default(), Instant(1));
        pace.set(1 << 10);
        let [_, mut next] = [(); 2].map(|()| pace.book(1 << 20, now));
        assert_eq!(pace.pause(&mut next, now), Some(LOOK));
        pace.set(1 << 30);
        assert_eq!(pace.pause(&mut next, now + LOOK), None);
    }
}
