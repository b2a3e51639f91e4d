//! Replica placement by zone, free space, utilisation and copyset.
//!
//! This module chooses the node for a new replica, and `balance` chooses replicas to move. Nodes and groups are plain
//! indexes here: placement sees sizes and locations, but no replica IDs, reports or Raft state.
//!
//! Two nodes that share a group are *partners*. The fewer partners each node has, the fewer sets of nodes lose data
//! when they fail together (Cidon et al., "Copysets", USENIX ATC 2013). So placement prefers partners, and bounds their
//! number.

mod balance;
mod sampling;

use alloc::vec;
use alloc::vec::Vec;

/// The most partners of a node for each other replica of a region, unless a repair finds no other node.
const PARTNERS_PER_REPLICA: usize = 32;
/// A node whose utilisation exceeds the mean by this factor receives a missing replica only as a last resort.
const OVERFULL: f64 = 1.1;

/// The most partners that a node is given: its scatter width.
#[must_use]
pub const fn scatter_width_max(replicas: usize) -> usize {
    PARTNERS_PER_REPLICA * if replicas > 1 { replicas - 1 } else { 1 }
}

/// A node, as placement sees it.
#[derive(Clone, Debug, Default)]
pub(super) struct Site {
    pub(super) zone: usize,
    /// The capacity in bytes; 1 if it is zero or unknown.
    pub(super) capacity: u64,
    /// The bytes that must stay free.
    pub(super) headroom: u64,
    /// The free bytes beyond the headroom and the incoming replicas.
    pub(super) room: u64,
    /// Whether less than the headroom is free.
    pub(super) is_full: bool,
    /// Whether the node is alive and not draining.
    pub(super) is_open: bool,
    /// Whether the node is unreachable now, but likely to accept replicas soon.
    pub(super) is_awaited: bool,
    /// Whether its disk has failed a sync or is stalled.
    pub(super) is_doubtful: bool,
    /// Whether it had several long absences recently.
    pub(super) is_often_away: bool,
    /// The number of incoming replicas.
    pub(super) receiving: usize,
    /// The number of replicas that it is sending, as their leader.
    pub(super) sending: usize,
    /// The number of replicas that are being moved off it.
    pub(super) leaving: usize,
    /// The number of its groups whose size is not known yet.
    pub(super) unweighed: usize,
}

/// A group, as placement sees it.
#[derive(Clone, Debug)]
pub(super) struct Load {
    /// The size of one replica. It is 0 only for group 0, which needs no free space and is not throttled.
    pub(super) bytes: u64,
    /// The nodes of the replicas that stay.
    pub(super) holders: Vec<usize>,
    /// The nodes of the departing replicas. They receive no other replica of this group.
    pub(super) former: Vec<usize>,
    /// The desired number of replicas.
    pub(super) copies: usize,
    /// The leader's node.
    pub(super) sender: Option<usize>,
    /// Whether no other change of the group is in progress.
    pub(super) is_movable: bool,
}

/// The parameters of one placement pass.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// The most replicas that a node receives at a time, and the most that it sends.
    pub(super) pace: usize,
    /// See [`scatter_width_max`].
    pub(super) width_max: usize,
    /// Nodes that differ by fewer bytes count as balanced.
    pub(super) difference_min: u64,
    /// The number of live zones.
    pub(super) zones: usize,
    /// Only the initial regions exist. They are distributed by count, without throttling.
    pub(super) is_young: bool,
    /// Changes with each pass, so that each samples different nodes and groups.
    pub(super) turn: usize,
}

/// The replicas that stay on a node.
#[derive(Clone, Debug, Default)]
struct Share {
    bytes: u64,
    loads: Vec<usize>,
    /// The node's partners in order, each with the number of shared groups.
    partners: Vec<(usize, u32)>,
}

/// A planned move of a replica between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shift {
    pub(super) load: usize,
    pub(super) from: usize,
    pub(super) to: usize,
}

/// The placement as it will be once all planned changes are complete.
pub(super) struct Layout {
    pub(super) rules: Rules,
    sites: Vec<Site>,
    shares: Vec<Share>,
    loads: Vec<Load>,
    /// The overall utilisation of the open nodes at the start of the pass.
    mean: f64,
}

impl Layout {
    pub(super) fn new(rules: Rules, sites: Vec<Site>, loads: Vec<Load>) -> Self {
        let mut layout = Self {
            rules,
            shares: vec![Share::default(); sites.len()],
            sites,
            loads,
            mean: 0.0,
        };
        for load in 0..layout.loads.len() {
            for at in 0..layout.loads[load].holders.len() {
                layout.count(load, at);
            }
        }
        let (mut bytes, mut capacity) = (0.0, 1.0);
        for (site, share) in layout.sites.iter().zip(&layout.shares) {
            // A briefly unreachable node still counts, unless its capacity is unknown.
            if site.is_open || site.is_awaited && site.capacity > 1 {
                bytes += share.bytes as f64;
                capacity += site.capacity as f64;
            }
        }
        layout.mean = bytes / capacity;
        layout
    }

    /// Accounts for a group's holder number `at`, and makes it a partner of the holders before it.
    fn count(&mut self, load: usize, at: usize) {
        let Load { bytes, holders, .. } = &self.loads[load];
        let site = holders[at];
        self.shares[site].bytes = self.shares[site].bytes.saturating_add(*bytes);
        self.shares[site].loads.push(load);
        for other in &holders[..at] {
            self.shares[site].meet(*other);
            self.shares[*other].meet(site);
        }
    }

    fn open(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.sites.len()).filter(|site| self.sites[*site].is_open)
    }

    /// The nodes to consider for a new replica. In a large cluster they are the partners of the group's nodes, and a
    /// sample.
    fn candidates(&self, load: usize) -> Vec<usize> {
        if self.sites.len() <= sampling::EXHAUSTIVE_MAX {
            return (0..self.sites.len()).collect();
        }
        let partners = self
            .others(load, None)
            .flat_map(|site| &self.shares[site].partners);
        let sample = sampling::sample(self.sites.len(), self.rules.turn.wrapping_add(load));
        partners.map(|(site, _)| *site).chain(sample).collect()
    }

    fn fill(&self, site: usize) -> f64 {
        self.shares[site].bytes as f64 / self.sites[site].capacity as f64
    }

    fn width(&self, site: usize) -> usize {
        self.shares[site].partners.len()
    }

    pub(super) fn is_full(&self, site: usize) -> bool {
        self.sites[site].is_full
    }

    /// The holders of a group, except `from`.
    fn others(&self, load: usize, from: Option<usize>) -> impl Iterator<Item = usize> + '_ {
        let holders = self.loads[load].holders.iter().copied();
        holders.filter(move |site| Some(*site) != from)
    }

    /// The number of a group's holders, except `from`, in the zone of `node`.
    fn neighbours(&self, load: usize, from: Option<usize>, site: usize) -> usize {
        let is_near = |other: &usize| self.sites[*other].zone == self.sites[site].zone;
        self.others(load, from).filter(is_near).count()
    }

    /// The number of a group's holders that would be new partners of `to`, and the largest scatter width among them.
    fn strangers(&self, load: usize, from: Option<usize>, to: usize) -> (usize, usize) {
        let others = self.others(load, from);
        let strangers = others.filter(|other| self.shares[to].find(*other).is_err());
        strangers.fold((0, 0), |(count, widest), other| {
            (count + 1, widest.max(self.width(other)))
        })
    }

    fn is_too_wide(&self, to: usize, (strangers, widest): (usize, usize)) -> bool {
        let most = self.rules.width_max;
        strangers > 0 && (self.width(to) + strangers > most || widest >= most)
    }

    /// Whether a node has no replica of the group, and enough free space for one. An awaited node is assumed to have
    /// the space.
    fn can_take(&self, load: usize, site: usize) -> bool {
        let (load, known) = (&self.loads[load], &self.sites[site]);
        (known.is_open && known.room >= load.bytes || known.is_awaited)
            && !load.holders.contains(&site)
            && !load.former.contains(&site)
    }

    fn is_sending_enough(&self, load: usize) -> bool {
        let sender = self.loads[load].sender;
        sender.is_none_or(|site| self.sites[site].sending >= self.rules.pace)
    }

    fn is_receiving_enough(&self, site: usize) -> bool {
        self.sites[site].receiving >= self.rules.pace
    }

    /// Chooses the node for a replica, in addition to the others or to replace the one on `from`. `None` if no node
    /// qualifies, or if the group must wait for other moves.
    pub(super) fn pick(&self, load: usize, from: Option<usize>) -> Option<usize> {
        let is_paced = !self.rules.is_young && self.loads[load].bytes > 0;
        if is_paced && self.is_sending_enough(load) {
            return None;
        }
        let keeps_apart = self.rules.zones >= self.loads[load].copies;
        let rank = |site: usize| {
            let neighbours = self.neighbours(load, from, site);
            if keeps_apart && neighbours > 0 {
                return None;
            }
            let (count, fill) = (self.shares[site].loads.len(), self.fill(site));
            let is_busy = self.sites[site].is_awaited || is_paced && self.is_receiving_enough(site);
            let (strangers, fill) = match self.rules.is_young {
                true => ((0, 0), 0.0),
                false => (self.strangers(load, from, site), fill),
            };
            // Waiting for a busy node is better than any of these drawbacks.
            let grave = (
                self.sites[site].is_doubtful,
                neighbours,
                self.sites[site].is_often_away,
                self.is_too_wide(site, strangers),
            );
            let is_overfull = fill > self.mean * OVERFULL;
            let slight = (is_overfull, strangers.0, fill.to_bits(), count);
            Some((grave, is_busy, slight, site))
        };
        let takers = self
            .candidates(load)
            .into_iter()
            .filter(|site| self.can_take(load, *site));
        let (_, is_busy, _, site) = takers.filter_map(rank).min()?;
        (!is_busy).then_some(site)
    }

    /// Plans a move of one of two replicas in the same zone to a zone that has none.
    pub(super) fn part_neighbours(&self, load: usize) -> Option<Shift> {
        let known = &self.loads[load];
        let is_crowded = |site: &usize| self.neighbours(load, Some(*site), *site) > 0;
        let crowded = self.others(load, None).filter(is_crowded);
        let from =
            crowded.max_by_key(|site| (Some(*site) != known.sender, self.fill(*site).to_bits()))?;
        let mut zones: Vec<usize> = known.holders.iter().map(|s| self.sites[*s].zone).collect();
        zones.sort_unstable();
        zones.dedup();
        if !known.is_movable || zones.len() >= self.rules.zones {
            return None;
        }
        let to = self.pick(load, Some(from))?;
        (self.neighbours(load, None, to) == 0).then_some(Shift { load, from, to })
    }

    /// Records a new replica of a group on a node.
    pub(super) fn add(&mut self, load: usize, to: usize) {
        let known = &mut self.loads[load];
        known.is_movable = false;
        known.holders.push(to);
        self.sites[to].room = self.sites[to].room.saturating_sub(known.bytes);
        if let Some(sender) = known.sender.filter(|_| known.bytes > 0) {
            self.sites[to].receiving += 1;
            self.sites[sender].sending += 1;
        }
        self.count(load, self.loads[load].holders.len() - 1);
    }

    /// Records a move.
    pub(super) fn shift(&mut self, Shift { load, from, to }: Shift) {
        let known = &mut self.loads[load];
        known.holders.retain(|site| *site != from);
        known.former.push(from);
        self.sites[from].leaving += 1;
        self.shares[from].bytes = self.shares[from].bytes.saturating_sub(known.bytes);
        self.shares[from].loads.retain(|other| *other != load);
        for other in &known.holders {
            self.shares[from].part(*other);
            self.shares[*other].part(from);
        }
        self.add(load, to);
    }
}

impl Share {
    fn find(&self, other: usize) -> Result<usize, usize> {
        let partners = &self.partners;
        partners.binary_search_by_key(&other, |(site, _)| *site)
    }

    fn meet(&mut self, other: usize) {
        match self.find(other) {
            Ok(at) => self.partners[at].1 += 1,
            Err(at) => self.partners.insert(at, (other, 1)),
        }
    }

    fn part(&mut self, other: usize) {
        let at = self.find(other).expect("holders are partners");
        self.partners[at].1 -= 1;
        if self.partners[at].1 == 0 {
            self.partners.remove(at);
        }
    }
}
