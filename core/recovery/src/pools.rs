//! Reconciles the master's pools, which may be stale or lost, with those that the regions hold or refer to.

use alloc::collections::BTreeSet;

use polyfs_master::state::MasterState;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::pool::{PoolPhase, PoolRecord};
use polyfs_schema::recovery::ReplicaSummary;

use super::tiling::pool_of;
use super::volumes;

/// Returns the pools that get regions, and makes them active. The metadata refers to the chunks of the `needed` volumes.
pub(super) fn reconcile<'a>(
    state: &mut MasterState,
    needed: impl Iterator<Item = VolumeId>,
    replicas: impl Iterator<Item = (&'a ReplicaSummary, &'a dyn KvRead)>,
) -> Result<BTreeSet<VolumeId>, KvError> {
    let known = state.pool_list();
    // Even a stale master is right about a drop.
    let may_exist = |id: &VolumeId| id.pool().is_some() && !known.is_dropped(*id);
    let mut pools = known.active.clone();
    pools.extend(needed.filter(may_exist));
    for (summary, extract) in replicas {
        if let Some(id) = pool_of(summary).filter(may_exist) {
            state.header.last_volume = state.header.last_volume.max(id);
            if !pools.contains(&id) && !volumes::held_by(extract)?.is_empty() {
                pools.insert(id);
            }
        }
    }
    for &id in pools.union(&known.pending) {
        let policy = state.catalog.policy(id).cloned().unwrap_or_default();
        let phase = match pools.contains(&id) {
            true => PoolPhase::Active,
            false => PoolPhase::New,
        };
        state.catalog.insert_pool(id, PoolRecord { policy, phase });
        state.header.last_volume = state.header.last_volume.max(id);
    }
    Ok(pools)
}
