//! Stores which blocks of the data files the page maps refer to, so that a start need not read those.
//!
//! A checkpoint writes the changed segments in the same commit as the page maps. A row holds for all segments up to the
//! next row, so full data files add no rows. Earlier releases do not update the table, but do count checkpoints. It is
//! therefore valid only while its stamp has the current count.

use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction,
};

use super::error::{Poison, StoreError};
use super::panic_guard::Guarded;
use super::record::{Bytes, CHECKPOINTS, NODE, Tag, corrupt, seal, unseal};
use crate::extents::SegmentUpdate;

const BLOCKS: TableDefinition<'_, Bytes, Bytes> = TableDefinition::new("blocks");
/// The node record with the count of checkpoints, and whether chunks await defragmentation.
const STAMP: &str = "block map";

/// Writes a checkpoint's changes.
pub(super) fn save(
    txn: &WriteTransaction,
    poison: &Poison,
    update: &SegmentUpdate,
    checkpoints: u64,
    is_fragmented: bool,
) -> Result<(), StoreError> {
    if update.is_complete {
        poison.guarded(|| txn.delete_table(BLOCKS))?;
    }
    let open = |table| {
        poison
            .guarded(|| txn.open_table(table))
            .map(|it| Guarded::new(it, poison))
    };
    if update.is_complete || !update.segments.is_empty() {
        let mut table = open(BLOCKS)?;
        for (segment, bitmap) in &update.segments {
            poison.catch(|| set(&mut table, poison, *segment, bitmap))?;
        }
    }
    let mut stamp = checkpoints.to_le_bytes().to_vec();
    stamp.push(is_fragmented.into());
    let (mut node, stamp) = (open(NODE)?, seal(Tag::Node, STAMP.as_bytes(), &stamp));
    poison.guarded(|| node.insert(STAMP.as_bytes(), &stamp[..]).map(drop))
}

/// Changes one segment, and keeps only the rows that differ from their predecessors.
fn set(
    table: &mut redb::Table<'_, Bytes, Bytes>,
    poison: &Poison,
    segment: u64,
    bitmap: &[u8],
) -> Result<(), StoreError> {
    let failed = |error: redb::StorageError| poison.database(error);
    let below = |end: u64| -> Result<Vec<u8>, StoreError> {
        let end = end.to_be_bytes();
        let mut rows = table.range(..&end[..]).map_err(failed)?;
        let Some((key, value)) = rows.next_back().transpose().map_err(failed)? else {
            return Ok(Vec::new());
        };
        Ok(unseal(Tag::Blocks, key.value(), value.value())?.to_vec())
    };
    let (previous, next) = (below(segment)?, below(segment + 2)?);
    for (at, before, value) in [
        (segment, &previous[..], bitmap),
        (segment + 1, bitmap, &next[..]),
    ] {
        let key = at.to_be_bytes();
        if value == before {
            table.remove(&key[..]).map_err(failed)?;
        } else {
            let sealed = seal(Tag::Blocks, &key, value);
            table.insert(&key[..], &sealed[..]).map_err(failed)?;
        }
    }
    Ok(())
}

/// Passes each segment with mapped blocks to `mark`, which returns whether they exist. Returns whether chunks await
/// defragmentation, or `None` if the table is missing or stale.
pub(super) fn load(
    database: &Database,
    poison: &Poison,
    mark: &dyn Fn(u64, &[u8]) -> bool,
) -> Result<Option<bool>, StoreError> {
    let failed = |error: redb::StorageError| poison.database(error);
    let txn = Guarded::new(poison.guarded(|| database.begin_read())?, poison);
    let open = |table| {
        poison
            .guarded(|| txn.open_table(table))
            .map(|it| Guarded::new(it, poison))
    };
    let node = open(NODE)?;
    let record = |name: &str| {
        let stored = poison.guarded(|| {
            node.get(name.as_bytes())
                .map(|row| row.map(|it| it.value().to_vec()))
        })?;
        stored
            .map(|it| unseal(Tag::Node, name.as_bytes(), &it).map(<[u8]>::to_vec))
            .transpose()
    };
    let Some((stamp, count)) = record(STAMP)?.zip(record(CHECKPOINTS)?) else {
        return Ok(None);
    };
    if !stamp.starts_with(&count) {
        return Ok(None);
    }
    let table = open(BLOCKS)?;
    poison.catch(|| {
        let (mut first, mut bitmap) = (0, Vec::<u8>::new());
        for row in table.iter().map_err(failed)? {
            let (key, value) = row.map_err(failed)?;
            let key = key.value();
            let end = u64::from_be_bytes(key.try_into().map_err(|_| corrupt(Tag::Blocks, key))?);
            if !bitmap.is_empty() && !(first..end).all(|segment| mark(segment, &bitmap)) {
                return Err(StoreError::DataShort);
            }
            (first, bitmap) = (end, unseal(Tag::Blocks, key, value.value())?.to_vec());
        }
        Ok(Some(stamp.last() == Some(&1)))
    })
}
