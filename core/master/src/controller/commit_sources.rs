//! Finds the machine that sends most of a region's commits. A leader on that machine saves each of them a round trip.
//!
//! Nothing here is replicated. Local volumes follow [their own rule](super::locality).

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;
use polyfs_schema::writer::CommitCount;

use super::PASS_INTERVAL;
use crate::state::TABLE_MAX;

/// A window with fewer commits is skipped. The deferred mtimes of a database are not worth a metadata failover.
const COMMITS_MIN: u64 = 30;
/// Without a [burst](CommitCount::BURST), a source is steady after this many windows in a row.
const STEADY_WINDOWS: u32 = 3;
/// A steady source is replaced only after this long without a window of its own. Each change doubles that, up to
/// [`DOUBLINGS_MAX`] times.
const HOLD: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u32 = 4;
/// A region is forgotten after this long without commits, and is then balanced like any other.
const MEMORY: Duration = Duration::from_secs(600);

/// The sources of one region, as boot IDs. `None` stands for several machines.
#[derive(Clone, Default)]
struct History {
    steady: Option<u128>,
    /// When `steady` was last the main source.
    confirmed: Option<Instant>,
    /// The main source of the last `windows` windows.
    candidate: Option<u128>,
    windows: u32,
    changes: u32,
    reported: Instant,
}

impl History {
    /// Returns whether the steady source has changed.
    fn add(&mut self, now: Instant, source: Option<u128>, commits: u64) -> bool {
        if source != self.candidate {
            (self.candidate, self.windows) = (source, 0);
        }
        (self.windows, self.reported) = (self.windows.saturating_add(1), now);
        let is_held = (self.confirmed).is_some_and(|at| now.since(at) < HOLD * (1 << self.changes));
        let is_busy = self.windows >= STEADY_WINDOWS || commits >= CommitCount::BURST.into();
        let changes = source != self.steady && is_busy && !is_held;
        if changes {
            self.steady = source;
            self.changes = (self.changes + 1).min(DOUBLINGS_MAX);
        }
        if source == self.steady {
            self.confirmed = Some(now);
        }
        changes
    }
}

/// The sources of the regions with recent commits.
#[derive(Clone)]
pub(super) struct CommitSources {
    regions: SortedMap<GroupId, History>,
    /// When a change last asked for a pass.
    hurried: Option<Instant>,
}

impl CommitSources {
    pub(super) const NONE: Self = Self {
        regions: SortedMap::new(),
        hurried: None,
    };

    /// Records one window of a node's regions. The counts of each region are adjacent. Returns whether a pass should follow
    /// at once: a steady source has changed, and none did so in the last [`PASS_INTERVAL`].
    pub(super) fn record(&mut self, now: Instant, counts: &[CommitCount]) -> bool {
        let mut has_changed = false;
        for counts in counts.chunk_by(|a, b| a.group == b.group) {
            let mut machines = SortedMap::<_, u64>::new();
            for count in counts {
                *machines.entry(count.machine).or_default() += u64::from(count.requests);
            }
            let (group, total) = (counts[0].group, machines.values().sum::<u64>());
            if total >= COMMITS_MIN
                && (self.regions.len() < TABLE_MAX || self.regions.contains_key(&group))
            {
                let main = machines.iter().find(|(_, it)| **it >= total - total / 4);
                let source = main.and_then(|(machine, _)| *machine);
                has_changed |= self
                    .regions
                    .entry(group)
                    .or_default()
                    .add(now, source, total);
            }
        }
        let is_due = has_changed && self.hurried.is_none_or(|at| now.since(at) >= PASS_INTERVAL);
        self.hurried = is_due.then_some(now).or(self.hurried);
        is_due
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.regions.retain(|_, it| now.since(it.reported) < MEMORY);
    }

    /// The boot ID of the machine that has steadily sent three quarters of a region's commits.
    pub(super) fn steady(&self, group: GroupId) -> Option<u128> {
        self.regions.get(&group)?.steady
    }
}
