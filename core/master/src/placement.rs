//! Where replicas should be: by zones, room, fill and copysets.
//!
//! Owns the choice of a node for one more replica, and in `balance` the choice of what to move. Nodes and groups are
//! indexes here. Deliberately knows no replica id, report or consensus: only how much is where.
//!
//! Two nodes that share a group are *partners*. The fewer partners each node has, the fewer sets of nodes there are whose
//! loss together loses data (Cidon et al., "Copysets", USENIX ATC 2013); so partners are preferred, and their number is
//! bounded.

mod balance;
mod sampling;

use alloc::vec;
use alloc::vec::Vec;

/// A node has at most so many partners for each other replica of a region, unless a repair finds no other place.
const PARTNERS_PER_REPLICA: usize = 32;
/// A node so much fuller than the mean gets a lacking replica only when no other can.
const OVERFULL: f64 = 1.1;

/// The most partners that a node is given: its scatter width.
#[must_use]
pub const fn scatter_width_max(replicas: usize) -> usize {
    PARTNERS_PER_REPLICA * if replicas > 1 { replicas - 1 } else { 1 }
}

/// A node.
#[derive(Clone, Debug, Default)]
pub(super) struct Site {
    pub(super) zone: usize,
    /// Bytes it can hold; 1 when none, or when that is not known.
    pub(super) capacity: u64,
    /// What it is to keep free.
    pub(super) headroom: u64,
    /// Bytes it can take beyond that and beyond what is on its way to it.
    pub(super) room: u64,
    /// It has less free than it is to keep.
    pub(super) is_full: bool,
    /// Alive, and not draining.
    pub(super) is_open: bool,
    /// Not heard just now, and likely to be open soon.
    pub(super) is_awaited: bool,
    /// Its disk has failed a sync, or stands still.
    pub(super) is_doubtful: bool,
    /// It had several long absences lately.
    pub(super) is_often_away: bool,
    /// Replicas on their way to it.
    pub(super) receiving: usize,
    /// Replicas that it sends, as their leader.
    pub(super) sending: usize,
    /// Replicas that are being moved off it.
    pub(super) leaving: usize,
    /// Its groups whose size is not known yet.
    pub(super) unweighed: usize,
}

/// A group.
#[derive(Clone, Debug)]
pub(super) struct Load {
    /// What a replica weighs; 0 only for group 0, which needs no room and waits for no turn.
    pub(super) bytes: u64,
    /// The sites of the replicas that stay.
    pub(super) holders: Vec<usize>,
    /// The sites of those that go: they take no other.
    pub(super) former: Vec<usize>,
    /// How many replicas it is to have.
    pub(super) copies: usize,
    /// Its leader's site.
    pub(super) sender: Option<usize>,
    /// Nothing else is being done to it.
    pub(super) is_movable: bool,
}

/// What placement goes by.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// Replicas that a site receives at a time, and as many that it sends.
    pub(super) pace: usize,
    /// See [`scatter_width_max`].
    pub(super) width_max: usize,
    /// Sites that differ by fewer bytes are level.
    pub(super) difference_min: u64,
    /// Zones that are alive.
    pub(super) zones: usize,
    /// There are only the first regions: they are dealt out by count, and all at once.
    pub(super) is_young: bool,
    /// Differs from look to look, so that what is sampled does.
    pub(super) turn: usize,
}

/// What stays on a site.
#[derive(Clone, Debug, Default)]
struct Share {
    bytes: u64,
    loads: Vec<usize>,
    /// Sorted, each with the number of groups that are shared.
    partners: Vec<(usize, u32)>,
}

/// A replica that is to go from one site to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shift {
    pub(super) load: usize,
    pub(super) from: usize,
    pub(super) to: usize,
}

/// Everything, as it will be when all that has been decided is done.
pub(super) struct Layout {
    pub(super) rules: Rules,
    sites: Vec<Site>,
    shares: Vec<Share>,
    loads: Vec<Load>,
    /// The fill of the open sites together, before anything was decided.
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
            // A moment's silence changes nothing, unless nothing is known of the disk yet.
            if site.is_open || site.is_awaited && site.capacity > 1 {
                bytes += share.bytes as f64;
                capacity += site.capacity as f64;
            }
        }
        layout.mean = bytes / capacity;
        layout
    }

    /// Takes note of a group's holder number `at`, as a partner of those before it.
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

    /// The sites to consider for a new replica. In a large cluster they are the partners of its group's sites and a sample.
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

    /// The holders of a group but for one that goes.
    fn others(&self, load: usize, from: Option<usize>) -> impl Iterator<Item = usize> + '_ {
        let holders = self.loads[load].holders.iter().copied();
        holders.filter(move |site| Some(*site) != from)
    }

    /// How many of them are in the zone of `site`.
    fn neighbours(&self, load: usize, from: Option<usize>, site: usize) -> usize {
        let is_near = |other: &usize| self.sites[*other].zone == self.sites[site].zone;
        self.others(load, from).filter(is_near).count()
    }

    /// How many of them `to` would become a partner of, and the most partners that one of these has.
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

    /// Whether a site has no replica of the group, and room for one; of one that is awaited that is not known.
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

    /// The site for a replica that a group needs, beside the others or instead of that on `from`; `None` when there is
    /// none, or it is not the group's turn.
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
            // Waiting is better than any of these.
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

    /// A move that takes one of two replicas in a zone to a zone that has none.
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

    /// A group gets a replica on a site.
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

    /// A replica goes from one site to another.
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
