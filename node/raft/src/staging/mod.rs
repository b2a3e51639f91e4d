//! The stored side of catch-up by difference (P5): a difference is staged beside a replica's state, then merged into it.
//!
//! This module knows only the store. It keeps the node's list of staged differences.

mod merge;
mod overlay;
mod patch;
pub mod remnants;
mod source;
#[cfg(test)]
mod tests;

use polyfs_schema::catch_up::{StagedDifference, Table};
use polyfs_schema::ids::Lineage;
use polyfs_schema::stored::Stored as _;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateBatch, StateView, StoreError};

pub(crate) use self::merge::Merge;
pub use self::merge::finish_merges;
pub(crate) use self::overlay::{Overlay, read_pages};
pub(crate) use self::patch::{stage, write_pages};
pub(crate) use self::source::{Job, PATCH_CHUNKS_MAX, Source};
use crate::holding::Holding;

/// The leader's keys in one compared range.
pub(crate) const RANGE_KEYS: usize = 512;
/// The name of the node record.
const RECORD: &str = "staged differences";

fn decode(stored: Option<Vec<u8>>) -> Result<Vec<StagedDifference>, StoreError> {
    let all = stored.map(|bytes| Vec::<StagedDifference>::from_stored(&bytes));
    Ok(all.transpose()?.unwrap_or_default())
}

/// All staged differences, oldest first.
pub(crate) fn list<D: Dir>(view: &StateView<D>) -> Result<Vec<StagedDifference>, StoreError> {
    decode(view.get_node(RECORD)?)
}

/// Replaces or removes the list's entry for the lineage `changes`.
pub(crate) fn set<D: Dir>(
    batch: &mut StateBatch<'_, D>,
    changes: Lineage,
    entry: Option<StagedDifference>,
) -> Result<(), StoreError> {
    let mut all = decode(batch.get_node(RECORD)?)?;
    all.retain(|it| it.changes != changes);
    all.extend(entry);
    match all.is_empty() {
        true => batch.delete_node(RECORD),
        false => batch.set_node(RECORD, &all.to_stored()),
    }
}

/// All keys of a lineage.
pub(crate) const fn whole(lineage: Lineage) -> Holding {
    Holding {
        lineage,
        share: None,
    }
}

/// The state that a difference applies to.
pub(crate) fn base_of(staged: &StagedDifference) -> Option<Holding> {
    staged
        .base
        .map(|(lineage, share)| Holding { lineage, share })
}

/// The keys that a difference needs.
pub(crate) fn holdings(staged: &StagedDifference) -> Vec<Holding> {
    let mut all = vec![whole(staged.changes), whole(staged.masks)];
    all.extend(base_of(staged));
    all
}

/// The key of a mask: the table's number, then the masked key.
fn mask_key(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table as u8][..], key].concat()
}

/// Up to `limit` keys of a table that have a mask, from `from` on.
fn masked_keys<D: Dir>(
    view: &StateView<D>,
    masks: Lineage,
    table: Table,
    from: &[u8],
    limit: usize,
) -> Result<Vec<Vec<u8>>, StoreError> {
    let end = [table as u8 + 1];
    let keys = view.keys(masks, &mask_key(table, from), Some(&end[..]), limit)?;
    Ok(keys.iter().map(|key| key[1..].to_vec()).collect())
}

/// Up to `limit` keys of a table in a range.
fn keys<D: Dir>(
    view: &StateView<D>,
    holding: Holding,
    table: Table,
    range: (&[u8], Option<&[u8]>),
    limit: usize,
) -> Result<Vec<Vec<u8>>, StoreError> {
    holding.gather(range, limit, |lineage, from, to, limit| match table {
        Table::Records => view.keys(lineage, from, to, limit),
        Table::Chunks => view.chunk_keys(lineage, from, to, limit),
    })
}
