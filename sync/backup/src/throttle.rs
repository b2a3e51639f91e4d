//! Limits the bytes per second that all threads exchange with a target.

use std::io::{self, Read};
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Idle time earns credit up to this much, which makes up for late wake-ups.
const BURST: Duration = Duration::from_millis(100);
/// An upload is paced in pieces of this size.
const PIECE_BYTES: usize = 64 << 10;

pub(crate) struct Throttle {
    bytes_per_second: NonZeroU64,
    /// When the bytes reserved so far will have passed.
    free_at: Mutex<Instant>,
}

impl Throttle {
    pub(crate) const fn new(bytes_per_second: NonZeroU64, now: Instant) -> Self {
        Self {
            bytes_per_second,
            free_at: Mutex::new(now),
        }
    }

    /// Returns how long the caller must wait.
    fn reserve(&self, bytes: u64, now: Instant) -> Duration {
        let cost =
            Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / self.bytes_per_second);
        let mut free_at = self.free_at.lock();
        *free_at = now.max(*free_at) + cost;
        free_at.saturating_duration_since(now + BURST)
    }

    pub(crate) fn wait(&self, bytes: u64) {
        std::thread::sleep(self.reserve(bytes, Instant::now()));
    }
}

/// The content of an upload.
pub(crate) struct Paced<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) throttle: Option<&'a Throttle>,
}

impl Read for Paced<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut length = buffer.len().min(self.bytes.len());
        if let Some(throttle) = self.throttle.filter(|_| length > 0) {
            length = length.min(PIECE_BYTES);
            throttle.wait(length as u64);
        }
        self.bytes.read(&mut buffer[..length])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_share_the_rate_and_idle_time_earns_one_burst() {
        let start = Instant::now();
        let throttle = Throttle::new(NonZeroU64::new(1000).unwrap(), start);
        let waits = [(50, 0), (950, 0), (1000, 0), (1000, 60)].map(|(bytes, second)| {
            let now = start + Duration::from_secs(second);
            throttle.reserve(bytes, now).as_millis()
        });
        assert_eq!(waits, [0, 900, 1900, 900]);
    }
}
