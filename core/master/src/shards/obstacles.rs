//! Explains why sealed blocks are not repaired, drained or spread over zones. The leaders of their regions do that work.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::shard_health::{HolderState, Stripe};

use super::{Holders, quorum};
use crate::controller::abridged;

/// With fewer zones, no placement survives the loss of each.
const ZONES_MIN: usize = 3;
/// The full nodes that are collected for one stripe, which bounds the work in a large cluster.
const FULL_NODES_MAX: usize = 16;

/// `stripes` has the number of blocks with each placement.
pub(super) fn find<'a>(
    stripes: impl Iterator<Item = (&'a Stripe, &'a u64)>,
    holders: &Holders,
) -> Vec<HealthReason> {
    use HolderState::{Draining, Full, Gone, Unreachable, Up};
    let [up, full, unreachable] = [Up, Full, Unreachable].map(|state| {
        let nodes = holders.iter().filter(|(_, it)| it.0.state == state);
        Vec::from_iter(nodes.map(|(id, _)| *id))
    });
    let has_zones = zone_count(up.iter().chain(&full).chain(&unreachable), holders) >= ZONES_MIN;
    let (mut no_space, mut no_node, mut crowded, mut full_spares) = (0, 0, 0, BTreeSet::new());
    for (stripe, blocks) in stripes {
        if quorum(stripe, holders).voters.len() < usize::from(stripe.needed) {
            continue;
        }
        if has_zones && depends_on_zone(stripe, holders) {
            crowded += blocks;
        }
        let has_holder = |state| {
            let mut all = stripe.holders.iter();
            all.any(|it| holders.get(it).map_or(Gone, |it| it.0.state) == state)
        };
        let is_degraded = has_holder(Gone) || stripe.holders.len() < usize::from(stripe.total);
        let is_spare = |node: &&NodeId| !stripe.holders.contains(node);
        if !(is_degraded || has_holder(Draining)) || up.iter().any(|it| is_spare(&it)) {
            continue;
        }
        if full.iter().any(|it| is_spare(&it)) {
            no_space += blocks;
            full_spares.extend(full.iter().filter(is_spare).take(FULL_NODES_MAX).copied());
        } else if unreachable.iter().any(|it| is_spare(&it)) || !has_holder(Draining) {
            // A drain without any spare node rewrites the block instead of waiting.
            no_node += blocks;
        }
    }
    let mut reasons = Vec::new();
    if no_space > 0 {
        let (count, nodes) = (no_space, abridged(Vec::from_iter(full_spares)));
        reasons.push(HealthReason::NoSpaceForShards { count, nodes });
    }
    reasons.extend((no_node > 0).then_some(HealthReason::NoNodeForShards { count: no_node }));
    reasons.extend((crowded > 0).then_some(HealthReason::BlocksDependOnZone { count: crowded }));
    reasons
}

/// `None` for a node that is a zone of its own.
fn zone<'a>(node: &NodeId, holders: &'a Holders) -> Option<&'a str> {
    Some(holders.get(node)?.0.zone.as_str()).filter(|it| !it.is_empty())
}

fn zone_count<'a>(nodes: impl Iterator<Item = &'a NodeId>, holders: &Holders) -> usize {
    BTreeSet::from_iter(nodes.map(|it| zone(it, holders).ok_or(*it))).len()
}

/// Whether one zone has more shards than the block can lose.
fn depends_on_zone(stripe: &Stripe, holders: &Holders) -> bool {
    let zones = || stripe.holders.iter().filter_map(|it| zone(it, holders));
    let parity = usize::from(stripe.total.saturating_sub(stripe.needed));
    zones().any(|own| zones().filter(|it| *it == own).count() > parity)
}
