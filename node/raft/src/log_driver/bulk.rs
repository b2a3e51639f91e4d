//! Stores entries' payloads: large ones in data files, small and [lone](super::lone) ones in the log.
//!
//! An extent is synced before the record that points to it (P10, rule 1).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use polyfs_net::runtime::Runtime;
use polyfs_schema::command::{CommandBody, LoggedCommand};
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::{EXTENT_PAYLOAD_BYTES_MIN, PAGE_BYTES};
use polyfs_schema::request::DataOp;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Instant;
use polyfs_store::disk::DiskError;
use polyfs_store::extents::DataFiles;
use polyfs_store::state::StoreError;
use polyfs_store::wal::{LogError, PayloadRef, Pressure};

use super::{Bulk, LogState, NewEntry, Pins, SharedLog, Staged, Stored};
use crate::memory::MemoryBudget;

/// At least this many bytes of payloads share a sync, if that many wait.
const ROUND_BYTES_MIN: usize = 4 << 20;
/// The free space counts as scattered for this long after a payload has found no run.
const SCATTERED_PERIOD: Duration = Duration::from_secs(60);

impl<R: Runtime> SharedLog<R> {
    /// Sets the node's memory budget.
    pub fn set_memory(&self, memory: MemoryBudget) {
        self.log_state().memory = memory;
    }

    /// Lets records hold large payloads. Releases before 0.4.0 cannot read those, so this must follow the migration.
    pub fn allow_large_records(&self) {
        let mut log_state = self.log_state();
        let bytes_max = log_state.index.inline_bytes_max();
        log_state.lone.allow(bytes_max);
        log_state.scattered_bytes_max = log_state.index.scattered_bytes_max();
    }

    /// The node's memory budget.
    #[must_use]
    pub fn memory(&self) -> MemoryBudget {
        self.log_state().memory
    }

    /// Whether large payloads have recently gone into the log because the free space is scattered. The log cannot grow
    /// then, and cannot purge uncommitted entries, so leaders keep few of them.
    #[must_use]
    pub fn holds_scattered_payloads(&self) -> bool {
        self.runtime().now().mono < self.log_state().scatters_until
    }

    /// Whether the budget allows another payload of a group to wait for the disk. Its first one always may.
    pub(crate) fn may_stage(&self, group: GroupId) -> bool {
        let log_state = self.log_state();
        let staged = log_state.staged_entries.values().flat_map(|it| it.values());
        !log_state.staged_entries.contains_key(&group)
            || staged.map(|entry| entry.payload.len()).sum::<usize>()
                < log_state.memory.staged_bytes()
    }

    /// Evicts a group's durable entries and payloads from memory.
    pub(in super::super) fn uncache(&self, group: GroupId) {
        let mut log_state = self.log_state();
        log_state.index.uncache(group);
        log_state.evict_bulk(group, u64::MAX);
    }

    /// Waits for a group's staged appends, which the next record would otherwise overtake. It does not wait for free
    /// space, since that may take this group's own next purge.
    ///
    /// # Errors
    /// When the log has failed.
    pub(in super::super) async fn staged_first(&self, group: GroupId) -> Result<(), LogError> {
        let completion = {
            let mut log_state = self.log_state();
            let staged = log_state.staged_entries.contains_key(&group);
            if !staged || log_state.is_out_of_space {
                return Ok(());
            }
            log_state.barrier()?
        };
        self.inner.bulk_work.notify();
        match completion.await.unwrap_or(Err(LogError::Poisoned)) {
            Ok(()) | Err(LogError::Full) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Writes and syncs the large payloads of some appends. Returns the pins of each, or `None` if it must wait because the
/// disk has no space for it or for an append that must precede it.
///
/// A payload of up to `scattered_bytes_max` gets no extent if only scattered blocks are free. It goes into the log, and
/// is copied to those blocks when it is applied.
pub(super) fn write_extents<R: Runtime, D: polyfs_store::disk::Dir>(
    data: &DataFiles<D>,
    staged: &VecDeque<Staged<R>>,
    scattered_bytes_max: usize,
) -> Result<Vec<Option<Pins>>, LogError> {
    let failed = |error: StoreError| {
        tracing::warn!(%error, "a data file failed");
        LogError::Poisoned
    };
    let mut written = Vec::new();
    let mut waiting = BTreeSet::new();
    for append in staged {
        let is_barrier = append.entries.is_empty();
        if waiting.contains(&append.group) || (is_barrier && !waiting.is_empty()) {
            written.push(None);
            continue;
        }
        let extents = append.entries.iter().map(|entry| {
            let bytes = entry.payload.len();
            let is_inline = bytes < EXTENT_PAYLOAD_BYTES_MIN
                || bytes <= scattered_bytes_max && data.fits_only_scattered(bytes);
            let extent = (!is_inline).then(|| data.write_extent(&entry.payload, lead(&entry.head)));
            extent.transpose()
        });
        match extents.collect::<Result<Vec<_>, _>>() {
            Err(StoreError::Disk(DiskError::Full)) => {
                waiting.insert(append.group);
                written.push(None);
            }
            extents => written.push(Some(extents.map_err(failed)?)),
        }
    }
    let synced = data.sync().map_err(failed)?;
    let pin = |extent: Option<polyfs_store::extents::Written>| {
        extent.map(|extent| {
            assert!(
                synced.covers(&extent),
                "an extent is synced before its record (rule 1)"
            );
            extent.pin
        })
    };
    let pins = |extents: Vec<_>| extents.into_iter().map(pin).collect();
    Ok(written.into_iter().map(|one| one.map(pins)).collect())
}

/// A write's offset within its page. An extent with that lead is mapped at apply, while any other would be copied.
fn lead(head: &[u8]) -> usize {
    match LoggedCommand::from_stored(head).map(|logged| logged.command.body) {
        Ok(CommandBody::Data(DataOp::Write { offset, .. } | DataOp::Append { offset, .. })) => {
            offset as usize % PAGE_BYTES
        }
        _ => 0,
    }
}

/// An inline payload.
pub(super) fn in_log(payload: Bytes) -> PayloadRef {
    if payload.is_empty() {
        PayloadRef::None
    } else {
        PayloadRef::InLog(payload)
    }
}

impl<R: Runtime> LogState<R> {
    /// Whether a new append has payloads that belong in extents.
    pub(super) fn needs_extents(
        &mut self,
        entries: &[NewEntry],
        now: impl FnOnce() -> Instant,
    ) -> bool {
        let sizes = entries.iter().map(|entry| entry.payload.len());
        let bytes: usize = sizes.filter(|it| *it >= EXTENT_PAYLOAD_BYTES_MIN).sum();
        if bytes == 0 {
            return false;
        }
        let is_lone = self.lone.offer(now(), bytes, self.index.durable());
        !is_lone || self.is_out_of_space || self.index.pressure() > Pressure::None
    }

    /// Queues an append for the index, once its extents are synced.
    pub(super) fn add_ready(&mut self, append: Staged<R>, pins: Pins, now: Instant) {
        let mut entries = append.entries.iter().zip(&pins);
        if entries.any(|(it, pin)| pin.is_none() && it.payload.len() >= EXTENT_PAYLOAD_BYTES_MIN) {
            self.scatters_until = now + SCATTERED_PERIOD;
        }
        self.ready.push_back(Stored { append, pins });
    }

    /// Takes the next round of staged appends. The payloads of truncated or purged entries are dropped, so that they do
    /// not keep others waiting for space.
    pub(super) fn take_staged(&mut self) -> VecDeque<Staged<R>> {
        let count = self.next_round();
        assert!(
            count > 0 || self.staged.is_empty(),
            "every round takes a staged append"
        );
        let mut staged: VecDeque<_> = self.staged.drain(..count).collect();
        for append in &mut staged {
            let here = self.staged_entries.get(&append.group);
            let stage = |index| Some(here?.get(&index)?.stage);
            for entry in &mut append.entries {
                let wanted = stage(entry.index) == Some(entry.stage);
                if !wanted {
                    entry.payload = Bytes::new();
                }
            }
        }
        staged
    }

    /// The number of appends that share the next sync: half of the waiting bytes, so that the disk writes one half
    /// while the other is acknowledged. All of them if space is short, since a later append may free some.
    fn next_round(&self) -> usize {
        if self.is_out_of_space {
            return self.staged.len();
        }
        let half = self.staged.iter().map(Staged::payload_bytes).sum::<usize>() / 2;
        let (most, mut taken) = (half.max(ROUND_BYTES_MIN), 0);
        let round = self.staged.iter().take_while(|append| {
            let fits = taken < most;
            taken += append.payload_bytes();
            fits
        });
        round.count()
    }

    /// The payload of an extent, if it is still in memory.
    pub(crate) fn bulk(&self, group: GroupId, index: u64, term: u64) -> Option<Bytes> {
        let bulk = self.bulk.get(&(group, index))?;
        (bulk.term == term).then(|| bulk.payload.clone())
    }

    /// Evicts a group's cached payloads up to an index.
    pub(super) fn evict_bulk(&mut self, group: GroupId, upto_index: u64) {
        let keys = (group, 0)..=(group, upto_index);
        let evicted = self.bulk.remove_if(keys.clone(), |_, _| true);
        let bytes: usize = evicted.map(|(_, bulk)| bulk.payload.len()).sum();
        self.bulk_bytes -= bytes;
        self.bulk_order.retain(|key| !keys.contains(key));
    }

    pub(super) fn keep_bulk(&mut self, group: GroupId, index: u64, term: u64, payload: Bytes) {
        self.bulk_bytes += payload.len();
        if let Some(old) = self.bulk.insert((group, index), Bulk { term, payload }) {
            self.bulk_bytes -= old.payload.len();
        } else {
            self.bulk_order.push_back((group, index));
        }
        let bytes_max = self.memory.payload_cache_bytes();
        while self.bulk_bytes > bytes_max {
            let Some(oldest) = self.bulk_order.pop_front() else {
                break;
            };
            if let Some(old) = self.bulk.remove(&oldest) {
                self.bulk_bytes -= old.payload.len();
            }
        }
        assert_eq!(
            self.bulk.len(),
            self.bulk_order.len(),
            "every cached payload is in the eviction order once"
        );
        assert!(self.bulk_bytes <= bytes_max, "the payload cache is bounded");
    }
}
