//! Decides how many directory leases are requested ahead of a tree walk.
//!
//! Only a walk that changes the directories which it enters earns credits, and unused leases stop further requests.

use core::time::Duration;

use polyfs_collections::SortedSet;
use polyfs_schema::deferred::AHEAD_DIRS_MAX;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;

/// Credits end after this long without a lease that earns more.
const CREDIT_LIFE: Duration = Duration::from_secs(2);
/// The credits for a lease that a call has waited for, and for one that was there in time.
const MISS_CREDITS: usize = 2;
const HIT_CREDITS: usize = 3;
/// So one changed directory is not a walk.
const CREDITS_MIN: usize = 2 * MISS_CREDITS;

#[derive(Debug, Default)]
pub(super) struct LeaseCredits {
    credits: usize,
    until: Instant,
    /// Leases that were requested ahead, under which nothing has changed.
    unused: SortedSet<Ino>,
    /// The walk has advanced since the last look.
    is_due: bool,
    /// Requests in flight.
    pub(super) requests: usize,
}

impl LeaseCredits {
    fn earn(&mut self, now: Instant, credits: usize) {
        let kept = if now < self.until { self.credits } else { 0 };
        self.credits = (kept + credits).min(AHEAD_DIRS_MAX);
        (self.until, self.is_due) = (now + CREDIT_LIFE, true);
    }

    /// A call waits for the lease on a directory that a walk has entered.
    pub(super) fn on_miss(&mut self, now: Instant) {
        self.earn(now, MISS_CREDITS);
    }

    /// The first change under a lease.
    pub(super) fn on_first_use(&mut self, now: Instant, dir: Ino) {
        if self.unused.remove(&dir) {
            self.earn(now, HIT_CREDITS);
        }
    }

    pub(super) const fn on_listing(&mut self) {
        self.is_due = true;
    }

    /// How many leases to request now. `is_pending` tells whether a directory's lease is held or requested.
    pub(super) fn available(&mut self, now: Instant, is_pending: impl Fn(Ino) -> bool) -> usize {
        if self.requests > 0 || !core::mem::take(&mut self.is_due) || now >= self.until {
            return 0;
        }
        self.unused.retain(|dir| is_pending(*dir));
        let runs_low = self.credits >= CREDITS_MIN && self.unused.len() <= self.credits / 3;
        if runs_low { self.credits } else { 0 }
    }

    pub(super) fn spend(&mut self, dir: Ino) {
        self.credits = self.credits.saturating_sub(1);
        self.unused.insert(dir);
    }
}
