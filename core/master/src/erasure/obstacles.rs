//! Explains why sealed blocks are not repaired, drained or spread over zones. The leaders of their regions do that work.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::shard_health::{HolderState, Stripe};

use super::{Holders, quorum};
use crate::controller::abridged;
use crate::domains::DOMAINS_MIN;

/// The shards of the widest block, and the most of them that one zone should have.
const WIDTH_MAX: usize = 6;
const ZONE_SHARE: usize = 2;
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
    let members = [&up[..], &full, &unreachable].concat();
    let has_zones = zone_count(members.iter(), holders) >= DOMAINS_MIN;
    // As in the regions: blocks would be wider or safer with the nodes that are full or unreachable.
    let awaits_nodes = up.len() < members.len().min(WIDTH_MAX)
        || zone_safe_width(&up, holders) < zone_safe_width(&members, holders);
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
        // A drain waits for those nodes rather than crowd a zone or narrow the block. A lost shard goes anywhere.
        let is_patient = awaits_nodes && !is_degraded;
        let suits = |node: &&NodeId| {
            is_spare(node) && !(is_patient && has_zones && would_crowd(stripe, node, holders))
        };
        if !(is_degraded || has_holder(Draining)) || up.iter().any(|it| suits(&it)) {
            continue;
        }
        if full.iter().any(|it| suits(&it)) {
            no_space += blocks;
            full_spares.extend(full.iter().filter(suits).take(FULL_NODES_MAX).copied());
        } else if unreachable.iter().any(|it| suits(&it)) || !has_holder(Draining) {
            no_node += blocks;
        } else if is_patient && !full.is_empty() {
            no_space += blocks;
            full_spares.extend(full.iter().take(FULL_NODES_MAX).copied());
        } else if is_patient {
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
    SortedSet::from_iter(nodes.map(|it| zone(it, holders).ok_or(*it))).len()
}

/// The most shards of a block on these nodes that survives the loss of any zone. `None` if there are too few zones.
fn zone_safe_width(nodes: &[NodeId], holders: &Holders) -> Option<usize> {
    let mut sizes = SortedMap::new();
    for node in nodes {
        *sizes.entry(zone(node, holders).ok_or(*node)).or_insert(0) += 1;
    }
    let width: usize = sizes.values().map(|size| ZONE_SHARE.min(*size)).sum();
    (sizes.len() >= DOMAINS_MIN).then_some(width.min(WIDTH_MAX))
}

/// Whether the holders that stay already have the share of this node's zone.
fn would_crowd(stripe: &Stripe, node: &NodeId, holders: &Holders) -> bool {
    let shares_zone = |holder: &&NodeId| {
        zone(holder, holders).is_some_and(|it| Some(it) == zone(node, holders))
            && holders[*holder].0.state != HolderState::Draining
    };
    stripe.holders.iter().filter(shares_zone).count() >= ZONE_SHARE
}

/// Whether one zone has more shards than the block can lose.
fn depends_on_zone(stripe: &Stripe, holders: &Holders) -> bool {
    let zones = || stripe.holders.iter().filter_map(|it| zone(it, holders));
    let parity = usize::from(stripe.total.saturating_sub(stripe.needed));
    zones().any(|own| zones().filter(|it| *it == own).count() > parity)
}
