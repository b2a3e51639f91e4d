//! Keeps the threads that write a file synchronously in one write-back.
//!
//! When a write-back ends, its writers are about to send their next writes. If the next write-back began at once, they would
//! miss it, and each write would wait for two.

use core::time::Duration;

use polyfs_schema::time::Instant;

/// A write-back waits for at most the previous one's duration, divided by this.
const DELAY_DIVISOR: u32 = 8;
const DELAY_MAX: Duration = Duration::from_millis(5);
/// After a faster write-back, a timer's granularity would cost more than the wait saves.
const DURATION_MIN: Duration = Duration::from_millis(2);
/// With this much dirty data, an idle link costs more than another commit.
const BYTES_MAX: usize = 256 << 10;

/// The synchronous writes that a file's next write-back expects.
#[derive(Debug, Default)]
pub(in crate::content) struct GroupCommit {
    started: Instant,
    writers: usize,
    until: Instant,
}

impl GroupCommit {
    /// A write-back begins.
    pub(super) const fn on_started(&mut self, now: Instant) {
        (self.started, self.writers) = (now, 0);
    }

    /// It ends while `writers` wait for it or for the next.
    pub(super) fn on_finished(&mut self, now: Instant, writers: usize) {
        let duration = now.since(self.started);
        if duration >= DURATION_MIN {
            self.writers = writers;
            self.until = now + DELAY_MAX.min(duration / DELAY_DIVISOR);
        }
    }

    /// Until when a write-back for these writers and bytes waits for more.
    pub(super) fn delay(&self, now: Instant, writers: usize, bytes: usize) -> Option<Instant> {
        let is_incomplete = (1..self.writers).contains(&writers) && bytes < BYTES_MAX;
        (is_incomplete && now < self.until).then_some(self.until)
    }
}
