//! The life cycle of pools, and the policies that they must meet. See docs/design/volumes.md#pools.
//!
//! ```text
//!  New ──▶ Reserved ──▶ Active ──▶ dropped
//! ```

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_collections::{CompactCollect as _, CompactSort as _};
use polyfs_schema::ids::{Epoch, GroupId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::place::Places;
use polyfs_schema::placement::ENCRYPTED;
use polyfs_schema::planted;
use polyfs_schema::pool::{
    FirstRegion, Policy, PolicyError, PoolEntry, PoolList, PoolPhase, Replicas,
};
use polyfs_schema::request::Space;
use polyfs_schema::snapshot::Holder;
use polyfs_schema::volume::{Phase, VolumeChange, VolumeEntry, VolumeError};

use super::{Group, MasterState, RecordId, Replica};
use crate::entry::{Reply, Role};
use crate::legacy::Rule;

/// What the volumes that read from a pool need of its regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolPolicy {
    /// The number of replicas, in place of the cluster's setting.
    pub replicas: usize,
    /// Whether all other nodes have a non-voting copy.
    pub is_everywhere: bool,
    /// Only nodes with this tag store it.
    pub disks: Option<String>,
    /// Whether it follows the writer of `volume`.
    pub is_local: bool,
    /// The volume that decides `disks` and `is_local`: the owner or its latest restore, or the oldest clone once those are removed.
    pub volume: VolumeId,
}

impl MasterState {
    /// The pools that exist.
    #[must_use]
    pub fn pool_list(&self) -> PoolList {
        let all = self.catalog.pools.keys().copied();
        let (pending, active) = all.partition(|id| self.is_pool_pending(*id));
        PoolList {
            last_volume: self.header.last_volume,
            active,
            pending,
        }
    }

    /// Whether a volume has a pool that has no region yet.
    #[must_use]
    pub fn is_pool_pending(&self, volume: VolumeId) -> bool {
        let pool = self.catalog.pools.get(&volume);
        pool.is_some_and(|it| it.phase != PoolPhase::Active)
    }

    /// Whether a group's ID was issued, and is neither in the map nor reserved for a pool. Unless the group is the child of a
    /// split, it was dropped or abandoned for good.
    #[must_use]
    pub fn is_unmapped(&self, group: GroupId) -> bool {
        let mut pools = self.catalog.pools.values();
        group <= self.header.last_group
            && !self.groups.contains_key(&group)
            && !pools
                .any(|it| matches!(&it.phase, PoolPhase::Reserved(first) if first.group == group))
    }

    /// The volumes whose chunks a volume may read, including itself. Those without a pool stand for the shared regions.
    #[must_use]
    pub fn data_sources(&self, volume: VolumeId) -> BTreeSet<VolumeId> {
        let pins = self.snapshots.pinned_by(Holder::Volume(volume));
        pins.iter()
            .map(|it| it.volume)
            .chain([volume])
            .compact_collect()
    }

    /// The volumes that may read the chunks of `owner`, including itself. Removed volumes count until their purge begins.
    #[must_use]
    pub fn data_readers(&self, owner: VolumeId) -> BTreeSet<VolumeId> {
        let snapshots = self.snapshots.table(owner).snapshots.values();
        let clones = snapshots
            .flat_map(|it| &it.holders)
            .filter_map(|holder| match holder {
                Holder::Volume(id) => Some(*id),
                Holder::Session(_) => None,
            });
        let is_kept = |id: &VolumeId| {
            self.catalog
                .get(*id)
                .is_some_and(|it| it.phase != Phase::Purging)
        };
        clones.chain([owner]).filter(is_kept).compact_collect()
    }

    /// The effective policy of a volume's pool, if it has one.
    #[must_use]
    pub fn pool_policy(&self, volume: VolumeId) -> Option<PoolPolicy> {
        self.catalog
            .policy(volume)
            .map(|_| effective_policy(self, volume, self.chosen().replicas))
    }

    /// The effective policy of every pool.
    #[must_use]
    pub fn pool_policies(&self) -> BTreeMap<VolumeId, PoolPolicy> {
        let default = self.chosen().replicas;
        let all = self.catalog.pools.keys();
        all.map(|id| (*id, effective_policy(self, *id, default)))
            .compact_collect()
    }
}

fn effective_policy(state: &MasterState, owner: VolumeId, default: usize) -> PoolPolicy {
    let mut readers = state.data_readers(owner);
    if readers.is_empty() {
        readers = BTreeSet::from([owner]);
    }
    let volume = deciding_reader(state, owner, &readers).unwrap_or(owner);
    let Policy {
        mut disks,
        is_local,
        ..
    } = state.catalog.policy(volume).cloned().unwrap_or_default();
    if state.level >= Level::ENCRYPTED_METADATA && readers.iter().any(|id| state.is_encrypted(*id))
    {
        disks = Some(ENCRYPTED.into());
    }
    let demands = || readers.iter().map(|id| replicas_of(state, *id));
    let counts = demands().map(|demand| match demand {
        Replicas::Count(count) => usize::from(count),
        Replicas::Default | Replicas::All => default,
    });
    let replicas = counts.fold(1, usize::max);
    let is_everywhere = demands().any(|demand| demand == Replicas::All);
    PoolPolicy {
        replicas,
        is_everywhere,
        disks,
        is_local,
        volume,
    }
}

/// The live reader whose disks and locality a pool follows. A new clone never takes that role from another volume, but a
/// restore takes it from the volume that it replaces.
fn deciding_reader(
    state: &MasterState,
    owner: VolumeId,
    readers: &BTreeSet<VolumeId>,
) -> Option<VolumeId> {
    let phase = |id| state.catalog.get(id).map(|it| it.phase);
    let is_live = |id: &VolumeId| phase(*id).is_some_and(Phase::is_live);
    if !Rule::RestoredPolicies.holds_at(state.level) {
        return (readers.iter().copied()).max_by_key(|id| (is_live(id), *id == owner));
    }
    let live = || readers.iter().copied().filter(is_live);
    let original = |id| {
        let restores = state.catalog.clones().get(&id).and_then(|it| it.restores);
        restores
            .filter(|_| !planted!("restored_policy_ignored"))
            .unwrap_or(id)
    };
    let latest_restore = |volume| {
        live()
            .filter(|id| original(*id) == original(volume))
            .max_by_key(|id| phase(*id) == Some(Phase::Ready))
    };
    latest_restore(owner).or_else(|| latest_restore(live().next()?))
}

fn replicas_of(state: &MasterState, volume: VolumeId) -> Replicas {
    state
        .catalog
        .policy(volume)
        .map_or(Replicas::Default, |it| it.replicas)
}

fn name_of(state: &MasterState, volume: VolumeId) -> String {
    state
        .catalog
        .get(volume)
        .map(|it| it.name.clone())
        .unwrap_or_default()
}

/// Refuses a change that a volume's pool does not allow.
pub(super) fn check(state: &MasterState, entry: &VolumeEntry) -> Result<(), VolumeError> {
    let VolumeEntry::Change { id, change, .. } = entry else {
        return Ok(());
    };
    if *change == VolumeChange::Activate {
        check_active(state, *id)?;
    } else if let (VolumeChange::SetPolicy(policy), Some(record)) = (change, state.catalog.get(*id))
    {
        if state.catalog.policy(*id).is_none() {
            return Err(VolumeError::NoPolicy(record.name.clone()));
        }
        check_removable(&record.name, Some(policy))?;
        check_shared_data(state, *id, policy)?;
    }
    Ok(())
}

/// Only its removal restores health after the loss of a volume with one replica, and `default` cannot be removed.
pub(super) fn check_removable(name: &str, policy: Option<&Policy>) -> Result<(), VolumeError> {
    match name == crate::volume::DEFAULT_NAME
        && policy.is_some_and(|it| it.replicas == Replicas::Count(1))
    {
        true => Err(VolumeError::Policy(PolicyError::UnreplicatedDefault)),
        false => Ok(()),
    }
}

/// A volume cannot be mounted while its first region may still be abandoned.
pub(super) fn check_active(state: &MasterState, volume: VolumeId) -> Result<(), VolumeError> {
    match state.is_pool_pending(volume) {
        true => Err(VolumeError::Conflict(name_of(state, volume))),
        false => Ok(()),
    }
}

/// Refuses a new number of replicas for a volume or its clone, if some of the data would keep fewer in the shared regions.
pub(super) fn check_shared_data(
    state: &MasterState,
    volume: VolumeId,
    policy: &Policy,
) -> Result<(), VolumeError> {
    let needs_more = match policy.replicas {
        Replicas::Default => false,
        Replicas::Count(count) => usize::from(count) > state.chosen().replicas,
        Replicas::All => true,
    };
    if needs_more
        && policy.replicas != replicas_of(state, volume)
        && state
            .data_sources(volume)
            .iter()
            .any(|id| id.pool().is_none())
    {
        return Err(VolumeError::SharedData(name_of(state, volume)));
    }
    Ok(())
}

pub(super) fn apply(state: &mut MasterState, volume: VolumeId, entry: PoolEntry) -> Reply {
    let (Some(pool), Some(places)) = (state.catalog.pools.get_mut(&volume), volume.pool()) else {
        return Reply::NotFound;
    };
    let header = &mut state.header;
    match (entry, &pool.phase) {
        (_, PoolPhase::Active) => {}
        (PoolEntry::Reserve(nodes), _) => {
            let known = state.nodes.keys().filter(|node| nodes.contains(node));
            if nodes.is_empty() || known.count() != nodes.len() {
                return Reply::NotFound;
            }
            // Roles may have changed since the nodes were chosen, so a further witness gets a full replica.
            let mut witnesses = nodes
                .iter()
                .copied()
                .filter(|it| state.witnesses.contains(it));
            let (witness, mut voters) = (
                witnesses.next().filter(|_| nodes.len() == 3),
                BTreeMap::new(),
            );
            for node in nodes {
                voters.insert(header.last_replica.issue(witness == Some(node)), node);
            }
            header.last_group.0 += 1;
            let group = header.last_group;
            pool.phase = PoolPhase::Reserved(FirstRegion { group, voters });
        }
        (PoolEntry::Activate(id), PoolPhase::Reserved(first)) if id == first.group => {
            header.map_version += 1;
            let (voters, role) = (first.voters.iter(), Role::Voter);
            let group = Group {
                region: Some((Space::Data, places)),
                epoch: Epoch(1),
                replicas: voters
                    .map(|(&id, &node)| (id, Replica { node, role }))
                    .collect(),
                version: header.map_version,
                split: Vec::new(),
            };
            pool.phase = PoolPhase::Active;
            state.will_change(RecordId::Group(id));
            state.groups.insert(id, group);
        }
        (PoolEntry::Activate(_), _) => return Reply::NotFound,
    }
    Reply::Done
}

/// Drops the pools of purged volumes that have no snapshot left, after any entry. The purge then waits for none of their regions.
pub(super) fn drop_unused(state: &mut MasterState) {
    let is_unused = |id: &VolumeId| {
        state
            .catalog
            .get(*id)
            .is_none_or(|it| it.phase == Phase::Purging)
            && state.snapshots.table(*id).snapshots.is_empty()
    };
    let unused = Vec::from_iter(state.catalog.pools.keys().copied().filter(is_unused));
    for id in unused {
        state.catalog.pools.remove(&id);
        let regions = (state.groups.iter())
            .filter(|(_, group)| group.region.and_then(|(_, places)| places.pool()) == Some(id));
        for group in Vec::from_iter(regions.map(|(group, _)| *group)) {
            state.will_change(RecordId::Group(group));
            state.groups.remove(&group);
        }
        state
            .moves
            .retain(|group, _| state.groups.contains_key(group));
        state.header.map_version += 1;
    }
}

/// Asserts that the regions tile the metadata, the shared data and each active pool, and cover nothing else.
pub(super) fn check_tiling(state: &MasterState) {
    let pools = Vec::from_iter(state.pool_list().active.iter().filter_map(|id| id.pool()));
    for (space, pools) in [(Space::Meta, Vec::new()), (Space::Data, pools)] {
        let regions = state.groups.values().filter_map(|group| group.region);
        let mut parts = Vec::from_iter(regions.filter(|it| it.0 == space).map(|it| it.1));
        parts.compact_sort();
        let mut parts = parts.into_iter();
        for mut rest in [Places::ALL].into_iter().chain(pools) {
            while rest.start < rest.end {
                let part = parts.next().expect("regions tile the places to their end");
                assert!(
                    part.start == rest.start && part.start < part.end && part.end <= rest.end,
                    "regions tile the places"
                );
                rest.start = part.end;
            }
        }
        assert!(parts.next().is_none(), "regions tile the places only once");
    }
}
