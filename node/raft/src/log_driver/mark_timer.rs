//! Decides when an idle log writes its mark in a batch of its own (P10).
//!
//! Every batch carries the mark, so that write is wasted if more records follow soon.

use std::time::Duration;

use openraft_rt::Instant;

/// The delay after an isolated batch.
const DELAY: Duration = Duration::from_millis(10);
/// The delay in a series of batches. It exceeds the interval at which a spare follower gets them.
const BUSY_DELAY: Duration = Duration::from_millis(64);
/// Batches that end at most this far apart form a series.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);

/// The delay during a trickle of batches, such as those of a mount's write-back.
const TRICKLE_DELAY: Duration = Duration::from_millis(1500);
/// A trickle begins when this many marks in a row were followed by a batch within that time.
const WASTED_MARKS_MAX: u32 = 4;

/// When the mark is due.
pub(super) struct MarkTimer<I> {
    due: I,
    /// When the last batch ended that was not written for the mark.
    last_batch: Option<I>,
    /// The marks that were due since the log last rested for [`TRICKLE_DELAY`].
    marks: u32,
}

impl<I: Instant> MarkTimer<I> {
    pub(super) fn new() -> Self {
        Self {
            due: I::now() + DELAY,
            last_batch: None,
            marks: 0,
        }
    }

    pub(super) fn due(&self) -> I {
        self.due
    }

    /// Records that a batch has ended. `was_idle` if this timer caused it, and `needs_room` if the log is nearly full.
    pub(super) fn written(&mut self, was_idle: bool, needs_room: bool) {
        let now = I::now();
        let previous = match was_idle {
            true => None,
            false => self.last_batch.replace(now),
        };
        let follows = |span| previous.is_some_and(|at| now < at + span);
        self.marks = match was_idle {
            true => self.marks.saturating_add(1),
            false if follows(TRICKLE_DELAY) => self.marks,
            false => 0,
        };
        let delay = match follows(BUSY_INTERVAL) {
            // A purged segment is reusable only after another batch.
            _ if self.marks >= WASTED_MARKS_MAX && !was_idle && !needs_room => TRICKLE_DELAY,
            true => BUSY_DELAY,
            false => DELAY,
        };
        self.due = now + delay;
    }
}
