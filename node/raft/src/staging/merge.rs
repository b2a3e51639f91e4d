//! Merges a complete difference into its base, in bounded commits and without moving file data.
//!
//! Each commit removes from the difference what it has merged, so a merge can resume after any of them.

use std::collections::BTreeMap;

use polyfs_collections::CompactSort as _;
use polyfs_net::replica::ReplicaRecord;
use polyfs_schema::catch_up::{StagedDifference, Table};
use polyfs_schema::codec::DecodeError;
use polyfs_schema::ids::{GroupId, Lineage};
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::stored::Stored as _;
use polyfs_store::disk::Dir;
use polyfs_store::state::{RegionKv as _, StateBatch, StateDb, StateView, StoreError};

use super::{base_of, keys, list, mask_key, masked_keys, set, whole};

/// The most records and chunks in one commit.
const STEP: [(Table, usize); 2] = [(Table::Records, 256), (Table::Chunks, 64)];
/// A merge at startup makes a checkpoint when this much is only in memory.
const PENDING_BYTES_MAX: usize = 16 << 20;

/// A merge in progress.
#[derive(Clone)]
pub(crate) struct Merge {
    staged: StagedDifference,
    /// The last merged key of each table.
    cursors: [Vec<u8>; 2],
}

impl Merge {
    pub(crate) fn new(staged: StagedDifference) -> Self {
        Self {
            staged,
            cursors: Default::default(),
        }
    }

    /// Reads what the next step will read, so that it is cached.
    pub(crate) fn prefetch<D: Dir>(&self, db: &StateDb<D>) -> Result<(), StoreError> {
        let view = db.view()?;
        for ((table, limit), cursor) in STEP.into_iter().zip(&self.cursors) {
            for key in next_keys(&view, &self.staged, table, cursor, limit)? {
                if let (Table::Chunks, Some(base)) = (table, base_of(&self.staged)) {
                    view.chunk_map(base.lineage, &key)?;
                }
            }
        }
        Ok(())
    }

    /// Merges the next keys, and returns whether they were the last. `view` must show the state before `batch`.
    pub(crate) fn step<D: Dir>(
        &mut self,
        view: &StateView<D>,
        batch: &mut StateBatch<'_, D>,
    ) -> Result<bool, StoreError> {
        let (staged, mut is_complete) = (self.staged, true);
        // Without a base, the lineage of the changes becomes the replica's.
        if let Some(base) = base_of(&staged) {
            for ((table, limit), cursor) in STEP.into_iter().zip(&mut self.cursors) {
                let next = next_keys(view, &staged, table, cursor, limit)?;
                is_complete &= next.len() < limit;
                for key in next.into_iter().take(limit) {
                    let target = base.lineage_of(&key);
                    let target = target.ok_or(DecodeError::Invalid("staged key"))?;
                    merge_key(batch, &staged, table, &key, target)?;
                    *cursor = key;
                }
            }
        }
        if is_complete {
            set(batch, staged.changes, None)?;
        }
        Ok(is_complete)
    }
}

/// At least the next `limit` keys that are changed or deleted, unless fewer are left.
fn next_keys<D: Dir>(
    view: &StateView<D>,
    staged: &StagedDifference,
    table: Table,
    from: &[u8],
    limit: usize,
) -> Result<Vec<Vec<u8>>, StoreError> {
    let mut next = keys(view, whole(staged.changes), table, (from, None), limit)?;
    next.extend(masked_keys(view, staged.masks, table, from, limit)?);
    next.compact_sort();
    next.dedup();
    Ok(next)
}

fn merge_key<D: Dir>(
    batch: &mut StateBatch<'_, D>,
    staged: &StagedDifference,
    table: Table,
    key: &[u8],
    target: Lineage,
) -> Result<(), StoreError> {
    let mut take = |lineage: Lineage, key: &[u8]| -> Result<Option<Vec<u8>>, StoreError> {
        let mut state = batch.lineage(lineage)?;
        let value = state.get(key)?;
        if value.is_some() {
            state.delete(key)?;
        }
        Ok(value)
    };
    let mask = take(staged.masks, &mask_key(table, key))?;
    if table == Table::Chunks {
        let kept = PageMask::from_stored(&mask.unwrap_or_default())?;
        return batch
            .lineage(target)?
            .adopt_chunk(staged.changes, key, kept);
    }
    let value = take(staged.changes, key)?;
    let mut state = batch.lineage(target)?;
    match value {
        Some(value) => state.put(key, &value),
        None => state.delete(key),
    }
}

/// Completes the merges that a crash interrupted. It must run on a store that was just opened, before any replica is read.
///
/// `damaged` has the lineages that failed verification. Returns the groups whose replicas are unusable, and why.
///
/// # Errors
/// Failures of the store that concern more than one replica.
pub fn finish_merges<D: Dir>(
    db: &StateDb<D>,
    damaged: &BTreeMap<Lineage, String>,
) -> Result<BTreeMap<GroupId, String>, StoreError> {
    if super::remnants::forget_damaged(db, damaged)? {
        checkpoint(db)?;
    }
    let (all, mut unusable) = (list(&db.view()?)?, BTreeMap::<GroupId, String>::new());
    for staged in all {
        let record = db.view()?.get_group(staged.group)?;
        let record = record.as_ref().map(ReplicaRecord::decode).transpose()?;
        // Otherwise the replica was destroyed or set aside, and its damage does not concern the group.
        let is_live = record.is_some_and(|it| it.replica == staged.replica);
        let needed = super::holdings(&staged).into_iter();
        let damage = needed
            .flat_map(|it| it.lineages())
            .find_map(|it| damaged.get(&it));
        match (staged.is_merging, damage) {
            (true, Some(what)) => unusable.extend(is_live.then(|| (staged.group, what.clone()))),
            (true, None) => match finish(db, staged) {
                Err(error @ (StoreError::Corrupt { .. } | StoreError::Decode(_))) => {
                    unusable.extend(is_live.then(|| (staged.group, error.to_string())));
                }
                finished => finished?,
            },
            (false, Some(_)) => {
                let mut batch = db.begin()?;
                set(&mut batch, staged.changes, None)?;
                batch.commit()?;
                checkpoint(db)?;
            }
            (false, None) => {}
        }
    }
    Ok(unusable)
}

fn finish<D: Dir>(db: &StateDb<D>, staged: StagedDifference) -> Result<(), StoreError> {
    let (mut merge, mut is_complete) = (Merge::new(staged), false);
    while !is_complete {
        let mut batch = db.begin()?;
        is_complete = merge.step(&db.view()?, &mut batch)?;
        batch.commit()?;
        if is_complete || db.pending_bytes() > PENDING_BYTES_MAX {
            checkpoint(db)?;
        }
    }
    Ok(())
}

/// No entry was applied since the last checkpoint, so the log need not be synced.
fn checkpoint<D: Dir>(db: &StateDb<D>) -> Result<(), StoreError> {
    db.prepare_checkpoint()?.commit(|_| u64::MAX).map(drop)
}
