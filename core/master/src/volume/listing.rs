//! Selects the parts of the catalog that fit in one frame.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use polyfs_collections::{CompactCollect as _, SortedMap};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::volume::VolumeRecord;
use polyfs_schema::volume::claim::Claim;
use polyfs_schema::volume::declaration::Declaration;

use super::catalog::{Catalog, VOLUMES_MAX};

/// A shorter page of volumes, claims or declarations is the last.
pub const PAGE_ROWS: usize = 256;

/// All volumes, or those with a name or claim, oldest first. Beyond [`VOLUMES_MAX`], it omits the oldest removed ones.
#[must_use]
pub fn matching<'a>(catalog: &'a Catalog, name: Option<&str>) -> Vec<(VolumeId, &'a VolumeRecord)> {
    let mut found = Vec::from_iter(catalog.iter().filter(|(id, record)| {
        name.is_none_or(|name| {
            record.name == name || catalog.claims.get(id).is_some_and(|it| it.name == name)
        })
    }));
    let mut excess = found.len().saturating_sub(VOLUMES_MAX);
    found.retain(|(_, record)| {
        let is_omitted = excess > 0 && !record.phase.is_live();
        excess -= usize::from(is_omitted);
        !is_omitted
    });
    found
}

/// A page of the volumes with higher IDs.
#[must_use]
pub fn page(catalog: &Catalog, after: VolumeId) -> Vec<(VolumeId, &VolumeRecord)> {
    let later = catalog.iter().filter(|(id, _)| *id > after);
    later.take(PAGE_ROWS).collect()
}

/// A page of the claims of the volumes with higher IDs.
#[must_use]
pub fn claims(catalog: &Catalog, after: VolumeId) -> BTreeMap<VolumeId, Claim> {
    page_of(&catalog.claims, after)
}

/// A page of the declarations of the volumes with higher IDs.
#[must_use]
pub fn declarations(catalog: &Catalog, after: VolumeId) -> BTreeMap<VolumeId, Declaration> {
    page_of(&catalog.declarations, after)
}

fn page_of<T: Clone>(table: &SortedMap<VolumeId, T>, after: VolumeId) -> BTreeMap<VolumeId, T> {
    let later = table.iter().filter(|(id, _)| **id > after);
    let page = later.take(PAGE_ROWS);
    page.map(|(id, row)| (*id, row.clone())).compact_collect()
}
