//! Limits how fast background work wakes regions, each of which then costs CPU time and memory for ten seconds.

use std::time::Duration;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

/// A region that was visited this recently is still awake.
const AWAKE_FOR: Duration = Duration::from_secs(5);
/// The regions that may be woken at once, so that a small cluster never waits.
const BURST: u32 = 64;

/// A token bucket for the first visits to regions.
pub(crate) struct VisitPacer {
    interval: Duration,
    state: Mutex<State>,
    turn: futures::lock::Mutex<()>,
}

#[derive(Default)]
struct State {
    /// When the bucket is full again.
    full_at: Instant,
    /// The latest visit to each region, which may be in the future.
    visits: SortedMap<GroupId, Instant>,
    /// When the expired visits are next removed.
    prune_at: Instant,
}

impl VisitPacer {
    pub(crate) fn new(regions_per_second: u32) -> Self {
        Self {
            interval: Duration::from_secs(1) / regions_per_second,
            state: Mutex::default(),
            turn: futures::lock::Mutex::new(()),
        }
    }

    /// The time between first visits after the burst.
    pub(crate) const fn interval(&self) -> Duration {
        self.interval
    }

    /// Lets one visit wait at a time, so that each sees the current load.
    pub(crate) async fn turn(&self) -> futures::lock::MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// Schedules a visit, and returns the time until it is due.
    pub(crate) fn reserve(&self, now: Instant, group: GroupId) -> Duration {
        let mut state = self.state.lock();
        if now >= state.prune_at {
            state.visits.retain(|_, at| now < *at + AWAKE_FOR);
            state.prune_at = now + AWAKE_FOR;
        }
        let wait = match state.visits.get(&group).copied() {
            Some(at) if now < at + AWAKE_FOR => at.since(now),
            Some(_) | None => {
                state.full_at = state.full_at.max(now) + self.interval;
                state
                    .full_at
                    .since(now)
                    .saturating_sub(self.interval * BURST)
            }
        };
        state.visits.insert(group, now + wait);
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_first_visits_beyond_the_burst_wait() {
        let pacer = VisitPacer::new(10);
        let wait = |group| pacer.reserve(Instant(0), GroupId(group)).as_millis();
        assert!((1..=64).all(|group| wait(group) == 0));
        assert_eq!([65, 66, 1, 65].map(wait), [100, 200, 0, 100]);
        let later = Instant(0) + Duration::from_secs(1);
        assert_eq!(pacer.reserve(later, GroupId(67)), Duration::ZERO);
    }

    #[test]
    fn expired_visits_are_removed() {
        let pacer = VisitPacer::new(10);
        for second in 0..=100 {
            pacer.reserve(Instant(0) + Duration::from_secs(second), GroupId(second));
        }
        assert_eq!(pacer.state.lock().visits.len(), 5);
    }
}
