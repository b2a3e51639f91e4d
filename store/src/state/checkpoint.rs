//! Making the state durable, in the only order that is safe (P10, rules 2 and 4).
//!
//! ```text
//!   prepare: freeze what is pending; commits go on in a fresh generation over it
//!   caller:  syncs the log through plan.groups()
//!   commit:  log synced? ─▶ write fresh pages ─▶ sync data files ─▶ all of it in one durable redb commit ─▶ let it go
//!            ─▶ space dropped before the freeze is reusable
//! ```
//! The frozen state no longer changes, so one sync of the log and of the data files suffices. The node decides when a
//! checkpoint is due.

use std::collections::BTreeMap;
use std::sync::Arc;

use polyfs_collections::CompactCollect as _;
use polyfs_schema::ids::GroupId;
use polyfs_schema::planted;
use redb::{Durability, ReadableTable, WriteTransaction};

use super::block_map;
use super::db::Inner;
use super::error::StoreError;
use super::layer_stack::{Base, Turn};
use super::layers::{Groups, Layers, Node, Pages, State, TableKind};
use super::panic_guard::Guarded;
use super::pending::Tables;
use super::record::{CHECKPOINTS, GroupRecord, NODE, Tag, seal, unseal};
use crate::disk::Dir;
use crate::extents::SegmentUpdate;

/// A prepared checkpoint, whose content is frozen. Dropping it cancels it.
pub struct CheckpointPlan<D: Dir> {
    inner: Arc<Inner<D>>,
    groups: BTreeMap<GroupId, GroupRecord>,
    epoch: u64,
    segments: Option<SegmentUpdate>,
    settled: bool,
    // Released when the frozen generation is durable or thawed.
    _turn: Turn,
}

/// The records that a generation sets.
fn changed_groups(tables: &Tables) -> Result<Vec<(GroupId, GroupRecord)>, StoreError> {
    let rows = Groups::layer(tables).newest();
    let set = rows.filter_map(|(key, value)| Some((key, value.as_ref()?)));
    set.map(|(key, value)| Ok((GroupRecord::group(key)?, GroupRecord::decode(key, value)?)))
        .collect()
}

/// A completed checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The applied index of each group: its log may be purged up to here, and replay begins after it.
    pub applied: BTreeMap<GroupId, u64>,
}

impl<D: Dir> Drop for CheckpointPlan<D> {
    fn drop(&mut self) {
        if !self.settled && !std::thread::panicking() {
            self.inner.stack().thaw();
        }
    }
}

impl<D: Dir> CheckpointPlan<D> {
    pub(super) fn prepare(inner: Arc<Inner<D>>, omits_unchanged: bool) -> Result<Self, StoreError> {
        inner.poison.check()?;
        let turn = inner.checkpointing.take();
        // Between two batches, so that only whole commits are frozen and no allocation is half done.
        let writing = inner.writing.take();
        let (layer_set, epoch) = {
            let mut stack = inner.stack();
            // What was retired in an earlier epoch belongs to commits that this one makes durable.
            (stack.freeze(), inner.data.freeze())
        };
        let segments = inner.data.space().freeze_segments();
        drop(writing);
        let mut plan = Self {
            inner,
            groups: BTreeMap::new(),
            epoch,
            segments,
            settled: false,
            _turn: turn,
        };
        let layers = Layers {
            inner: &plan.inner,
            own: None,
            layer_set: &layer_set,
        };
        let groups = match omits_unchanged {
            true => changed_groups(&layer_set.active.read())?,
            false => layers.groups()?,
        };
        plan.groups = groups.into_iter().compact_collect();
        Ok(plan)
    }

    /// Each group's record. Its log must be synced through the applied index.
    #[must_use]
    pub fn groups(&self) -> &BTreeMap<GroupId, GroupRecord> {
        &self.groups
    }

    /// Makes everything durable that was committed before the plan was made. `log_synced` returns the index through
    /// which a group's log is synced.
    ///
    /// # Errors
    /// `CheckpointAheadOfLog` when a log is behind its state: nothing has become durable, sync it and plan again.
    /// I/O errors poison the store.
    pub fn commit(mut self, log_synced: impl Fn(GroupId) -> u64) -> Result<Checkpoint, StoreError> {
        self.inner.poison.check()?;
        for (&group, &GroupRecord { applied, .. }) in &self.groups {
            let synced = log_synced(group);
            if synced < applied && !planted!("checkpoint_ahead_of_log") {
                return Err(StoreError::CheckpointAheadOfLog {
                    group,
                    applied,
                    synced,
                });
            }
        }
        self.inner.data.write_fresh()?;
        if !planted!("data_unsynced_at_checkpoint") {
            self.inner.data.sync_files()?;
        }
        let base = self.inner.write_frozen(self.segments.as_ref())?;
        self.settled = true;
        let gone = self.inner.stack().settle(base);
        drop(gone);
        self.inner.data.durable_through(self.epoch);
        let groups = std::mem::take(&mut self.groups).into_iter();
        Ok(Checkpoint {
            applied: groups
                .map(|(group, record)| (group, record.applied))
                .compact_collect(),
        })
    }
}

impl<D: Dir> Inner<D> {
    /// Writes the frozen generation in one durable commit; returns the tables with it.
    fn write_frozen(&self, segments: Option<&SegmentUpdate>) -> Result<Base, StoreError> {
        let _turn = self.committing.take();
        let frozen = self.stack().frozen();
        let txn = self.guarded(|| self.database.begin_write())?;
        let mut txn = Guarded::new(txn, &self.poison);
        self.guarded(|| {
            txn.set_quick_repair(true);
            txn.set_durability(Durability::Immediate)
        })?;
        if let Some(frozen) = frozen {
            let tables = frozen.read();
            self.write_table::<State>(&txn, &tables)?;
            self.write_table::<Pages>(&txn, &tables)?;
            self.write_table::<Groups>(&txn, &tables)?;
            self.write_table::<Node>(&txn, &tables)?;
        }
        let count = self.count(&txn)?;
        if let Some(update) = segments {
            let is_fragmented = self.fragmentation.has_candidates();
            block_map::save(&txn, &self.poison, update, count, is_fragmented)?;
        }
        self.guarded(|| txn.into_inner().commit())?;
        Base::open(&self.database, &self.poison)
    }

    fn write_table<K: TableKind>(
        &self,
        txn: &WriteTransaction,
        tables: &Tables,
    ) -> Result<(), StoreError> {
        let mut stored = Guarded::new(self.guarded(|| txn.open_table(K::TABLE))?, &self.poison);
        for (key, value) in K::layer(tables).newest() {
            match value {
                Some(value) => {
                    let sealed = K::encode(value, |bytes| seal(K::TAG, key, bytes));
                    self.guarded(|| stored.insert(&key[..], &sealed[..]).map(drop))?;
                }
                None => self.guarded(|| stored.remove(&key[..]).map(drop))?,
            }
        }
        Ok(())
    }

    fn count(&self, txn: &WriteTransaction) -> Result<u64, StoreError> {
        let mut table = Guarded::new(self.guarded(|| txn.open_table(NODE))?, &self.poison);
        let key = CHECKPOINTS.as_bytes();
        let count = self.guarded_calls(|| {
            let stored = table.get(key).map_err(|error| self.failed(error))?;
            let bytes = stored
                .as_ref()
                .map(|stored| unseal(Tag::Node, key, stored.value()));
            let bytes = bytes.transpose()?.and_then(|bytes| bytes.try_into().ok());
            Ok(bytes.map_or(0, u64::from_le_bytes) + 1)
        })?;
        let sealed = seal(Tag::Node, key, &count.to_le_bytes());
        self.guarded(|| table.insert(key, &sealed[..]).map(|_| count))
    }

    /// The planted bug for rule 5: makes pending commits durable when the database is dropped.
    pub(super) fn spill(&self) {
        if self.stack().frozen().is_none() {
            self.stack().freeze();
        }
        let _ = self.write_frozen(None);
    }
}
