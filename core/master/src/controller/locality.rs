//! Finds the steady writer of each local volume, whose machine then gets the leaders and a replica of its pool.
//!
//! Nothing here is replicated. Until a new master has seen a writer, it keeps the leaders of local pools where they are.

use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::time::Instant;
use polyfs_schema::volume::Setting;
use polyfs_schema::writer::WriteCount;

use crate::state::{MasterState, TABLE_MAX};

/// Writes are counted in windows of this length.
const WINDOW: Duration = Duration::from_secs(10);
/// A writer is steady after this many windows.
const STEADY_WINDOWS: u64 = 3;
/// Replicas wait one more window for each such amount in their pool, which bounds the traffic of a writer that keeps moving.
const BYTES_PER_WINDOW: u64 = 64 << 20;
/// Replicas wait this many windows at most.
const REPLICA_WINDOWS_MAX: u64 = 60;

/// Where a pool's leaders belong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Home {
    /// No writer has been steady yet.
    #[default]
    Unknown,
    /// On the machine with this boot ID.
    Machine(u128),
    /// The pool is not local, or several machines write to it.
    Anywhere,
}

/// The writers of one volume.
#[derive(Clone, Copy, Default)]
struct History {
    home: Home,
    /// The result of the last `windows` windows.
    candidate: Home,
    windows: u64,
}

impl History {
    fn add(&mut self, result: Home) {
        if result != self.candidate {
            (self.candidate, self.windows) = (result, 0);
        }
        self.windows += 1;
        if self.windows >= STEADY_WINDOWS {
            self.home = result;
        }
    }
}

/// The writers of all local pools.
#[derive(Clone)]
pub(super) struct Locality {
    window_end: Option<Instant>,
    /// The write requests of the current window, by volume and machine.
    counts: SortedMap<(VolumeId, u128), u64>,
    pools: SortedMap<VolumeId, History>,
}

impl Locality {
    pub(super) const NONE: Self = Self {
        window_end: None,
        counts: SortedMap::new(),
        pools: SortedMap::new(),
    };

    pub(super) fn count(&mut self, count: &WriteCount) {
        if self.counts.len() < TABLE_MAX {
            *self
                .counts
                .entry((count.volume, count.machine))
                .or_default() += u64::from(count.requests);
        }
    }

    /// Closes the current window if it is over.
    pub(super) fn refresh(&mut self, now: Instant, state: &MasterState) {
        if self.window_end > Some(now) {
            return;
        }
        self.window_end = Some(now + WINDOW);
        let writable = state
            .sessions
            .values()
            .filter(|it| !it.ended && !it.read_only);
        let mounted = SortedSet::from_iter(writable.map(|it| it.volume));
        let local = state
            .pool_policies()
            .into_iter()
            .filter(|(_, it)| it.is_local);
        let pools = local.map(|(pool, policy)| {
            let mut history = self.pools.get(&pool).copied().unwrap_or_default();
            // An exclusive volume's writer stays the only one while it is idle.
            let is_exclusive = state
                .catalog
                .settings(policy.volume)
                .has(Setting::Exclusive);
            let is_kept = is_exclusive
                && mounted.contains(&policy.volume)
                && matches!(history.candidate, Home::Machine(_));
            if let Some(result) = self
                .main_writer(policy.volume)
                .or(is_kept.then_some(history.candidate))
            {
                history.add(result);
            }
            (pool, history)
        });
        self.pools = pools.collect();
        self.counts.clear();
    }

    /// The machine with three quarters of this window's writes; `None` if there were none.
    fn main_writer(&self, volume: VolumeId) -> Option<Home> {
        let counts = || self.counts.range((volume, 0)..=(volume, u128::MAX));
        let total: u64 = counts().map(|(_, count)| count).sum();
        let ((_, machine), most) = counts().max_by_key(|(_, count)| **count)?;
        Some(match *most >= total - total / 4 {
            true => Home::Machine(*machine),
            false => Home::Anywhere,
        })
    }

    pub(super) fn home(&self, pool: VolumeId) -> Home {
        self.pools.get(&pool).map_or(Home::Anywhere, |it| it.home)
    }

    /// Whether the writer has been steady for long enough to send it a pool of this size.
    pub(super) fn is_worth_copying(&self, pool: VolumeId, bytes: u64) -> bool {
        let windows = (STEADY_WINDOWS + bytes / BYTES_PER_WINDOW).min(REPLICA_WINDOWS_MAX);
        self.pools
            .get(&pool)
            .is_some_and(|it| matches!(it.candidate, Home::Machine(_)) && it.windows >= windows)
    }
}
