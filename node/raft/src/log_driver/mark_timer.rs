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

/// When the mark is due.
pub(super) struct MarkTimer<I> {
    due: I,
    /// When the last batch ended that was not written for the mark.
    last_batch: Option<I>,
}

impl<I: Instant> MarkTimer<I> {
    pub(super) fn new() -> Self {
        Self {
            due: I::now() + DELAY,
            last_batch: None,
        }
    }

    pub(super) fn due(&self) -> I {
        self.due
    }

    /// Records that a batch has ended. `was_idle` if this timer caused it.
    pub(super) fn written(&mut self, was_idle: bool) {
        let now = I::now();
        let previous = match was_idle {
            true => None,
            false => self.last_batch.replace(now),
        };
        let is_busy = previous.is_some_and(|at| now < at + BUSY_INTERVAL);
        self.due = now + if is_busy { BUSY_DELAY } else { DELAY };
    }
}
