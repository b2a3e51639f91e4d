//! Paces a copy while programs on the same mount wait for commits (docs/design/fairness.md).
//!
//! A commit cannot overtake a log entry, and it waits in every queue that the copy fills. So the copy is sent in small
//! pieces, and only as many at once as complete without much queueing.

use core::time::Duration;

use polyfs_schema::limits::{COMMITS_EXPECTED_FOR, PAGE_BYTES, SHORT_BYTES_MAX};
use polyfs_schema::time::Instant;

/// Nodes take anything shorter for a commit.
const SMALL_BYTES: usize = 128 << 10;
/// The piece of a large window. Such pieces are bulk data, so commits overtake them.
const LARGE_BYTES: usize = SHORT_BYTES_MAX + 2 * PAGE_BYTES;
/// One piece on each of two hops, and one on the disks.
const WINDOW_MIN: usize = 3 * SMALL_BYTES;
const SMALL_WINDOW_MAX: usize = 8 * SMALL_BYTES;
const WINDOW_MAX: usize = 32 * LARGE_BYTES;
/// A piece may take this much longer than the fastest, plus a quarter.
const QUEUEING: Duration = Duration::from_millis(5);
/// The measurement starts again after this time, since a longer path looks like a queue.
const MEASURE_EVERY: Duration = Duration::from_secs(10);

/// How one file sends its new chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pace {
    /// A long write is cut into equal pieces of at least this size.
    pub(super) piece_bytes: usize,
    /// The most pieces in flight.
    pub(super) pieces: usize,
}

impl Pace {
    /// Whether a write of this size is paced. Shorter ones may be commits themselves.
    pub(super) const fn covers(bytes: usize) -> bool {
        bytes >= SMALL_BYTES - PAGE_BYTES
    }
}

/// A delay-based window.
#[derive(Debug, Default)]
pub(crate) struct CopyPacer {
    commits_until: Instant,
    /// The window's bytes above [`WINDOW_MIN`].
    growth: usize,
    /// The latency of the fastest piece, and when the measurement began.
    fastest: Option<(Duration, Instant)>,
}

impl CopyPacer {
    /// Records that a program waits for a short write.
    pub(super) fn note_commit(&mut self, now: Instant) {
        self.commits_until = now + COMMITS_EXPECTED_FOR;
    }

    /// `None` while no commits are expected.
    pub(super) fn pace(&self, now: Instant) -> Option<Pace> {
        let window = WINDOW_MIN + self.growth;
        let piece_bytes = match window <= SMALL_WINDOW_MAX {
            true => SMALL_BYTES,
            false => LARGE_BYTES,
        };
        (now < self.commits_until).then_some(Pace {
            piece_bytes,
            pieces: window / piece_bytes,
        })
    }

    /// Records a write of a growing file that was submitted at `submitted` and has ended.
    pub(crate) fn completed(&mut self, now: Instant, submitted: Instant, bytes: usize) {
        if now >= self.commits_until || !Pace::covers(bytes) || bytes >= 2 * LARGE_BYTES {
            return;
        }
        let expired = |(_, began): &mut (_, Instant)| now.since(*began) >= MEASURE_EVERY;
        if self.fastest.take_if(expired).is_some() {
            self.growth = 0;
        }
        let took = now.since(submitted);
        let (fastest, _) = self.fastest.get_or_insert((took, now));
        *fastest = took.min(*fastest);
        let target = *fastest + *fastest / 4 + QUEUEING;
        // Over one round trip, the window changes in proportion to the error.
        let step = bytes as u128 * took.abs_diff(target).as_nanos() / took.max(target).as_nanos();
        let step = usize::try_from(step).unwrap_or(bytes);
        self.growth = match took < target {
            true => (self.growth + step).min(WINDOW_MAX - WINDOW_MIN),
            false => self.growth.saturating_sub(step),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copies beside commits over two hops of `megabits`, with `fixed_ms` for round trips and syncs. Returns the link's
    /// use in percent, and the mean time that a piece is queued.
    fn copy(
        pacer: &mut CopyPacer,
        now: &mut Instant,
        megabits: u64,
        fixed_ms: u64,
    ) -> (u128, Duration) {
        let sending = |bytes: usize| Duration::from_nanos(bytes as u64 * 8000 / megabits);
        let (began, mut busy, mut queued, mut rounds) = (*now, Duration::ZERO, Duration::ZERO, 0);
        while now.since(began) < MEASURE_EVERY * 2 {
            pacer.note_commit(*now);
            let pace = pacer.pace(*now).expect("commits are expected");
            let window = sending(pace.piece_bytes * pace.pieces);
            let alone = sending(pace.piece_bytes * 2) + Duration::from_millis(fixed_ms);
            let submitted = *now;
            *now = submitted + alone.max(window);
            for _ in 0..pace.pieces {
                pacer.completed(*now, submitted, pace.piece_bytes);
            }
            busy += window;
            queued += window.saturating_sub(alone);
            rounds += 1;
        }
        (
            busy.as_micros() * 100 / now.since(began).as_micros(),
            queued / rounds,
        )
    }

    #[test]
    fn a_copy_uses_most_of_any_link_and_queues_little() {
        for (megabits, fixed_ms) in [
            (10, 60),
            (200, 1),
            (200, 12),
            (200, 130),
            (1000, 1),
            (1000, 12),
        ] {
            let mut pacer = CopyPacer::default();
            let (percent, queued) = copy(&mut pacer, &mut Instant(0), megabits, fixed_ms);
            let alone = Duration::from_millis(fixed_ms + 2200 / megabits);
            assert!(
                percent >= 70,
                "{megabits} Mbit/s, {fixed_ms} ms: {percent}%"
            );
            assert!(
                queued <= alone / 4 + QUEUEING,
                "{megabits} Mbit/s, {fixed_ms} ms: {queued:?}"
            );
        }
    }

    #[test]
    fn a_longer_path_slows_the_copy_only_until_the_next_measurement() {
        let (mut pacer, mut now) = (CopyPacer::default(), Instant(0));
        copy(&mut pacer, &mut now, 200, 1);
        copy(&mut pacer, &mut now, 200, 130);
        assert!(copy(&mut pacer, &mut now, 200, 130).0 >= 70);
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
