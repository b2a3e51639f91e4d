//! Decides what one sealed block needs: shards on other nodes, a narrower rewrite, or nothing.
//!
//! A zone is *crowded* if it has more shards of a block than the block can lose. That matters from three zones on.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use polyfs_collections::CompactSort as _;
use polyfs_schema::erasure::{Layout, ShardId};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::request::ChunkName;
use polyfs_schema::shard_health::HolderState;

use super::roster::{Roster, WIDTH_MIN, mix};

/// The next step for a block.
pub(super) enum Remedy {
    /// Rebuild the shards with these indexes on these nodes.
    Replace(Vec<(u8, NodeId)>),
    /// Unseal the block, and seal it again with the current placement.
    Rewrite,
}

/// The least goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// Shards are lost or must leave their nodes. The block can lose `spare` more.
    Repair { spare: usize },
    /// The block has a crowded zone, or its pool's policy forbids sealing.
    Spread,
}

/// The rules, with what they need to know about the cluster during one scan.
pub(super) struct RepairRules<'a> {
    group: GroupId,
    roster: &'a Roster,
    missing: &'a BTreeSet<ShardId>,
    awaits_nodes: bool,
    /// The widest block that the members can hold without a crowded zone. `None` if there are too few zones.
    safe_width: Option<usize>,
    /// Whether a rewrite would give that width now. It takes more space, so no node may be full.
    can_narrow: bool,
}

impl<'a> RepairRules<'a> {
    pub(super) fn new(group: GroupId, roster: &'a Roster, missing: &'a BTreeSet<ShardId>) -> Self {
        let (members, up) = (roster.members(), roster.in_state(HolderState::Up));
        let safe_width = roster.zone_safe_width(&Vec::from_iter(members));
        Self {
            group,
            roster,
            missing,
            awaits_nodes: roster.awaits_nodes(),
            safe_width,
            can_narrow: safe_width >= Some(WIDTH_MIN)
                && roster.zone_safe_width(&Vec::from_iter(up)) == safe_width
                && roster.in_state(HolderState::Full).next().is_none(),
        }
    }

    /// `is_deleted`: only snapshots read the block, so a rewrite leaves it replicated for good. Zones never justify that.
    pub(super) fn remedy(
        &self,
        chunk: ChunkName,
        layout: &Layout,
        is_deleted: bool,
    ) -> Option<(Urgency, Remedy)> {
        let (roster, width) = (self.roster, layout.shards.len());
        let readable = layout
            .holders(chunk)
            .filter(|it| self.is_readable(*it))
            .count();
        let spare = readable.checked_sub(layout.data_shards.into())?;
        let targets = self.targets(chunk, layout);
        if roster.unseals(chunk.place().pool()) && targets.is_empty() {
            return Some((Urgency::Spread, Remedy::Rewrite));
        }
        let remedy = if self.would_crowd(layout, &targets) {
            let is_drain = layout.holders(chunk).all(|it| {
                self.is_readable(it) || targets.iter().all(|(index, _)| *index != it.0.index)
            });
            // A drain can wait for a better node. A lost shard cannot, and one in a crowded zone is better than none.
            if is_drain && self.awaits_nodes {
                return None;
            }
            match self.must_narrow(width) && !is_deleted && (is_drain || spare > 0) {
                true => Remedy::Rewrite,
                false => Remedy::Replace(targets),
            }
        } else if !targets.is_empty() {
            Remedy::Replace(targets)
        } else if layout.shards.iter().any(|it| roster.must_vacate(it.node)) {
            (roster.members().count() < width && !self.awaits_nodes).then_some(Remedy::Rewrite)?
        } else if readable == width {
            return Some((Urgency::Spread, self.spread(layout, is_deleted)?));
        } else {
            return None;
        };
        Some((Urgency::Repair { spare }, remedy))
    }

    fn is_readable(&self, (id, node): (ShardId, NodeId)) -> bool {
        self.roster.serves(node) && !self.missing.contains(&id)
    }

    /// Whether only a narrower block avoids a crowded zone, and can be written now.
    fn must_narrow(&self, width: usize) -> bool {
        self.can_narrow && self.safe_width < Some(width)
    }

    fn choose(&self, layout: &Layout, kept: &[NodeId]) -> Option<NodeId> {
        self.roster
            .choose(self.group, mix(layout.attempt.0, 0), kept)
    }

    /// New holders for the shards that need them, as far as there are any.
    fn targets(&self, chunk: ChunkName, layout: &Layout) -> Vec<(u8, NodeId)> {
        let (mut targets, mut kept, mut moving) = (Vec::new(), Vec::new(), Vec::new());
        for (id, node) in layout.holders(chunk) {
            let is_missing = self.missing.contains(&id);
            if self.roster.is_leaving(node)
                || is_missing && self.roster.state(node) != Some(HolderState::Up)
            {
                moving.push((id, node));
            } else {
                kept.push(node);
                targets.extend(is_missing.then_some((id.index, node)));
            }
        }
        // Lost shards get the spare nodes before those that a drain moves.
        moving.compact_sort_by_key(|it| self.is_readable(*it));
        for (id, _) in moving {
            if let Some(node) = self.choose(layout, &kept) {
                kept.push(node);
                targets.push((id.index, node));
            }
        }
        targets
    }

    /// Whether one of these shards would move into a zone that is then crowded.
    fn would_crowd(&self, layout: &Layout, targets: &[(u8, NodeId)]) -> bool {
        if targets.is_empty() || self.safe_width.is_none() {
            return false;
        }
        let mut nodes = Vec::from_iter(layout.shards.iter().map(|it| it.node));
        let mut new_holders = Vec::new();
        for &(index, node) in targets {
            if core::mem::replace(&mut nodes[usize::from(index)], node) != node {
                new_holders.push(node);
            }
        }
        nodes.retain(|it| !self.roster.is_leaving(*it));
        new_holders
            .into_iter()
            .any(|it| self.roster.crowds_zone(it, &without(&nodes, it)))
    }

    /// Moves shards out of crowded zones. If that cannot suffice, it narrows the block once no more nodes are expected.
    fn spread(&self, layout: &Layout, is_deleted: bool) -> Option<Remedy> {
        self.safe_width?;
        let mut nodes = Vec::from_iter(layout.shards.iter().map(|it| it.node));
        let (mut targets, mut is_crowded) = (Vec::new(), false);
        for (index, shard) in (0..).zip(&layout.shards) {
            let others = without(&nodes, shard.node);
            if !self.roster.crowds_zone(shard.node, &others) {
                continue;
            }
            is_crowded = true;
            let best = self.choose(layout, &others);
            if let Some(node) = best.filter(|it| !self.roster.crowds_zone(*it, &others)) {
                nodes[usize::from(index)] = node;
                targets.push((index, node));
            }
        }
        if is_crowded && !is_deleted && self.must_narrow(nodes.len()) && self.roster.is_settled() {
            return Some(Remedy::Rewrite);
        }
        (!targets.is_empty()).then_some(Remedy::Replace(targets))
    }
}

fn without(nodes: &[NodeId], node: NodeId) -> Vec<NodeId> {
    nodes.iter().copied().filter(|it| *it != node).collect()
}
