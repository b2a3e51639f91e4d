//! When to list the target: often while it changes, and less often the longer it has been idle.

use std::time::Duration;

use polyfs_mirror::{Hint, Poll};
use polyfs_schema::time::Instant;

/// Listing the target delays the volume's changes by about this much.
pub(crate) const LISTING_SLICE: Duration = Duration::from_millis(300);

pub(crate) struct ListingSchedule {
    pause_min: Duration,
    /// The pause grows with the time since the target's last change, divided by `idle_divisor`, up to this.
    pause_idle: Duration,
    idle_divisor: u32,
    /// The pause is at least this multiple of a listing's duration.
    pause_factor: u32,
    /// What the current walk has taken and found.
    spent: Duration,
    hints: Vec<Hint>,
    /// When the last walk ended, and how long it took.
    last: (Instant, Duration),
    active: Instant,
}

impl ListingSchedule {
    /// A one-way mirror lists its target only to repair it. A server may charge for each listing.
    pub(crate) fn new(two_way: bool, is_directory: bool, now: Instant) -> Self {
        let (min, idle, idle_divisor, pause_factor) = match (two_way, is_directory) {
            (true, true) => (1, 10, 10, 5),
            (true, false) => (5, 60, 1, 5),
            (false, true) => (60, 60, 1, 100),
            (false, false) => (600, 600, 1, 100),
        };
        Self {
            pause_min: Duration::from_secs(min),
            pause_idle: Duration::from_secs(idle),
            idle_divisor,
            pause_factor,
            spent: Duration::ZERO,
            hints: Vec::new(),
            last: (now, Duration::ZERO),
            active: now,
        }
    }

    pub(crate) fn due(&self) -> Instant {
        let (ended, took) = self.last;
        let idle = ended.max(self.active).since(self.active) / self.idle_divisor;
        ended
            + idle
                .clamp(self.pause_min, self.pause_idle)
                .max(took * self.pause_factor)
    }

    /// Notes that a change has arrived from the target.
    pub(crate) const fn note_activity(&mut self, now: Instant) {
        self.active = now;
    }

    /// Adds a slice of a walk. Returns the hints only at the walk's end, so that a round sees both names of a rename.
    pub(crate) fn record(&mut self, started: Instant, now: Instant, poll: Poll) -> Vec<Hint> {
        // The machine may have been asleep.
        self.spent += now.since(started).min(LISTING_SLICE * 200);
        self.hints.extend(poll.hints);
        if !poll.finished {
            return Vec::new();
        }
        self.last = (now, std::mem::take(&mut self.spent));
        std::mem::take(&mut self.hints)
    }
}

#[cfg(test)]
mod tests {
    use polyfs_mirror::TreePath;

    use super::*;

    /// Lists `count` times, and returns the pauses in seconds.
    fn pauses(schedule: &mut ListingSchedule, count: usize) -> Vec<u64> {
        let list = |_| {
            let (last, now) = (schedule.last.0, schedule.due());
            schedule.record(
                now,
                now,
                Poll {
                    hints: Vec::new(),
                    finished: true,
                },
            );
            now.since(last).as_secs()
        };
        (0..count).map(list).collect()
    }

    #[test]
    fn an_idle_target_is_listed_less_often_until_it_changes() {
        let mut server = ListingSchedule::new(true, false, Instant(0));
        assert_eq!(pauses(&mut server, 7), [5, 5, 10, 20, 40, 60, 60]);
        server.note_activity(server.last.0 + Duration::from_secs(1));
        assert_eq!(pauses(&mut server, 1), [5]);
        let directory = pauses(&mut ListingSchedule::new(true, true, Instant(0)), 50);
        assert_eq!((directory[9], directory[49]), (1, 10));
    }

    #[test]
    fn hints_wait_for_the_end_of_their_walk() {
        let (mut schedule, now) = (ListingSchedule::new(true, true, Instant(0)), Instant(0));
        let hints = vec![Hint {
            path: TreePath::new("a").unwrap(),
            recursive: false,
        }];
        let [first, last] = [false, true].map(|finished| {
            schedule
                .record(
                    now,
                    now,
                    Poll {
                        hints: hints.clone(),
                        finished,
                    },
                )
                .len()
        });
        assert_eq!((first, last), (0, 2));
    }
}
