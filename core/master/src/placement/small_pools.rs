//! Keeps the regions of a small pool on the same nodes, so that few sets of failed nodes stop its volume.
//!
//! The pool's first group is its *anchor*. Balancing moves only the anchor, which weighs as much as the whole pool, and the
//! other regions follow it.

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};

use super::{GroupInfo, Layout, NodeInfo, PlannedMove, Tier};

/// A pool is small up to this fraction of the mean capacity of its tier's nodes, so it cannot unbalance them by much more.
const SMALL_PART: u64 = 32;
/// A pool that has spread is gathered only up to this fraction, so that one near the limit does not move back and forth.
const GATHERED_PART: u64 = 2 * SMALL_PART;

/// The small pools that have several regions.
pub(super) struct SmallPools {
    /// The anchor of each group that follows one. It may be shorter than the list of groups.
    anchors: Vec<Option<usize>>,
    /// The bytes of each anchor's pool.
    sizes: SortedMap<usize, u64>,
}

impl SmallPools {
    pub(super) fn new(nodes: &[NodeInfo], tiers: &[Tier], groups: &[GroupInfo]) -> Self {
        let mut pools = SortedMap::<_, Vec<usize>>::new();
        for (index, group) in groups.iter().enumerate() {
            if let Some(pool) = group.pool {
                pools.entry(pool).or_default().push(index);
            }
        }
        let capacities = Vec::from_iter(tiers.iter().map(|tier| mean_capacity(tier, nodes)));
        let (mut anchors, mut sizes) = (Vec::new(), SortedMap::new());
        for members in pools.values().filter(|it| it.len() > 1) {
            let (anchor, regions) = (members[0], || members.iter().map(|it| &groups[*it]));
            let bytes = regions().map(|it| it.bytes).fold(0, u64::saturating_add);
            let capacity = capacities[groups[anchor].tier];
            // A new master must not gather a large pool of which it knows only a part.
            let may_gather =
                bytes <= capacity / GATHERED_PART && regions().all(|it| it.is_size_known);
            let is_on_few_nodes = || {
                let holders = SortedSet::from_iter(regions().flat_map(|it| &it.holders));
                holders.len() <= 2 * groups[anchor].copies
            };
            if may_gather || bytes <= capacity / SMALL_PART && is_on_few_nodes() {
                sizes.insert(anchor, bytes);
                anchors.resize(groups.len(), None);
                for follower in &members[1..] {
                    anchors[*follower] = Some(anchor);
                }
            }
        }
        Self { anchors, sizes }
    }
}

/// The mean of the capacities that are known.
fn mean_capacity(tier: &Tier, nodes: &[NodeInfo]) -> u64 {
    let capacities = tier.nodes.iter().map(|node| nodes[*node].capacity);
    let known = capacities.filter(|capacity| *capacity > 1);
    known.clone().fold(0, u64::saturating_add) / known.count().max(1) as u64
}

impl Layout {
    /// The group that this one follows.
    pub(super) fn anchor(&self, group: usize) -> Option<usize> {
        *self.small_pools.anchors.get(group)?
    }

    /// The bytes that a group adds to the utilisation of its nodes.
    pub(super) fn weight(&self, group: usize) -> u64 {
        match self.small_pools.sizes.get(&group) {
            Some(pool) => *pool,
            None if self.anchor(group).is_some() => 0,
            None => self.groups[group].bytes,
        }
    }

    /// The bytes that the move of a group's replica transfers, including the regions that follow it.
    pub(super) fn moved_bytes(&self, group: usize) -> u64 {
        self.weight(group).max(self.groups[group].bytes)
    }

    /// Whether a group follows an anchor that is not on this node.
    pub(super) fn is_apart_from_pool(&self, group: usize, node: usize) -> bool {
        self.anchor(group)
            .is_some_and(|anchor| !self.groups[anchor].holders.contains(&node))
    }

    /// Plans as many moves to the nodes of anchors as the throttle allows.
    pub(crate) fn gather_pools(&mut self) -> Vec<PlannedMove> {
        let mut moves = Vec::new();
        for group in 0..self.small_pools.anchors.len() {
            let found = self.follow_anchor(group);
            moves.extend(found.inspect(|shift| self.shift(*shift)));
        }
        moves
    }

    fn follow_anchor(&self, group: usize) -> Option<PlannedMove> {
        let anchor = &self.groups[self.anchor(group)?];
        // The anchor's own move may still be cancelled.
        if !anchor.is_movable || !self.groups[group].is_movable || self.is_at_send_limit(group) {
            return None;
        }
        let sources = self
            .others(group, None)
            .filter(|from| !anchor.holders.contains(from));
        let targets = || anchor.holders.iter().copied();
        let mut moves =
            sources.flat_map(|from| targets().map(move |to| PlannedMove { group, from, to }));
        moves.find(|shift| !self.is_at_receive_limit(shift.to) && self.is_acceptable(*shift))
    }
}
