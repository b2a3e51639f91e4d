//! Stages a leader's patches. The base is not changed.

use polyfs_schema::catch_up::{ChunkPatch, StagedDifference, StatePatch, Table};
use polyfs_schema::codec::DecodeError;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::stored::Stored as _;
use polyfs_store::disk::Dir;
use polyfs_store::state::{LineageState, RegionKv as _, StateBatch, StoreError};

use super::{base_of, mask_key};

const INVALID: DecodeError = DecodeError::Invalid("state patch");

/// Stages a patch and its payload. After an error the batch must be dropped.
pub(crate) fn stage<D: Dir>(
    batch: &mut StateBatch<'_, D>,
    staged: &StagedDifference,
    patch: &StatePatch,
    mut payload: &[u8],
) -> Result<(), StoreError> {
    // A merge must not change the keys of a region that shares the base's lineage.
    let check = |key: &[u8]| match base_of(staged) {
        Some(base) if base.lineage_of(key).is_none() => Err(INVALID),
        _ => Ok(()),
    };
    match patch {
        StatePatch::Delete(table, keys) => {
            for key in keys {
                check(key)?;
                let mut changes = batch.lineage(staged.changes)?;
                match table {
                    Table::Records => changes.delete(key)?,
                    Table::Chunks => changes.delete_chunk(key)?,
                }
                narrow_mask(batch, staged, &mask_key(*table, key), PageMask::NONE)?;
            }
        }
        StatePatch::Records(records) => {
            for (key, value) in records {
                check(key)?;
                batch.lineage(staged.changes)?.put(key, value)?;
            }
        }
        StatePatch::Chunks(chunks) => {
            for chunk in chunks {
                check(&chunk.key)?;
                payload = stage_chunk(batch, staged, chunk, payload)?;
            }
        }
    }
    match payload.is_empty() {
        true => Ok(()),
        false => Err(INVALID.into()),
    }
}

/// Returns the rest of the payload.
fn stage_chunk<'p, D: Dir>(
    batch: &mut StateBatch<'_, D>,
    staged: &StagedDifference,
    patch: &ChunkPatch,
    payload: &'p [u8],
) -> Result<&'p [u8], StoreError> {
    let (key, kept) = (&patch.key[..], patch.kept.without(patch.sent));
    narrow_mask(batch, staged, &mask_key(Table::Chunks, key), kept)?;
    let mut changes = batch.lineage(staged.changes)?;
    changes.stamp_with(patch.stamp);
    changes.keep_pages(key, kept)?;
    write_pages(&mut changes, key, patch.sent, payload)
}

/// Writes whole pages from the start of `content`, and returns the rest of it.
pub(crate) fn write_pages<'c, D: Dir>(
    state: &mut LineageState<'_, D>,
    key: &[u8],
    pages: PageMask,
    mut content: &'c [u8],
) -> Result<&'c [u8], StoreError> {
    for range in pages.ranges() {
        let split = content.split_at_checked(range.len() * PAGE_BYTES);
        let (own, rest) = split.ok_or(INVALID)?;
        state.write_small(key, u64::from(range.start) * PAGE_BYTES as u64, own)?;
        content = rest;
    }
    Ok(content)
}

/// A page of the base that one patch has hidden stays hidden: what a later patch keeps there is the staged page.
fn narrow_mask<D: Dir>(
    batch: &mut StateBatch<'_, D>,
    staged: &StagedDifference,
    key: &[u8],
    kept: PageMask,
) -> Result<(), StoreError> {
    if staged.base.is_none() {
        return Ok(());
    }
    let mut masks = batch.lineage(staged.masks)?;
    let before = masks.get(key)?;
    let before = before.map_or(Ok(PageMask::ALL), |it| PageMask::from_stored(&it))?;
    masks.put(key, &before.within(kept).to_stored())
}
