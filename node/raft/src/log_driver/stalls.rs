//! Tracks which groups the disk is stalling, and since when. Their leaders must stop sending (P2).
//!
//! The failure detector decides that for a stalled disk. A full disk stops only the groups that have a write waiting, since
//! the others may free space.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_collections::{CompactCollect as _, SortedSet};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

use super::{LogState, STALLED_DISK, SharedLog};

/// The write time is a moving average over about this many batches.
const WRITES_AVERAGED: u32 = 32;
/// The cap on one sample: a single long stall does not make a slow disk.
const WRITE_TIME_MAX: Duration = Duration::from_millis(250);

/// What a group needs disk space for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SpaceFor {
    Applying,
    Payload,
    Segment,
}

impl<R: Runtime> SharedLog<R> {
    /// Whether a stalled or full disk has kept a group waiting for too long, so that it must not be led from here.
    #[must_use]
    pub fn stands_still(&self, group: GroupId) -> bool {
        let now = self.inner.runtime.now().mono;
        let log_state = self.log_state();
        let waiting = log_state.waiting_groups(now);
        // If the log fills up meanwhile, nothing can purge it, and every group stalls.
        log_state.yielding.contains(&group)
            || log_state.batch_lacks_space(now)
            || waiting.contains(&group)
            || (!waiting.is_empty() && log_state.is_full())
    }

    /// Whether any group has waited for too long.
    #[must_use]
    pub fn anything_stands_still(&self) -> bool {
        let now = self.inner.runtime.now().mono;
        let log_state = self.log_state();
        !log_state.yielding.is_empty()
            || log_state.batch_lacks_space(now)
            || !log_state.waiting_groups(now).is_empty()
    }

    /// Sets the groups that must not be led from here, because the disk is stalled and that of another voter is not.
    pub fn set_yielding(&self, groups: SortedSet<GroupId>) {
        self.log_state().yielding = groups;
    }

    /// Whether any group has waited for disk space for too long.
    pub fn waits_for_room(&self) -> bool {
        let now = self.inner.runtime.now().mono;
        !self.log_state().waiting_groups(now).is_empty()
    }

    /// The groups that have waited for disk space for too long.
    pub fn groups_waiting_for_space(&self) -> BTreeSet<GroupId> {
        let now = self.inner.runtime.now().mono;
        self.log_state().waiting_groups(now)
    }

    /// How long each batch took to write and sync.
    pub fn sync_times(&self) -> polyfs_schema::metrics::Histogram {
        self.log_state().sync_times
    }

    /// The recent average time to write a batch.
    pub fn write_time(&self) -> Duration {
        self.log_state().write_time
    }

    /// Whether `group` cannot apply its entries, and such entries have used their share of the log. They cannot be
    /// purged, so more would fill the log and stop every group.
    pub(crate) fn is_clogged_by(&self, group: GroupId) -> bool {
        let log_state = self.log_state();
        let (blocked, index) = (&log_state.blocked_at, &log_state.index);
        if !blocked.contains_key(&group) {
            return false;
        }
        let waiting = blocked.iter().map(|(id, at)| index.bytes_from(*id, *at));
        waiting.sum::<u64>() > index.unpurgeable_bytes_max()
    }

    /// Records from which index a group's committed entries wait for disk space. If that lasts, a leader here must be
    /// replaced.
    pub(crate) fn waits_for_disk(&self, group: GroupId, from: Option<u64>) {
        let now = self.inner.runtime.now().mono;
        let mut log_state = self.log_state();
        if let Some(from) = from {
            log_state.blocked_at.insert(group, from);
            log_state
                .disk_waits
                .entry((group, SpaceFor::Applying))
                .or_insert(now);
        } else {
            log_state.blocked_at.remove(&group);
            log_state.disk_waits.remove(&(group, SpaceFor::Applying));
        }
    }
}

impl<R: Runtime> LogState<R> {
    /// Sets the groups whose payloads wait for disk space.
    pub(super) fn payloads_wait(&mut self, groups: &BTreeSet<GroupId>, now: Instant) {
        self.set_waiting(SpaceFor::Payload, groups, now);
    }

    /// Records whether the staged entries wait for a segment that the disk has no space for.
    pub(super) fn review_segment_waits(&mut self, now: Instant) {
        let waits = self.is_out_of_space && self.index.lacks_disk_space();
        let groups = self.staged_entries.keys().copied().filter(|_| waits);
        self.set_waiting(SpaceFor::Segment, &groups.compact_collect(), now);
    }

    fn set_waiting(&mut self, what: SpaceFor, groups: &BTreeSet<GroupId>, now: Instant) {
        self.disk_waits
            .retain(|(group, kind), _| *kind != what || groups.contains(group));
        for group in groups {
            self.disk_waits.entry((*group, what)).or_insert(now);
        }
    }

    /// Records that a batch is durable.
    pub(super) fn end_writing(&mut self, now: Instant) {
        let took = now.since(self.writing_since.take().unwrap_or(now));
        self.sync_times.observe(took);
        self.recent_syncs.record(now, took);
        let sum = self.write_time * (WRITES_AVERAGED - 1) + took.min(WRITE_TIME_MAX);
        self.write_time = sum / WRITES_AVERAGED;
    }

    /// Whether a batch has waited for disk space for too long.
    fn batch_lacks_space(&self, now: Instant) -> bool {
        self.is_batch_refused
            && self
                .writing_since
                .is_some_and(|since| now.since(since) >= STALLED_DISK)
    }

    /// The groups that have waited for disk space for too long.
    fn waiting_groups(&self, now: Instant) -> BTreeSet<GroupId> {
        let too_long = self
            .disk_waits
            .iter()
            .filter(|(_, since)| now.since(**since) >= STALLED_DISK);
        too_long.map(|((group, _), _)| *group).compact_collect()
    }
}
