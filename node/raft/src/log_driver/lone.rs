//! Decides which payloads go into the log although they are large enough for an extent.
//!
//! That saves a commit the extent's sync, but the bytes are written twice. So it is for lone commits and not for streams,
//! whose payloads share their syncs.

use std::time::Duration;

use polyfs_schema::time::Instant;
use polyfs_store::wal::Ticket;

/// Candidates that arrive faster than this are a stream, even if the disk finishes each before the next.
const BYTES_PER_SECOND_MAX: u64 = 32 << 20;
/// They may run ahead of that rate by this much, which is about 1 MiB.
const BURST: Duration = Duration::from_millis(32);

/// The recent candidates of one node.
#[derive(Debug, Default)]
pub(super) struct LonePayloads {
    /// The most bytes that may wait for the log together; zero while the feature level allows none.
    bytes_max: usize,
    /// The bytes admitted since all earlier ones were durable, and the last of their records.
    unsynced: (usize, Ticket),
    /// When the candidates so far would have arrived at the highest rate.
    due: Instant,
}

impl LonePayloads {
    pub(super) fn allow(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Records an append with so many bytes of large payloads, and returns whether it is alone.
    pub(super) fn offer(&mut self, now: Instant, bytes: usize, durable: Ticket) -> bool {
        if bytes > self.bytes_max {
            return false;
        }
        let cost = Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_SECOND_MAX);
        self.due = (self.due.max(now) + cost).min(now + BURST * 2);
        if self.unsynced.1 <= durable {
            self.unsynced.0 = 0;
        }
        self.due <= now + BURST && self.unsynced.0 + bytes <= self.bytes_max
    }

    /// Records a large payload that was queued in the log.
    pub(super) fn logged(&mut self, bytes: usize, ticket: Ticket) {
        self.unsynced = (self.unsynced.0 + bytes, ticket);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 1,000 payloads of 64 KiB are logged, if each finds the last `depth` records unsynced.
    fn logged(interval_ms: u64, depth: u64) -> u64 {
        let (mut lone, mut count) = (LonePayloads::default(), 0_u64);
        lone.allow(256 << 10);
        for number in 0..1000 {
            let now = Instant(number * interval_ms * 1_000_000);
            if lone.offer(now, 64 << 10, Ticket(count.saturating_sub(depth))) {
                count += 1;
                lone.logged(64 << 10, Ticket(count));
            }
        }
        count
    }

    #[test]
    fn payloads_that_overlap_or_follow_closely_are_a_stream() {
        assert_eq!([logged(2, 0), logged(2, 1), logged(1, 0)], [1000, 4, 32]);
    }
}
