//! Paces a copy while programs wait for commits, on this mount or in a region that it writes to (docs/design/network.md#commits-beside-bulk-work).
//!
//! A commit cannot overtake a log entry, and it waits in every queue that the copy fills. So the mount measures how fast the
//! copy can go, and then sends small pieces at a part of that rate. Queueing delay would be a worse signal: the jitter of disks
//! and networks looks the same.

use core::time::Duration;

use polyfs_schema::limits::{COMMITS_EXPECTED_FOR, PAGE_BYTES, SHORT_BYTES_MAX};
use polyfs_schema::time::Instant;

/// Nodes take anything shorter for a commit.
const SMALL_BYTES: usize = 128 << 10;
/// The piece of a large window. Such pieces are bulk data, so commits overtake them.
const LARGE_BYTES: usize = SHORT_BYTES_MAX + 2 * PAGE_BYTES;
/// One piece on each of two hops, and one on the disks.
const WINDOW_MIN: usize = 3 * SMALL_BYTES;
/// Other mounts' commits do not pass this mount's queue, so a further piece may wait there.
const REMOTE_WINDOW_MIN: usize = WINDOW_MIN + SMALL_BYTES;
const SMALL_WINDOW_MAX: usize = 8 * SMALL_BYTES;
/// A measurement ends after so many bytes, or so much time with pieces in flight.
const SAMPLE: (u128, Duration) = (8 << 20, Duration::from_secs(1));
const MEASURE_EVERY: Duration = Duration::from_secs(10);
/// How long a leader's report of commits lasts. The copy returns to that region only after some stripes in others.
const REMOTE_COMMITS_FOR: Duration = Duration::from_secs(10);
/// The copy's share of the measured rate.
const RATE_PERCENT: u128 = 75;
/// From so many bytes per second, a large piece delays a commit too little to limit the window.
const FAST_RATE: u128 = 32 << 20;

/// How one file sends its new chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::content) struct Pace {
    /// A long write is cut into equal pieces of at least this size.
    pub(super) piece_bytes: usize,
    /// The most pieces in flight.
    pub(in crate::content) pieces: usize,
}

impl Pace {
    /// Whether a write of this size is paced. Shorter ones may be commits themselves.
    pub(in crate::content) const fn covers(bytes: usize) -> bool {
        bytes >= SMALL_BYTES - PAGE_BYTES
    }
}

/// The result of a measurement.
#[derive(Clone, Copy, Debug)]
struct Measured {
    at: Instant,
    /// In bytes per second.
    rate: u128,
    /// The smoothed latency of the pieces that were submitted since.
    latency: Duration,
}

/// A window that holds a copy to [`RATE_PERCENT`] of its rate.
#[derive(Debug, Default)]
pub(crate) struct CopyPacer {
    /// Commits are expected on this mount until then.
    local_until: Instant,
    /// The same on any mount.
    commits_until: Instant,
    /// The bytes and the time of the measurement in progress.
    sample: (u128, Duration),
    /// The same of the last write, if none was in flight before it. A lone write shows the latency of a path, not its rate.
    lone: Option<(u128, Duration)>,
    last_completion: Instant,
    measured: Option<Measured>,
}

impl CopyPacer {
    /// Records that a program waits for a short write.
    pub(in crate::content) fn note_commit(&mut self, now: Instant) {
        self.local_until = now + COMMITS_EXPECTED_FOR;
        self.commits_until = self.commits_until.max(self.local_until);
    }

    /// Records a leader's report that other mounts commit in its region.
    pub(crate) fn note_remote_commits(&mut self, now: Instant) {
        self.commits_until = now + REMOTE_COMMITS_FOR;
    }

    /// `None` while no commits are expected.
    pub(super) fn pace(&self, now: Instant) -> Option<Pace> {
        let slow = self.current(now).filter(|it| it.rate < FAST_RATE);
        let window_min = match now < self.local_until {
            true => WINDOW_MIN,
            false => REMOTE_WINDOW_MIN,
        };
        let window = slow.map_or(usize::MAX, |it| {
            let bytes = it.rate * RATE_PERCENT / 100 * it.latency.as_micros() / 1_000_000;
            usize::try_from(bytes).unwrap_or(usize::MAX).max(window_min)
        });
        let piece_bytes = match window <= SMALL_WINDOW_MAX {
            true => SMALL_BYTES,
            false => LARGE_BYTES,
        };
        (now < self.commits_until).then_some(Pace {
            piece_bytes,
            pieces: window / piece_bytes,
        })
    }

    fn current(&self, now: Instant) -> Option<Measured> {
        self.measured.filter(|it| now.since(it.at) < MEASURE_EVERY)
    }

    /// Records a write of a growing file that was submitted at `submitted` and has succeeded.
    pub(crate) fn completed(&mut self, now: Instant, submitted: Instant, bytes: usize) {
        if now >= self.commits_until || !Pace::covers(bytes) {
            return;
        }
        let busy = now.since(submitted.max(self.last_completion));
        let follows = submitted < core::mem::replace(&mut self.last_completion, now);
        self.measured = self.current(now);
        if let Some(measured) = &mut self.measured {
            if submitted >= measured.at {
                measured.latency = (measured.latency * 7 + now.since(submitted)) / 8;
            }
            return;
        }
        if !follows {
            self.lone = Some((bytes as u128, busy));
            return;
        }
        let first = self.lone.take().unwrap_or_default();
        let bytes = self.sample.0 + first.0 + bytes as u128;
        let time = self.sample.1 + first.1 + busy;
        self.sample = (bytes, time);
        if bytes >= SAMPLE.0 || time >= SAMPLE.1 {
            self.sample = (0, Duration::ZERO);
            self.measured = Some(Measured {
                at: now,
                rate: bytes * 1_000_000 / time.as_micros().max(1),
                latency: Duration::ZERO,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copies for 30 s beside commits, over two hops of `megabits`. Round trips and syncs take `fixed_ms`, and three times as
    /// long in every other round. Returns the link's use, and the share of rounds with a queue, in percent.
    fn copy(megabits: u64, fixed_ms: u64) -> (u128, u64) {
        let sending = |bytes: usize| Duration::from_nanos(bytes as u64 * 8000 / megabits);
        let (mut pacer, began) = (CopyPacer::default(), Instant(0));
        let (mut now, mut busy, mut queued, mut rounds) = (began, Duration::ZERO, 0, 0);
        while now.since(began) < MEASURE_EVERY * 3 {
            pacer.note_commit(now);
            let pace = pacer.pace(now).expect("commits are expected");
            let (pieces, submitted) = (pace.pieces.min(16), now);
            let window = sending(pace.piece_bytes * pieces);
            let fixed = Duration::from_millis(fixed_ms * (1 + rounds % 2 * 2));
            let alone = sending(pace.piece_bytes * 2) + fixed;
            now = submitted + alone.max(window);
            pacer.note_commit(now);
            for _ in 0..pieces {
                pacer.completed(now, submitted, pace.piece_bytes);
            }
            busy += window;
            queued += u64::from(window > alone + sending(pace.piece_bytes));
            rounds += 1;
        }
        let used = busy.as_micros() * 100 / now.since(began).as_micros();
        (used, queued * 100 / rounds)
    }

    #[test]
    fn a_copy_uses_most_of_a_slow_link_and_rarely_queues() {
        for (megabits, fixed_ms) in [(20, 30), (200, 1), (200, 6), (200, 30)] {
            let (used, queued) = copy(megabits, fixed_ms);
            assert!(
                used >= 60 && queued <= 20,
                "{megabits} Mbit/s, {fixed_ms} ms: {used}% used, {queued}% queued"
            );
        }
    }

    #[test]
    fn a_copy_fills_a_fast_link() {
        assert_eq!(copy(1000, 6).0, 100);
    }

    #[test]
    fn lone_writes_do_not_make_a_link_slow() {
        let (mut pacer, mut now) = (CopyPacer::default(), Instant(0));
        for _ in 0..200 {
            let submitted = now;
            now = now + Duration::from_millis(12);
            pacer.note_commit(now);
            pacer.completed(now, submitted, SMALL_BYTES);
        }
        assert_eq!(pacer.pace(now).map(|it| it.piece_bytes), Some(LARGE_BYTES));
    }

    #[test]
    fn a_copy_without_commits_is_not_paced() {
        let (mut pacer, now) = (CopyPacer::default(), Instant(0));
        assert_eq!(pacer.pace(now), None);
        pacer.note_commit(now);
        assert!(pacer.pace(now).is_some());
        assert_eq!(pacer.pace(now + COMMITS_EXPECTED_FOR), None);
    }
}
