//! When a request may be sent: the pauses between its attempts, and between writes to one key.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// The waits of a client. Tests shorten them.
#[derive(Clone, Copy)]
pub(super) struct Timing {
    /// The pause before the first retry. It doubles with each further one.
    pub first_pause: Duration,
    pub longest_pause: Duration,
    /// How long a throttled request is retried.
    pub patience: Duration,
    /// Cloudflare R2 and Google Cloud Storage accept one write to a key per second.
    pub write_interval: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            first_pause: Duration::from_millis(150),
            longest_pause: Duration::from_secs(15),
            patience: Duration::from_secs(300),
            write_interval: Duration::from_secs(1),
        }
    }
}

impl Timing {
    /// The pause after `retries` earlier ones. The jitter keeps concurrent requests from returning together.
    pub(super) fn pause(&self, retries: u32) -> Duration {
        let pause = self.first_pause * (1 << retries.min(16));
        pause
            .min(self.longest_pause)
            .mul_f64(rand::random_range(0.5..1.0))
    }
}

/// Spaces the writes to each key.
pub(super) struct WritePacer {
    interval: Duration,
    /// When each recent write ended. The server cannot have seen it later than that.
    written: Mutex<BTreeMap<String, Instant>>,
}

impl WritePacer {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            written: Mutex::default(),
        }
    }

    /// The time until the key may be written.
    pub(super) fn delay(&self, key: &str) -> Duration {
        let ended = self.written.lock().get(key).copied();
        ended.map_or(Duration::ZERO, |at| {
            self.interval.saturating_sub(at.elapsed())
        })
    }

    /// Blocks until the key may be written. Returns whether that took any time.
    pub(super) fn wait(&self, key: &str) -> bool {
        let delay = self.delay(key);
        thread::sleep(delay);
        !delay.is_zero()
    }

    /// Notes the end of a write, also a failed one.
    pub(super) fn record(&self, key: &str) {
        let (mut written, now) = (self.written.lock(), Instant::now());
        written.retain(|_, at| now.duration_since(*at) < self.interval);
        written.insert(key.to_owned(), now);
    }
}
