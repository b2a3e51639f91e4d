//! The stored side of remnants: the ranges that replicas gave up when they caught up past a split.
//!
//! A remnant is readable like a replica, and belongs to no Raft group. Stale mounts, salvage and recovery read it, and a
//! missed child takes it as its base.

use std::collections::BTreeMap;

use polyfs_net::replica::{ReplicaRecord, log_id};
use polyfs_schema::catch_up::{Remnant, StagedDifference};
use polyfs_schema::ids::{GroupId, Lineage, ReplicaId};
use polyfs_schema::kv::Pair;
use polyfs_schema::level::Level;
use polyfs_schema::stored::Stored as _;
use polyfs_store::disk::Dir;
use polyfs_store::state::{RegionKv as _, StateBatch, StateDb, StateView, StoreError};

use crate::holding::{Holding, Share};
use crate::node_records::LEVEL_RECORD;

/// The name of the node record.
const RECORD: &str = "remnants";

/// The remnants of a store.
///
/// # Errors
/// When the list cannot be read.
pub fn list<D: Dir>(view: &StateView<D>) -> Result<Vec<Remnant>, StoreError> {
    let all = view.get_node(RECORD)?.map(|it| Vec::from_stored(&it));
    Ok(all.transpose()?.unwrap_or_default())
}

/// Replaces the list. Before the migration it stores none, because an older release would delete the keys and keep the list.
///
/// # Errors
/// Failures of the store.
pub fn save<D: Dir>(batch: &mut StateBatch<'_, D>, all: &[Remnant]) -> Result<(), StoreError> {
    let level = batch
        .get_node(LEVEL_RECORD)?
        .map(|it| Level::from_stored(&it));
    match level.transpose()? >= Some(Level::BASE) && !all.is_empty() {
        true => batch.set_node(RECORD, &all.to_vec().to_stored()),
        false => batch.delete_node(RECORD),
    }
}

/// Where a remnant's keys are.
pub(crate) const fn holding(remnant: &Remnant) -> Holding {
    let (places, own) = (remnant.region.places, remnant.own);
    Holding {
        lineage: remnant.lineage,
        share: Some(Share { places, own }),
    }
}

/// A remnant as a replica without an ID or voters.
#[must_use]
pub fn record(remnant: &Remnant) -> ReplicaRecord {
    ReplicaRecord {
        applied: Some(log_id(remnant.applied.0, remnant.applied.1)),
        share: holding(remnant).share,
        ..ReplicaRecord::blank(ReplicaId(0), remnant.lineage)
    }
}

/// The key of a remnant's proven horizon in the timeline.
#[must_use]
pub const fn timeline_key(remnant: &Remnant) -> (GroupId, ReplicaId) {
    (remnant.alias(), ReplicaId(0))
}

/// Whether merging a difference changes a remnant's keys.
pub(crate) fn is_base_of(remnant: &Remnant, staged: &StagedDifference) -> bool {
    staged
        .base
        .is_some_and(|(lineage, _)| lineage == remnant.lineage)
        && staged.places.overlap(remnant.region.places).is_some()
}

/// Writes records of a new remnant.
pub(crate) fn write<D: Dir>(
    batch: &mut StateBatch<'_, D>,
    remnant: &Remnant,
    records: &[Pair],
) -> Result<(), StoreError> {
    for (key, value) in records {
        let lineage = holding(remnant).lineage_of(key);
        let lineage = lineage.expect("a remnant gets only its own records");
        batch.lineage(lineage)?.put(key, value)?;
    }
    Ok(())
}

/// Unlists the remnants in lineages that failed verification. Returns whether there were any.
pub(super) fn forget_damaged<D: Dir>(
    db: &StateDb<D>,
    damaged: &BTreeMap<Lineage, String>,
) -> Result<bool, StoreError> {
    let mut all = list(&db.view()?)?;
    let count = all.len();
    all.retain(|it| !holding(it).lineages().any(|it| damaged.contains_key(&it)));
    if all.len() < count {
        let mut batch = db.begin()?;
        save(&mut batch, &all)?;
        batch.commit()?;
    }
    Ok(all.len() < count)
}
