//! Chooses the first nodes of a pool, and the moves between kinds of disks.

use alloc::vec::Vec;

use polyfs_schema::ids::NodeId;

use super::{GroupInfo, Layout, NodeInfo, PlannedMove};

/// Metadata and small regions leave a node that a pool is filling once less than its capacity divided by this is free.
const MARGIN_PART: u64 = 10;
/// The largest such margin. It lasts a fast writer for longer than the moves take.
const MARGIN_BYTES_MAX: u64 = 16 << 30;

impl NodeInfo {
    fn margin(&self) -> u64 {
        MARGIN_BYTES_MAX.min(self.capacity / MARGIN_PART)
    }

    /// Whether a pool may fill the node, and less than `bytes` are free.
    fn is_filling(&self, bytes: u64) -> bool {
        self.has_bound_data && self.spare_bytes + self.headroom < bytes
    }
}

impl Layout {
    /// Chooses `count` of `nodes` for an empty group: those with space first, and unreachable ones last.
    pub(crate) fn first_holders(
        &mut self,
        nodes: &[usize],
        count: usize,
        main_zone: Option<NodeId>,
    ) -> Vec<usize> {
        let group = self.groups.len();
        self.groups.push(GroupInfo {
            main_zone,
            ..GroupInfo::default()
        });
        for _ in 0..count {
            let rank = |node: &usize| {
                let known = &self.nodes[*node];
                (
                    (!known.is_open, known.is_full, known.is_doubtful),
                    self.crowding(group, None, *node),
                    self.is_outside_main_zone(group, *node),
                    known.is_often_away,
                    self.is_too_wide(*node, self.new_partners(group, None, *node)),
                    // By size, all pools that are created together would choose the same nodes.
                    self.assignments[*node].groups.len(),
                    self.fill(*node).to_bits(),
                )
            };
            let free = nodes
                .iter()
                .copied()
                .filter(|it| !self.groups[group].holders.contains(it));
            if let Some(node) = free.min_by_key(rank) {
                self.add(group, node);
            }
        }
        self.groups[group].holders.clone()
    }

    /// Plans a move of a replica to a node with the required tag, or to an SSD if that has no drawback.
    pub(crate) fn match_disks(&self, group: usize) -> Option<PlannedMove> {
        let known = &self.groups[group];
        let fits = |shift: PlannedMove| self.keeps_margin(shift.to, known.bytes);
        let is_misplaced = |from| !self.is_in_tier(group, from) || known.stranded == Some(from);
        let into_tier = self.find_move(group, is_misplaced, fits);
        if into_tier.is_some() || !known.prefers_ssd {
            return into_tier;
        }
        let on_ssds = self
            .others(group, None)
            .filter(|it| self.nodes[*it].is_ssd)
            .count();
        let should_leave =
            |from: usize| on_ssds < self.tier(group).ssds && !self.nodes[from].is_ssd;
        self.find_move(group, should_leave, |shift| {
            let target = &self.nodes[shift.to];
            // With less space, it would soon have to leave again.
            target.is_ssd
                && !target.is_often_away
                && !self.would_leave_soon(group, shift.to)
                && fits(shift)
                && self.is_harmless(shift)
        })
    }

    /// Plans a move of metadata or of a small region off a node that a pool is filling. That frees no space, but the node
    /// may stay full, and would refuse the writes of other volumes.
    pub(crate) fn leave_full_tier(&self, group: usize) -> Option<PlannedMove> {
        let known = &self.groups[group];
        let should_leave = |from: usize| {
            let node = &self.nodes[from];
            (node.is_full && node.has_bound_data
                || node.is_filling(node.margin()) && known.home != Some(from))
                && self.yields_to_pools(group, from)
        };
        self.find_move(group, should_leave, |shift| {
            self.is_harmless(shift)
                && (self.is_full(shift.from) || !self.would_leave_soon(group, shift.to))
        })
    }

    /// Whether a group is metadata, or too small for balancing to move it off this node.
    fn yields_to_pools(&self, group: usize, node: usize) -> bool {
        let known = &self.groups[group];
        known.bytes > 0 && (known.prefers_ssd || !self.is_worth_moving(group, node))
    }

    /// Whether a new replica would be within one margin of [leaving](Self::leave_full_tier) the node again.
    pub(super) fn would_leave_soon(&self, group: usize, to: usize) -> bool {
        let node = &self.nodes[to];
        node.is_filling(self.groups[group].bytes.saturating_add(2 * node.margin()))
            && self.yields_to_pools(group, to)
    }

    fn is_harmless(&self, PlannedMove { group, from, to }: PlannedMove) -> bool {
        !self.nodes[to].is_doubtful
            && self.crowding(group, Some(from), to) <= self.crowding(group, Some(from), from)
    }

    fn find_move(
        &self,
        group: usize,
        should_leave: impl Fn(usize) -> bool,
        is_wanted: impl Fn(PlannedMove) -> bool,
    ) -> Option<PlannedMove> {
        let sources = self
            .others(group, None)
            .filter(|from| self.groups[group].is_movable && should_leave(*from));
        let mut moves = sources.filter_map(|from| {
            self.pick(group, Some(from))
                .map(|to| PlannedMove { group, from, to })
        });
        moves.find(|shift| is_wanted(*shift))
    }
}
