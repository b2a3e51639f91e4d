//! Chooses the replica moves that equalise the utilisation of nodes.
//!
//! A node well below the mean is filled first, preferably from groups whose other holders are its partners. Then a node
//! well above the mean sheds replicas. Every move lowers the sum of bytes²/capacity over all nodes, so balancing
//! terminates. It uses the sizes of groups rather than the disks' free space, because disks release space late.

use alloc::collections::BinaryHeap;
use alloc::vec::Vec;
use core::cmp::Reverse;

use polyfs_collections::CompactSort as _;

use super::{Layout, PlannedMove, sampling};

/// A node within this fraction of the mean utilisation is left alone.
const TOLERANCE: f64 = 0.03;
/// Nothing moves between nodes that differ by less than this fraction of the mean.
const STEP_MIN: f64 = 0.01;
/// The source must still be fuller than the target after this fraction of a move. It exceeds one half, so that no move
/// is ever reversed.
const DOWNHILL_AT: f64 = 0.6;
/// The number of nodes, besides its partners and the fullest, whose groups an underfull node considers.
const SITES_SAMPLED: usize = 3;
/// The number of groups that a node may fail to shed in one pass.
const GROUPS_SAMPLED: usize = 16;
/// A writer's node is sent replicas up to this utilisation, or up to the mean.
const HOME_FILL_MAX: f64 = 0.7;
/// Balancing takes them away again only this far above that.
const HOME_FILL_MARGIN: f64 = 0.1;

/// The drawbacks of a move, the most serious first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    /// The move adds partners to a node that has many. Some must be left for nodes that join later.
    widens: bool,
    /// The source is not above the mean, or the target is not below it, so further moves will follow.
    relays: bool,
    /// The number of new partnerships.
    new_partners: usize,
}

/// Candidate moves, ordered by lowest cost, fullest source and largest group. The last fields are the group and the
/// source.
type Offers = BinaryHeap<(Reverse<Cost>, u64, u64, usize, usize)>;

impl Layout {
    /// Plans one move off each full node that has none in progress, to a node with spare free space.
    pub(crate) fn relieve(&mut self) -> Vec<PlannedMove> {
        let mut moves = Vec::new();
        for from in self.open().collect::<Vec<_>>() {
            if !self.nodes[from].is_full || self.nodes[from].leaving > 0 {
                continue;
            }
            let mut groups = self.sample(from).into_iter().take(GROUPS_SAMPLED);
            let found = groups.find_map(|group| self.best_from(group, from, |_| true));
            moves.extend(found.inspect(|shift| self.shift(*shift)));
        }
        moves
    }

    /// Plans as many balancing moves as the throttle allows.
    pub(crate) fn balance(&mut self) -> Vec<PlannedMove> {
        let mut order: Vec<usize> = self.open().collect();
        order.compact_sort_by_key(|node| self.fill(*node).to_bits());
        let (Some(emptiest), Some(fullest)) = (order.first(), order.last()) else {
            return Vec::new();
        };
        let largest = order.iter().map(|node| self.nodes[*node].capacity).max();
        let spread = self.fill(*fullest) - self.fill(*emptiest);
        if spread * (largest.unwrap_or(0) as f64) < self.rules.difference_min as f64 {
            return Vec::new();
        }
        let (mut moves, mut waits) = (Vec::new(), false);
        for node in &order {
            waits |= self.fill_up(*node, &order, &mut moves);
        }
        if moves.is_empty() && !waits {
            for node in order.iter().rev() {
                self.shed(*node, &mut moves);
            }
        }
        moves
    }

    /// Plans a move to one of `homes`, the nodes of the writer's machine, if it has space and the failure domains stay as distinct.
    pub(crate) fn move_home(&self, group: usize, homes: &[usize]) -> Option<PlannedMove> {
        let known = &self.groups[group];
        let (is_free, bytes) = (self.anchor(group).is_none(), self.weight(group));
        if !known.is_movable || !is_free || known.home.is_some() || self.is_at_send_limit(group) {
            return None;
        }
        let fits = |to: &usize| {
            let target = &self.nodes[*to];
            self.can_take(group, *to)
                && self.has_space(*to, bytes.saturating_add(target.headroom))
                && self.fill(*to) + bytes as f64 / target.capacity as f64
                    <= HOME_FILL_MAX.max(self.mean)
                && !(target.is_doubtful || target.is_often_away || self.is_at_receive_limit(*to))
        };
        let to = homes
            .iter()
            .copied()
            .filter(fits)
            .min_by_key(|to| self.fill(*to).to_bits())?;
        let sources = self.others(group, None).filter(|from| {
            let crowding = |node| self.crowding(group, Some(*from), node);
            crowding(to) <= crowding(*from) && self.allows(group, crowding(to))
        });
        // The leader stays if it can, because the previous writer may return.
        let from =
            sources.max_by_key(|from| (Some(*from) != known.sender, self.fill(*from).to_bits()))?;
        Some(PlannedMove { group, from, to })
    }

    /// Whether a replica stays on its node for the sake of its writer.
    fn is_pinned(&self, group: usize, node: usize) -> bool {
        self.groups[group].home == Some(node)
            && !self.is_full(node)
            && self.fill(node) <= HOME_FILL_MAX.max(self.mean) + HOME_FILL_MARGIN
    }

    fn is_underfull(&self, node: usize) -> bool {
        self.fill(node) < self.mean * (1.0 - TOLERANCE) && self.is_known(node)
    }

    /// Whether the sizes of enough of a node's groups are known. Otherwise it is fuller than it seems.
    fn is_known(&self, node: usize) -> bool {
        self.nodes[node].unweighed * 16 <= self.assignments[node].groups.len()
    }

    /// Plans moves that bring a node up to the mean. Returns whether it must wait for moves in progress.
    fn fill_up(&mut self, to: usize, open: &[usize], moves: &mut Vec<PlannedMove>) -> bool {
        if !self.is_underfull(to) || self.is_at_receive_limit(to) {
            return self.is_underfull(to);
        }
        let fill = |node: &usize| self.fill(*node).to_bits();
        let fullest = match open.len() <= sampling::EXHAUSTIVE_MAX {
            true => open.iter().copied().max_by_key(fill),
            false => sampling::sample(open.len(), self.rules.turn.wrapping_add(to))
                .map(|nth| open[nth])
                .max_by_key(fill),
        };
        let first = self.rules.turn.wrapping_add(to).wrapping_mul(SITES_SAMPLED);
        let sampled = (0..SITES_SAMPLED).map(|n| open[first.wrapping_add(n) % open.len()]);
        let partners = self.assignments[to].partners.iter().map(|(node, _)| *node);
        let mut offers = Offers::new();
        for node in partners.chain(fullest).chain(sampled) {
            self.offer(node, to, &mut offers);
        }
        let mut awaited = None;
        while self.is_underfull(to)
            && !self.is_at_receive_limit(to)
            && let Some((Reverse(offered), _, bytes, group, from)) = offers.pop()
        {
            let shift = PlannedMove { group, from, to };
            let Some(cost) = self.cost(shift).filter(|_| self.improves_balance(shift)) else {
                continue;
            };
            let fill = self.fill(from).to_bits();
            if cost > offered {
                offers.push((Reverse(cost), fill, bytes, group, from));
            } else if awaited.is_some_and(|better| better < cost) {
                break;
            } else if self.is_at_send_limit(group) {
                awaited = Some(cost);
            } else {
                let others = self.others(group, Some(from));
                let is_new = |other: &usize| self.assignments[to].find(*other).is_err();
                let met: Vec<usize> = others.filter(is_new).collect();
                self.shift(shift);
                moves.push(shift);
                for node in met {
                    self.offer(node, to, &mut offers);
                }
            }
        }
        awaited.is_some()
    }

    /// Offers every move to `to` of a group that `node` holds, from any of its holders.
    fn offer(&self, node: usize, to: usize, offers: &mut Offers) {
        let groups = self.assignments[node].groups.iter().copied();
        for group in groups.filter(|group| self.groups[*group].is_movable) {
            for from in self.others(group, None) {
                let shift = PlannedMove { group, from, to };
                if self.improves_balance(shift)
                    && let Some(cost) = self.cost(shift)
                {
                    let (fill, bytes) = (self.fill(from).to_bits(), self.weight(group));
                    offers.push((Reverse(cost), fill, bytes, group, from));
                }
            }
        }
    }

    /// Plans moves that bring a node down to the mean.
    fn shed(&mut self, from: usize, moves: &mut Vec<PlannedMove>) {
        let is_over = |layout: &Self| layout.fill(from) > layout.mean * (1.0 + TOLERANCE);
        if !is_over(self) {
            return;
        }
        let mut failures = 0;
        for group in self.sample(from) {
            if failures == GROUPS_SAMPLED || !is_over(self) {
                return;
            }
            let improves_balance =
                |shift: PlannedMove| self.improves_balance(shift) && self.is_known(shift.to);
            match self.best_from(group, from, improves_balance) {
                Some(shift) => {
                    self.shift(shift);
                    moves.push(shift);
                }
                None => failures += 1,
            }
        }
    }

    /// The groups that are worth moving off a node, starting at a different one in each pass.
    fn sample(&self, node: usize) -> Vec<usize> {
        let groups = self.assignments[node].groups.iter().copied();
        let mut groups: Vec<usize> = groups
            .filter(|group| self.is_worth_moving(*group, node))
            .collect();
        let first = self.rules.turn.wrapping_mul(GROUPS_SAMPLED) % groups.len().max(1);
        groups.rotate_left(first);
        groups
    }

    /// The cheapest move of a replica that `wanted` accepts, if it can begin now.
    fn best_from(
        &self,
        group: usize,
        from: usize,
        wanted: impl Fn(PlannedMove) -> bool,
    ) -> Option<PlannedMove> {
        if self.is_at_send_limit(group) {
            return None;
        }
        let open = self
            .candidates(group)
            .into_iter()
            .filter(|to| self.nodes[*to].is_open);
        let moves = open.map(|to| PlannedMove { group, from, to });
        let ranked = moves.filter(|shift| wanted(*shift)).filter_map(|shift| {
            let is_busy = self.is_at_receive_limit(shift.to);
            let fill = self.fill(shift.to).to_bits();
            Some((self.cost(shift)?, is_busy, fill, shift.to))
        });
        let (_, is_busy, _, to) = ranked.min()?;
        (!is_busy).then_some(PlannedMove { group, from, to })
    }

    /// Whether a group is movable, and not much smaller than the average on its node.
    pub(super) fn is_worth_moving(&self, group: usize, from: usize) -> bool {
        let (bytes, assignment) = (self.moved_bytes(group), &self.assignments[from]);
        let as_all = bytes.saturating_mul(assignment.groups.len() as u64);
        self.groups[group].is_movable && bytes > 1 && as_all >= assignment.bytes / 4
    }

    /// Whether the two nodes differ enough, and would differ less after the move.
    fn improves_balance(&self, PlannedMove { group, from, to }: PlannedMove) -> bool {
        let gap = self.fill(from) - self.fill(to);
        let [source, target] = [from, to].map(|node| self.nodes[node].capacity as f64);
        let part = self.weight(group) as f64 * DOWNHILL_AT;
        self.anchor(group).is_none()
            && gap >= self.mean * STEP_MIN
            && gap * source.min(target) >= self.rules.difference_min as f64
            && gap > part / source + part / target
    }

    /// Whether no other rule would undo an optional move. The target must keep twice its headroom, or it would be the next
    /// to need relief.
    pub(super) fn is_acceptable(&self, PlannedMove { group, from, to }: PlannedMove) -> bool {
        let target = &self.nodes[to];
        let crowding = |node| self.crowding(group, Some(from), node);
        self.can_take(group, to)
            && !self.is_pinned(group, from)
            && !target.is_doubtful
            && (!self.would_leave_soon(group, to) || self.is_full(from))
            && (self.is_preferred(group, to)
                || !self.is_preferred(group, from)
                || self.is_full(from))
            && (!target.is_often_away || self.nodes[from].is_often_away || self.is_full(from))
            && target.spare_bytes >= self.moved_bytes(group).saturating_add(target.headroom)
            && crowding(to) <= crowding(from)
            && self.allows(group, crowding(to))
    }

    /// The cost of a move; `None` if balance cannot justify it.
    fn cost(&self, shift: PlannedMove) -> Option<Cost> {
        let PlannedMove { group, from, to } = shift;
        if !self.is_worth_moving(group, from) || !self.is_acceptable(shift) {
            return None;
        }
        let (new_partners, widest) = self.new_partners(group, Some(from), to);
        let most = self.rules.width_max;
        let cost = Cost {
            widens: new_partners > 0 && (self.width(to) >= most / 3 || widest >= most * 2 / 3),
            relays: self.fill(from) <= self.mean || self.fill(to) >= self.mean,
            new_partners,
        };
        (!self.is_too_wide(to, (new_partners, widest))).then_some(cost)
    }
}
