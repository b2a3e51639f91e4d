//! The longest delays of the last few seconds.

use core::time::Duration;

use polyfs_schema::time::Instant;

const SLOT: Duration = Duration::from_millis(250);
const SLOTS: u32 = 32;
/// A delay is forgotten after this time.
pub(super) const WINDOW: Duration = SLOT.saturating_mul(SLOTS);
/// A delay is repeated if so many slots have it. One hiccup is no fault.
const REPEATS: usize = 3;

/// The longest delay in each slot of the window.
#[derive(Debug, Default)]
pub(super) struct Gauge([(u64, Duration); SLOTS as usize]);

fn slot_of(now: Instant) -> u64 {
    now.0 / (u64::from(SLOT.subsec_nanos()))
}

impl Gauge {
    pub(super) fn record(&mut self, now: Instant, delay: Duration) {
        let slot = slot_of(now);
        let index = usize::try_from(slot % u64::from(SLOTS)).expect("below the number of slots");
        // A later slot replaces the entry, and the same one keeps the longer delay.
        self.0[index] = self.0[index].max((slot, delay));
    }

    /// Adds the delays of another gauge.
    pub(super) fn merge(&mut self, other: &Self) {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own = other.max(*own);
        }
    }

    fn within(&self, now: Instant, slots: u32) -> impl Iterator<Item = Duration> {
        let is_recent = move |slot: u64| slot + u64::from(slots) > slot_of(now);
        let recent = self.0.iter().filter(move |(slot, _)| is_recent(*slot));
        recent.map(|(_, delay)| *delay)
    }

    pub(super) fn longest(&self, now: Instant) -> Duration {
        self.within(now, SLOTS).max().unwrap_or_default()
    }

    /// The longest delay that was reached repeatedly.
    pub(super) fn repeated(&self, now: Instant) -> Duration {
        self.ranked(now)[REPEATS - 1]
    }

    /// The longest delays of different slots, in descending order.
    pub(super) fn ranked(&self, now: Instant) -> [Duration; REPEATS] {
        let mut longest = [Duration::ZERO; REPEATS];
        for mut delay in self.within(now, SLOTS) {
            for kept in &mut longest {
                (*kept, delay) = (delay.max(*kept), delay.min(*kept));
            }
        }
        longest
    }

    /// Whether the only delays that reach `late` are in the last quarter of the window.
    pub(super) fn has_begun(&self, now: Instant, late: Duration) -> bool {
        let count = |slots| self.within(now, slots).filter(|it| *it >= late).count();
        count(SLOTS) > 0 && count(SLOTS) == count(SLOTS / 4)
    }

    /// The repeated delay, if it is at least `late`, and the last half of the window was late too.
    pub(super) fn ongoing(&self, now: Instant, late: Duration) -> Option<Duration> {
        let continues = self.within(now, SLOTS / 2).any(|delay| delay >= late);
        Some(self.repeated(now)).filter(|delay| continues && *delay >= late)
    }
}
