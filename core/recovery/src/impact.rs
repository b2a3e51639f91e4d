//! Names the volumes that depend on the groups without a quorum.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_collections::{CompactCollect as _, SortedSet};
use polyfs_master::state::MasterState;
use polyfs_schema::ids::{GroupId, VolumeId};
use polyfs_schema::request::Space;

use super::LostGroup;

/// The labels of the volumes that read from each lost region of a pool.
pub(super) fn pool_readers(
    state: &MasterState,
    lost: &[LostGroup],
) -> BTreeMap<GroupId, Vec<String>> {
    lost.iter()
        .filter_map(|it| Some((it.group, readers(state, pool_of(state, it)?))))
        .compact_collect()
}

/// The labels of the volumes that use a region without a surviving replica. All volumes use the metadata regions.
pub(super) fn affected_volumes(state: &MasterState, lost: &[LostGroup]) -> BTreeSet<String> {
    let empty = |space| {
        lost.iter()
            .filter(move |it| it.source.is_none() && it.space == Some(space))
    };
    let lacks_metadata = empty(Space::Meta).next().is_some();
    // `None` stands for the shared regions.
    let pools = SortedSet::from_iter(empty(Space::Data).map(|it| pool_of(state, it)));
    let is_incomplete = |owner: &VolumeId| {
        lacks_metadata || pools.contains(&state.catalog.policy(*owner).map(|_| *owner))
    };
    // The clones of a purged volume still read its snapshots.
    let origins = state.snapshots.iter().map(|(id, _)| id);
    let owners = state.catalog.iter().map(|(id, _)| id).chain(origins);
    owners
        .filter(is_incomplete)
        .flat_map(|owner| readers(state, owner))
        .compact_collect()
}

fn readers(state: &MasterState, owner: VolumeId) -> Vec<String> {
    let label = |id| Some(state.catalog.get(id)?.label(id));
    let readers = state.data_readers(owner).into_iter();
    readers.filter_map(label).collect()
}

fn pool_of(state: &MasterState, lost: &LostGroup) -> Option<VolumeId> {
    state.groups.get(&lost.group)?.region?.1.pool()
}
