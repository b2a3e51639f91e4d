//! Selects the freshest replica for every place. Survivors may disagree about ranges, because some missed a split.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cmp::Reverse;

use polyfs_collections::{CompactCollect as _, CompactSort as _, SortedSet};
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Epoch, VolumeId};
use polyfs_schema::place::Places;
use polyfs_schema::recovery::ReplicaSummary;
use polyfs_schema::request::Space;

/// A range of places, and the replicas that cover it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tile {
    /// The range.
    pub places: Places,
    /// Indexes of the replicas, freshest first; empty if none survived.
    pub sources: Vec<usize>,
}

/// The ranges of the groups in which a later leader overwrote a split that some survivor still has in its log.
fn abandoned_splits<'a>(space: Space, replicas: &[&'a ReplicaSummary]) -> Vec<&'a Descriptor> {
    let pending = replicas.iter().filter(|it| it.split_pending);
    let unsplit = pending.filter_map(|stale| {
        let group = replicas.iter().filter(|it| it.group == stale.group);
        let freshest: &'a ReplicaSummary = group.max_by_key(|it| it.last)?;
        let region = freshest.region.as_ref()?;
        (region.space == space && region.epoch < stale.region.as_ref()?.epoch).then_some(region)
    });
    unsplit.collect()
}

/// Whether a replica belongs to a pool's first region that a later reservation has replaced. It never had data.
fn is_abandoned(replica: &ReplicaSummary, all: &[&ReplicaSummary]) -> bool {
    let start = |it: &ReplicaSummary| it.region.as_ref().map(|region| region.places.start);
    is_unsplit_pool(replica)
        && all
            .iter()
            .any(|it| it.group > replica.group && start(it) == start(replica))
}

pub(super) fn pool_of(replica: &ReplicaSummary) -> Option<VolumeId> {
    replica.region.as_ref()?.places.pool()
}

pub(super) fn is_unsplit_pool(replica: &ReplicaSummary) -> bool {
    pool_of(replica).is_some()
        && !replica.is_remnant()
        && replica
            .region
            .as_ref()
            .is_some_and(|it| it.epoch == Epoch(1))
}

/// Divides a space into tiles, in order. It leaves out the pools that have no replica.
#[must_use]
pub fn tiles(space: Space, replicas: &[&ReplicaSummary]) -> Vec<Tile> {
    let pools = replicas.iter().filter_map(|it| pool_of(it));
    tiles_with_pools(space, replicas, &pools.compact_collect())
}

/// [`tiles`] with exactly these pools.
pub(super) fn tiles_with_pools(
    space: Space,
    replicas: &[&ReplicaSummary],
    pools: &BTreeSet<VolumeId>,
) -> Vec<Tile> {
    let pools = pools
        .iter()
        .filter_map(|id| id.pool().filter(|_| space == Space::Data));
    let ranges = [Places::ALL].into_iter().chain(pools);
    let unsplit = abandoned_splits(space, replicas);
    let mut ranked = Vec::new();
    let mut edges = SortedSet::new();
    for (index, replica) in replicas.iter().enumerate() {
        if let Some(region) = replica.region.as_ref().filter(|it| it.space == space) {
            let is_part_of = |whole: &&Descriptor| {
                whole.epoch < region.epoch && whole.places.covers(region.places)
            };
            if replica.split_pending && unsplit.iter().any(is_part_of)
                || is_abandoned(replica, replicas)
            {
                continue;
            }
            // Both halves of a split have a higher epoch than their parent had.
            let rank = (region.epoch, replica.last, replica.defect.is_none());
            ranked.push((Reverse(rank), index, region.places));
            edges.extend([region.places.start, region.places.end]);
        }
    }
    ranked.compact_sort();
    let mut tiles = Vec::new();
    for Places { mut start, end } in ranges {
        for &end in edges.range(start + 1..end).chain([&end]) {
            let places = Places { start, end };
            start = end;
            let covering = ranked.iter().filter(|(_, _, held)| held.covers(places));
            let sources = covering.map(|(_, index, _)| *index).collect();
            tiles.push(Tile { places, sources });
        }
    }
    tiles
}
