//! Divides the reported bytes among the volumes and snapshots that exist now.

use alloc::collections::BTreeMap;
use alloc::vec;

use polyfs_collections::CompactCollect as _;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::Era;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::space::{Owner, SnapshotSpace, SpaceStatus, VolumeSpace};

use super::eras::{Eras, clones, is_cloned};
use super::ledger::SpaceLedger;
use crate::state::MasterState;

/// The cluster's figures. `used` is the space that `df` shows as used; what no region accounts for is overhead.
#[must_use]
pub fn status(ledger: &SpaceLedger, state: &MasterState, used: u64, now: Timestamp) -> SpaceStatus {
    let mut status = SpaceStatus {
        unmeasured_regions: ledger.unmeasured_regions(),
        ..SpaceStatus::default()
    };
    for (id, _) in state.catalog.iter() {
        let limit = state.catalog.snapshot_limits.get(&id);
        let space = VolumeSpace {
            file_bytes: ledger.sums().get(&Owner::Files(id)).copied().unwrap_or(0),
            snapshot_bytes: 0,
            snapshot_limit: limit.map(|it| it.bytes),
            has_trimmed: limit.is_some_and(|it| it.has_trimmed(now)),
        };
        status.volumes.insert(id, space);
    }
    let mut measured = 0;
    for (owner, bytes) in ledger.sums() {
        measured += bytes;
        match *owner {
            Owner::Files(id) if is_live(state, id) => status.file_bytes += bytes,
            Owner::Files(_) => status.deleted_volume_bytes += bytes,
            Owner::Snapshots { .. } | Owner::Overhead => {}
        }
    }
    for (id, _) in state.snapshots.iter() {
        add_old_data(&mut status, ledger, state, id);
    }
    if status.unmeasured_regions == 0 {
        measured = used.max(measured);
    }
    status.overhead_bytes = measured - status.used_bytes();
    status
}

fn is_live(state: &MasterState, id: VolumeId) -> bool {
    state.catalog.get(id).is_some_and(|it| it.phase.is_live())
}

/// Data with several readers counts once, for the first kind that has one.
fn add_old_data(status: &mut SpaceStatus, ledger: &SpaceLedger, state: &MasterState, id: VolumeId) {
    let (table, is_removed) = (state.snapshots.table(id), !is_live(state, id));
    let named = Eras::of(table, &|it| !it.is_temporary);
    let mut kinds = [
        (
            Eras::of(table, &|it| {
                !is_removed && (!it.is_temporary || !is_cloned(it))
            }),
            &mut status.snapshot_bytes,
        ),
        (
            Eras::of(table, &|it| clones(it).any(|clone| is_live(state, clone))),
            &mut status.clone_origin_bytes,
        ),
        (Eras::of(table, &|_| true), &mut status.deleted_volume_bytes),
    ];
    for (span, bytes) in ledger.old_data(id) {
        if let Some((_, sum)) = kinds.iter_mut().find(|(eras, _)| eras.any_in(&span)) {
            **sum += bytes;
        }
        if let Some(volume) = status.volumes.get_mut(&id).filter(|_| named.any_in(&span)) {
            volume.snapshot_bytes += bytes;
        }
    }
}

/// The figures of a volume's named snapshots.
#[must_use]
pub fn snapshot_space(
    ledger: &SpaceLedger,
    state: &MasterState,
    id: VolumeId,
) -> BTreeMap<Era, SnapshotSpace> {
    let table = state.snapshots.table(id);
    let (named, cloned) = (
        Eras::of(table, &|it| !it.is_temporary),
        Eras::of(table, &is_cloned),
    );
    let mut spaces = vec![SnapshotSpace::default(); named.0.len()];
    for (span, bytes) in ledger.old_data(id) {
        let readers = named.within(&span);
        if let Some(newest) = readers.clone().next_back() {
            spaces[newest].used_bytes += bytes;
            if readers.len() == 1 && !cloned.any_in(&span) {
                spaces[newest].unique_bytes += bytes;
            }
        }
    }
    named.0.into_iter().zip(spaces).compact_collect()
}
