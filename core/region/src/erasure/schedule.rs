//! Decides when a region's leader scans its records, probes its holders and runs tasks, and how large a task is.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::erasure::ShardId;
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::ChunkState;
use polyfs_schema::time::{Instant, Now, Timestamp};

use super::roster::Roster;
use super::survey::Survey;

/// A region that changes is scanned eight times per `--erasure-after`, within these bounds.
const SCAN_PAUSE_MIN: Duration = Duration::from_millis(500);
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The pause grows by this much for each shard of the region.
const SCAN_PAUSE_PER_SHARD: Duration = Duration::from_micros(200);
/// Holders are probed this often, or more rarely so that a node asks about 200 shards per second.
const PROBE_PAUSE_MIN: Duration = Duration::from_secs(30);
const PROBE_PAUSE_PER_SHARD: Duration = Duration::from_millis(5);
const PROBE_RETRY: Duration = Duration::from_secs(10);
/// The pause after a failed turn doubles within these bounds.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The most blocks in one task.
const BATCH_MAX: usize = 16;
/// A batch grows while it takes less than this, and shrinks when it takes twice as long.
const BATCH_TIME: Duration = Duration::from_millis(1500);

/// Why a region wants a turn, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Shards must be rebuilt or moved.
    Repair,
    /// Probes, marks, seals, and moves out of crowded zones.
    Routine,
}

/// The result of a task. The result of a turn is the greatest of its tasks'.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// It had no data to move.
    Done,
    /// It must be tried again.
    Failed,
    /// It changed at least one block.
    Progressed,
}

/// What one leadership of a region remembers between scans. None of it is replicated.
#[derive(Debug, Default)]
pub struct Schedule {
    /// The roster's revision at the last scan.
    revision: Option<u64>,
    /// The applied index before that scan; `None` if its tasks have been tried since.
    index: Option<u64>,
    scan_at: Instant,
    cold_at: Option<Timestamp>,
    work: Option<Priority>,
    last_turn: Instant,
    backoff: Duration,
    shards: u64,
    /// When to probe each holder.
    probe_at: SortedMap<NodeId, Instant>,
    missing: BTreeSet<ShardId>,
}

impl Schedule {
    /// Whether a scan could find anything new. `index` is the region's last applied entry.
    #[must_use]
    pub fn is_scan_due(&self, now: Now, roster: &Roster, index: u64) -> bool {
        // No scan yields so late a time, unless the clock has been set back since.
        let is_stale = |at: Timestamp| {
            roster
                .policies()
                .values()
                .all(|it| at.is_far_after(now.wall + *it + *it))
        };
        let has_changed = self.index != Some(index)
            || self
                .cold_at
                .is_some_and(|at| at <= now.wall || is_stale(at));
        self.revision != Some(roster.revision()) || has_changed && now.mono >= self.scan_at
    }

    /// Records a scan that began after the entry `index` was applied.
    pub fn scanned(&mut self, now: Instant, roster: &Roster, index: u64, survey: &Survey) {
        (self.revision, self.index) = (Some(roster.revision()), Some(index));
        self.cold_at = survey.cold_at;
        self.missing.clone_from(&survey.missing);
        self.shards = survey.report.shards.values().sum();
        let shortest = roster.policies().values().min();
        let pause = shortest.map_or(SCAN_PAUSE_MAX, |it| {
            (*it / 8).clamp(SCAN_PAUSE_MIN, SCAN_PAUSE_MAX)
        });
        self.scan_at = now + pause + times(SCAN_PAUSE_PER_SHARD, self.shards);
        // A repair that keeps failing must not starve the other regions.
        let is_repair = self.backoff.is_zero() && survey.has_repairs;
        let priority = if is_repair {
            Priority::Repair
        } else {
            Priority::Routine
        };
        self.work = survey.tasks.first().map(|_| priority);
        // A holder that returns is probed at once, because its disk may have been restored from a backup.
        let holders = survey.report.shards.keys().filter(|it| roster.serves(**it));
        self.probe_at = holders
            .map(|it| (*it, self.probe_at.get(it).copied().unwrap_or(now)))
            .collect();
    }

    /// The region's rank among those that want a turn, if it wants one. The least goes first.
    #[must_use]
    pub fn rank(&self, now: Instant) -> Option<(Priority, Instant)> {
        let probe = self
            .probe_at
            .values()
            .any(|at| *at <= now)
            .then_some(Priority::Routine);
        Some((self.work.or(probe)?, self.last_turn))
    }

    /// Records the end of a turn.
    pub fn finished(&mut self, now: Instant, outcome: Outcome) {
        self.last_turn = now;
        if self.work.take().is_some() || outcome == Outcome::Failed {
            self.index = None;
        }
        let backoff = core::mem::take(&mut self.backoff);
        match outcome {
            Outcome::Done => {}
            Outcome::Progressed => self.scan_at = now,
            Outcome::Failed => {
                self.backoff = (backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
                self.scan_at = now + self.backoff;
                // The cause may be shards that are not yet known to be missing.
                self.probe_all_at(self.scan_at);
            }
        }
    }

    /// Sets the time of the next probe of every holder.
    pub fn probe_all_at(&mut self, at: Instant) {
        self.probe_at.values_mut().for_each(|it| *it = at);
    }

    /// The holders to probe now. They are returned again soon unless [`Self::probed`] follows.
    pub fn take_probes(&mut self, now: Instant) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (node, at) in self.probe_at.iter_mut().filter(|(_, at)| **at <= now) {
            *at = now + PROBE_RETRY;
            due.push(*node);
        }
        due
    }

    /// Records a holder's response. `led_shards` counts the shards of all regions that this node leads.
    pub fn probed(
        &mut self,
        now: Instant,
        node: NodeId,
        states: impl IntoIterator<Item = (ShardId, ChunkState)>,
        led_shards: u64,
    ) {
        for (id, state) in states {
            match state {
                ChunkState::Whole => self.missing.remove(&id),
                ChunkState::Absent | ChunkState::Damaged => self.missing.insert(id),
            };
        }
        let pause = times(PROBE_PAUSE_PER_SHARD, led_shards).max(PROBE_PAUSE_MIN);
        self.probe_at.insert(node, now + pause);
    }

    /// The shards that are known to be missing or damaged.
    #[must_use]
    pub const fn missing(&self) -> &BTreeSet<ShardId> {
        &self.missing
    }

    /// The number of shards at the last scan.
    #[must_use]
    pub const fn shards(&self) -> u64 {
        self.shards
    }
}

fn times(each: Duration, count: u64) -> Duration {
    each * u32::try_from(count).unwrap_or(u32::MAX)
}

/// Sizes a node's tasks by their duration, so that clients never queue long behind shards on a slow link or disk.
#[derive(Debug)]
pub struct Pacer {
    batch: usize,
}

impl Default for Pacer {
    fn default() -> Self {
        Self { batch: 2 }
    }
}

impl Pacer {
    /// The number of blocks for the next task.
    #[must_use]
    pub const fn batch(&self) -> usize {
        self.batch
    }

    /// Records a task on this many blocks, and returns the pause before the next.
    pub fn finished(&mut self, blocks: usize, outcome: Outcome, elapsed: Duration) -> Duration {
        if elapsed > BATCH_TIME * 2 {
            self.batch = self.batch.min(blocks / 2).max(1);
        } else if elapsed < BATCH_TIME && outcome == Outcome::Progressed {
            self.batch = self.batch.max(blocks * 2).min(BATCH_MAX);
        }
        (elapsed / 4).min(BATCH_TIME)
    }
}
