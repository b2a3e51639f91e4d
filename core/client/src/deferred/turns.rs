//! Makes concurrent callers take turns by region, so that their changes share batches.
//!
//! The queue commits in order, and a batch ends where the region changes. Threads that work in different regions would
//! therefore get a batch for each change. The order of concurrent calls is the mount's to choose, so it holds back those
//! that would end the queue's last *run*: its consecutive changes in one region.

use alloc::collections::VecDeque;
use core::time::Duration;

use polyfs_schema::deferred::CHANGES_MAX;
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

/// Turns begin once this many runs are uncommitted.
const RUNS_MAX: usize = 4;
/// They go on for as long as the runs have this many changes.
const LONG_RUN: usize = 16;
/// A turn ends after this long without a change.
const PAUSE: Duration = Duration::from_millis(5);
/// The longest wait for one run.
const TURN_MAX: Duration = Duration::from_millis(50);
/// A single thread gains nothing by waiting. After each wait in vain, twice as many runs begin at once, up to this many.
const PASSES_MAX: u32 = 256;

/// The first call that waits for the last run to end.
#[derive(Clone, Copy, Debug)]
struct Wait {
    since: Instant,
    /// The run's length at that time.
    length: usize,
}

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The region of the last run.
    region: Option<GroupId>,
    /// The lengths of the last three runs, newest first.
    lengths: [usize; 3],
    last_change: Instant,
    /// The number of the last change of each run that may be uncommitted.
    ends: VecDeque<u64>,
    wait: Option<Wait>,
    /// The runs that may still begin without a wait, and how many the last wait in vain has allowed.
    passes: u32,
    passes_granted: u32,
}

impl Turns {
    /// Records the queue's newest change.
    pub(super) fn note(&mut self, region: Option<GroupId>, number: u64, now: Instant) {
        if self.region == region {
            self.ends.pop_back();
        } else {
            self.begin_run(region);
        }
        self.ends.push_back(number);
        self.lengths[0] += 1;
        self.last_change = now;
    }

    fn begin_run(&mut self, region: Option<GroupId>) {
        match self.wait.take() {
            Some(wait) if wait.length == self.lengths[0] => {
                self.passes_granted = (2 * self.passes_granted).clamp(1, PASSES_MAX);
                self.passes = self.passes_granted;
            }
            Some(_) => self.passes_granted = 0,
            None => self.passes = self.passes.saturating_sub(1),
        }
        self.region = region;
        self.lengths = [0, self.lengths[0], self.lengths[1]];
    }

    /// Forgets the runs that have committed.
    pub(super) fn settle(&mut self, committed: u64) {
        while self.ends.pop_front_if(|end| *end <= committed).is_some() {}
    }

    /// If a change in this region must wait, when it should be tried again at the latest.
    pub(super) fn wait_until(&mut self, region: Option<GroupId>, now: Instant) -> Option<Instant> {
        let [length, earlier @ ..] = self.lengths;
        let is_contended = self.ends.len() >= RUNS_MAX || earlier.iter().all(|it| *it >= LONG_RUN);
        let is_growing = length < CHANGES_MAX && now < self.last_change + PAUSE;
        if region == self.region || self.passes > 0 || !is_contended || !is_growing {
            return None;
        }
        let wait = self.wait.get_or_insert(Wait { since: now, length });
        let end = (self.last_change + PAUSE).min(wait.since + TURN_MAX);
        (now < end).then_some(end)
    }
}
