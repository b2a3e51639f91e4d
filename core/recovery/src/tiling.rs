//! Selects the freshest replica for every place. Survivors may disagree about ranges, because some missed a split.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cmp::Reverse;

use polyfs_schema::command::Descriptor;
use polyfs_schema::place::{PLACES, Places};
use polyfs_schema::planted;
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

/// Divides all places of a space into tiles, in order.
#[must_use]
pub fn tiles(space: Space, replicas: &[&ReplicaSummary]) -> Vec<Tile> {
    let unsplit = abandoned_splits(space, replicas);
    let mut ranked = Vec::new();
    let mut edges = BTreeSet::from([PLACES]);
    for (index, replica) in replicas.iter().enumerate() {
        if let Some(region) = replica.region.as_ref().filter(|it| it.space == space) {
            let is_part_of = |whole: &&Descriptor| {
                whole.epoch < region.epoch && whole.places.covers(region.places)
            };
            if replica.split_pending && unsplit.iter().any(is_part_of) {
                continue;
            }
            // Both halves of a split have a higher epoch than their parent had.
            let rank = (region.epoch, replica.last, replica.defect.is_none());
            ranked.push((Reverse(rank), index, region.places));
            edges.extend([region.places.start, region.places.end]);
        }
    }
    if !planted!("recovery_takes_any_replica") {
        ranked.sort_unstable();
    }
    let mut start = 0;
    let tile = |end: &u32| {
        let places = Places { start, end: *end };
        start = *end;
        let covering = ranked.iter().filter(|(_, _, held)| held.covers(places));
        let sources = covering.map(|(_, index, _)| *index).collect();
        Tile { places, sources }
    };
    edges.range(1..=PLACES).map(tile).collect()
}
