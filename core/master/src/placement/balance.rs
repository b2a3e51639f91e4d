//! Chooses the replica moves that equalise the utilisation of nodes.
//!
//! A node well below the mean is filled first, preferably from groups whose other holders are its partners. Then a node
//! well above the mean sheds replicas. Every move lowers the sum of bytes²/capacity over all nodes, so balancing
//! terminates. It uses the sizes of groups rather than the disks' free space, because disks release space late.

use alloc::collections::BinaryHeap;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::{Layout, Shift, sampling};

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

/// The drawbacks of a move, the most serious first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    /// The move adds partners to a node that has many. Some must be left for nodes that join later.
    widens: bool,
    /// The source is not above the mean, or the target is not below it, so further moves will follow.
    relays: bool,
    /// The number of new partnerships.
    strangers: usize,
}

/// Candidate moves, ordered by lowest cost, fullest source and largest group. The last fields are the group and the
/// source.
type Offers = BinaryHeap<(Reverse<Cost>, u64, u64, usize, usize)>;

impl Layout {
    /// Plans one move off each full node that has none in progress, to a node with spare free space.
    pub(crate) fn relieve(&mut self) -> Vec<Shift> {
        let mut shifts = Vec::new();
        for from in self.open().collect::<Vec<_>>() {
            if !self.sites[from].is_full || self.sites[from].leaving > 0 {
                continue;
            }
            let mut loads = self.sample(from).into_iter().take(GROUPS_SAMPLED);
            let found = loads.find_map(|load| self.best_from(load, from, |_| true));
            shifts.extend(found.inspect(|shift| self.shift(*shift)));
        }
        shifts
    }

    /// Plans as many balancing moves as the throttle allows.
    pub(crate) fn balance(&mut self) -> Vec<Shift> {
        let mut order: Vec<usize> = self.open().collect();
        order.sort_by_key(|site| self.fill(*site).to_bits());
        let (Some(emptiest), Some(fullest)) = (order.first(), order.last()) else {
            return Vec::new();
        };
        let largest = order.iter().map(|site| self.sites[*site].capacity).max();
        let spread = self.fill(*fullest) - self.fill(*emptiest);
        if spread * (largest.unwrap_or(0) as f64) < self.rules.difference_min as f64 {
            return Vec::new();
        }
        let (mut shifts, mut waits) = (Vec::new(), false);
        for site in &order {
            waits |= self.feed(*site, &order, &mut shifts);
        }
        if shifts.is_empty() && !waits {
            for site in order.iter().rev() {
                self.shed(*site, &mut shifts);
            }
        }
        shifts
    }

    fn is_hungry(&self, site: usize) -> bool {
        self.fill(site) < self.mean * (1.0 - TOLERANCE) && self.is_known(site)
    }

    /// Whether the sizes of enough of a node's groups are known. Otherwise it is fuller than it seems.
    fn is_known(&self, site: usize) -> bool {
        self.sites[site].unweighed * 16 <= self.shares[site].loads.len()
    }

    /// Plans moves that bring a node up to the mean. Returns whether it must wait for moves in progress.
    fn feed(&mut self, to: usize, open: &[usize], shifts: &mut Vec<Shift>) -> bool {
        if !self.is_hungry(to) || self.is_receiving_enough(to) {
            return self.is_hungry(to);
        }
        let fill = |site: &usize| self.fill(*site).to_bits();
        let fullest = match open.len() <= sampling::EXHAUSTIVE_MAX {
            true => open.iter().copied().max_by_key(fill),
            false => sampling::sample(open.len(), self.rules.turn.wrapping_add(to))
                .map(|nth| open[nth])
                .max_by_key(fill),
        };
        let first = self.rules.turn.wrapping_add(to).wrapping_mul(SITES_SAMPLED);
        let sampled = (0..SITES_SAMPLED).map(|n| open[first.wrapping_add(n) % open.len()]);
        let partners = self.shares[to].partners.iter().map(|(site, _)| *site);
        let mut offers = Offers::new();
        for site in partners.chain(fullest).chain(sampled) {
            self.offer(site, to, &mut offers);
        }
        let mut awaited = None;
        while self.is_hungry(to)
            && !self.is_receiving_enough(to)
            && let Some((Reverse(offered), _, bytes, load, from)) = offers.pop()
        {
            let shift = Shift { load, from, to };
            let Some(cost) = self.cost(shift).filter(|_| self.levels(shift)) else {
                continue;
            };
            let fill = self.fill(from).to_bits();
            if cost > offered {
                offers.push((Reverse(cost), fill, bytes, load, from));
            } else if awaited.is_some_and(|better| better < cost) {
                break;
            } else if self.is_sending_enough(load) {
                awaited = Some(cost);
            } else {
                let others = self.others(load, Some(from));
                let is_new = |other: &usize| self.shares[to].find(*other).is_err();
                let met: Vec<usize> = others.filter(is_new).collect();
                self.shift(shift);
                shifts.push(shift);
                for site in met {
                    self.offer(site, to, &mut offers);
                }
            }
        }
        awaited.is_some()
    }

    /// Offers every move to `to` of a group that `node` holds, from any of its holders.
    fn offer(&self, site: usize, to: usize, offers: &mut Offers) {
        let loads = self.shares[site].loads.iter().copied();
        for load in loads.filter(|load| self.loads[*load].is_movable) {
            for from in self.others(load, None) {
                let shift = Shift { load, from, to };
                if self.levels(shift)
                    && let Some(cost) = self.cost(shift)
                {
                    let (fill, bytes) = (self.fill(from).to_bits(), self.loads[load].bytes);
                    offers.push((Reverse(cost), fill, bytes, load, from));
                }
            }
        }
    }

    /// Plans moves that bring a node down to the mean.
    fn shed(&mut self, from: usize, shifts: &mut Vec<Shift>) {
        let is_over = |layout: &Self| layout.fill(from) > layout.mean * (1.0 + TOLERANCE);
        if !is_over(self) {
            return;
        }
        let mut failures = 0;
        for load in self.sample(from) {
            if failures == GROUPS_SAMPLED || !is_over(self) {
                return;
            }
            let levels = |shift: Shift| self.levels(shift) && self.is_known(shift.to);
            match self.best_from(load, from, levels) {
                Some(shift) => {
                    self.shift(shift);
                    shifts.push(shift);
                }
                None => failures += 1,
            }
        }
    }

    /// The groups that are worth moving off a node, starting at a different one in each pass.
    fn sample(&self, site: usize) -> Vec<usize> {
        let loads = self.shares[site].loads.iter().copied();
        let mut loads: Vec<usize> = loads.filter(|load| self.is_worth(*load, site)).collect();
        let first = self.rules.turn.wrapping_mul(GROUPS_SAMPLED) % loads.len().max(1);
        loads.rotate_left(first);
        loads
    }

    /// The cheapest move of a replica that `wanted` accepts, if it can begin now.
    fn best_from(&self, load: usize, from: usize, wanted: impl Fn(Shift) -> bool) -> Option<Shift> {
        if self.is_sending_enough(load) {
            return None;
        }
        let open = self
            .candidates(load)
            .into_iter()
            .filter(|to| self.sites[*to].is_open);
        let shifts = open.map(|to| Shift { load, from, to });
        let ranked = shifts.filter(|shift| wanted(*shift)).filter_map(|shift| {
            let is_busy = self.is_receiving_enough(shift.to);
            let fill = self.fill(shift.to).to_bits();
            Some((self.cost(shift)?, is_busy, fill, shift.to))
        });
        let (_, is_busy, _, to) = ranked.min()?;
        (!is_busy).then_some(Shift { load, from, to })
    }

    /// Whether a group is movable, and not much smaller than the average on its node.
    fn is_worth(&self, load: usize, from: usize) -> bool {
        let (load, share) = (&self.loads[load], &self.shares[from]);
        let as_all = load.bytes.saturating_mul(share.loads.len() as u64);
        load.is_movable && load.bytes > 1 && as_all >= share.bytes / 4
    }

    /// Whether the two nodes differ enough, and would differ less after the move.
    fn levels(&self, Shift { load, from, to }: Shift) -> bool {
        let gap = self.fill(from) - self.fill(to);
        let [giver, taker] = [from, to].map(|site| self.sites[site].capacity as f64);
        let part = self.loads[load].bytes as f64 * DOWNHILL_AT;
        gap >= self.mean * STEP_MIN
            && gap * giver.min(taker) >= self.rules.difference_min as f64
            && gap > part / giver + part / taker
    }

    /// The cost of a move; `None` if balance cannot justify it. The target must keep twice its headroom, or it would be
    /// the next to need relief.
    fn cost(&self, Shift { load, from, to }: Shift) -> Option<Cost> {
        let taker = &self.sites[to];
        let is_allowed = self.is_worth(load, from)
            && self.can_take(load, to)
            && !taker.is_doubtful
            && (!taker.is_often_away || self.sites[from].is_often_away || self.is_full(from))
            && taker.room - self.loads[load].bytes >= taker.headroom
            && self.neighbours(load, Some(from), to) <= self.neighbours(load, Some(from), from)
            && (self.rules.zones < self.loads[load].copies
                || self.neighbours(load, Some(from), to) == 0);
        if !is_allowed {
            return None;
        }
        let (strangers, widest) = self.strangers(load, Some(from), to);
        let most = self.rules.width_max;
        let cost = Cost {
            widens: strangers > 0 && (self.width(to) >= most / 3 || widest >= most * 2 / 3),
            relays: self.fill(from) <= self.mean || self.fill(to) >= self.mean,
            strangers,
        };
        (!self.is_too_wide(to, (strangers, widest))).then_some(cost)
    }
}
