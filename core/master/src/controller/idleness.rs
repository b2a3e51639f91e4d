//! Skips the detached passes of a cluster in which nothing changes.
//!
//! Without new inputs, a pass decides something new only when a timer has expired. The pause between passes is a fraction
//! of the time since the last change, so no timer is late by much more than that fraction.
//!
//! An entry of the master's log counts as a change through the report of the master group's leader.

use core::time::Duration;

use polyfs_schema::status::Vitals;
use polyfs_schema::time::Instant;

const IDLE_TIME_PART: u32 = 8;
/// This bounds the delay for inputs that do not count as changes, such as a disk's free bytes.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The times of the last change and the last pass.
#[derive(Clone)]
pub(super) struct Idleness {
    changed: Instant,
    last_pass: Instant,
    /// The numbers of live and dead nodes. Silence is the only change that no input announces.
    census: (usize, usize),
}

impl Idleness {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            changed: now,
            last_pass: now,
            census: (0, 0),
        }
    }

    pub(super) const fn note_change(&mut self, now: Instant) {
        self.changed = now;
    }

    /// Returns whether a pass is needed, and if so records it.
    pub(super) fn admits_pass(&mut self, now: Instant, census: (usize, usize)) -> bool {
        if core::mem::replace(&mut self.census, census) != census {
            self.changed = now;
        }
        let pause = (now.since(self.changed) / IDLE_TIME_PART).min(PAUSE_MAX);
        let is_due = now.since(self.last_pass) >= pause;
        if is_due {
            self.last_pass = now;
        }
        is_due
    }
}

/// Whether a node has restarted, or its disk has become or ceased to be stalled, full or within its margin.
pub(super) fn is_significant(before: &Vitals, after: &Vitals) -> bool {
    let summary = |it: &Vitals| {
        let is_full = it.free_bytes() <= it.headroom_bytes();
        (it.boot, it.log_stalled, is_full, it.spare_bytes() == 0)
    };
    summary(before) != summary(after)
}
