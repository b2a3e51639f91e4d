//! Replica placement by tag, machine, zone, free space, utilisation and copyset.
//!
//! This module chooses the node for a new replica, and `balance` chooses replicas to move. Nodes and groups are plain
//! indexes here: placement sees sizes and locations, but no replica IDs, reports or Raft state.
//!
//! Two nodes that share a group are *partners*. The fewer partners each node has, the fewer sets of nodes lose data
//! when they fail together (Cidon et al., "Copysets", USENIX ATC 2013). So placement prefers partners, and bounds their
//! number.

mod balance;
mod sampling;
mod small_pools;
mod tiers;

use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::ids::{NodeId, VolumeId};

use self::small_pools::SmallPools;
use crate::domains::{Crowding, Domain, Topology};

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
pub(super) struct NodeInfo {
    pub(super) domain: Domain,
    /// The capacity in bytes; 1 if it is zero or unknown.
    pub(super) capacity: u64,
    /// The bytes that must stay free.
    pub(super) headroom: u64,
    /// The free bytes beyond the headroom and the incoming replicas.
    pub(super) spare_bytes: u64,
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
    pub(super) is_ssd: bool,
    pub(super) is_witness: bool,
    /// Whether it holds data that a policy keeps there even when it is full.
    pub(super) has_bound_data: bool,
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
#[derive(Clone, Debug, Default)]
pub(super) struct GroupInfo {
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
    /// The holder on the machine of a local volume's writer.
    pub(super) home: Option<usize>,
    /// Its pool, if that is to stay on few nodes while it is small.
    pub(super) pool: Option<VolumeId>,
    /// Whether `bytes` was measured after its last split.
    pub(super) is_size_known: bool,
    /// The index of the tier that may hold it.
    pub(super) tier: usize,
    /// It is a data region in a cluster with a witness, which would hold none of its bytes.
    pub(super) is_data: bool,
    /// A holder that has become a second witness, and still has the data.
    pub(super) stranded: Option<usize>,
    pub(super) prefers_ssd: bool,
    /// It is one of the initial groups, and none of them has been split. They are distributed by count, without throttling.
    pub(super) is_young: bool,
    /// It is redundant, and is to have more voters. It rather waits for an unreachable node than crowds a domain.
    pub(super) is_growing: bool,
    /// The zone that gets a new replica if two are equally crowded.
    pub(super) main_zone: Option<NodeId>,
}

/// The nodes that have a tag, or all nodes.
pub(super) struct Tier {
    /// In order.
    nodes: Vec<usize>,
    /// The topology of the live ones.
    live: Topology,
    /// That of those that are neither dead nor draining.
    usable: Topology,
    /// The number of live nodes with SSDs.
    ssds: usize,
}

impl Tier {
    pub(super) fn new(nodes: Vec<usize>, usable: Topology, all: &[NodeInfo]) -> Self {
        let live = || {
            nodes
                .iter()
                .map(|node| &all[*node])
                .filter(|it| it.is_open || it.is_awaited)
        };
        Self {
            live: Topology::new(live().map(|it| it.domain)),
            ssds: live().filter(|it| it.is_ssd).count(),
            usable,
            nodes,
        }
    }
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
    /// Changes with each pass, so that each samples different nodes and groups.
    pub(super) turn: usize,
}

/// The replicas that stay on a node.
#[derive(Clone, Debug, Default)]
struct Assignment {
    bytes: u64,
    groups: Vec<usize>,
    /// The node's partners in order, each with the number of shared groups.
    partners: Vec<(usize, u32)>,
}

/// A planned move of a replica between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PlannedMove {
    pub(super) group: usize,
    pub(super) from: usize,
    pub(super) to: usize,
}

/// The placement as it will be once all planned changes are complete.
pub(super) struct Layout {
    pub(super) rules: Rules,
    nodes: Vec<NodeInfo>,
    assignments: Vec<Assignment>,
    /// The first has all nodes.
    tiers: Vec<Tier>,
    groups: Vec<GroupInfo>,
    small_pools: SmallPools,
    /// The overall utilisation of the open nodes at the start of the pass.
    mean: f64,
}

impl Layout {
    pub(super) fn new(
        rules: Rules,
        nodes: Vec<NodeInfo>,
        tiers: Vec<Tier>,
        groups: Vec<GroupInfo>,
    ) -> Self {
        let mut layout = Self {
            rules,
            assignments: vec![Assignment::default(); nodes.len()],
            small_pools: SmallPools::new(&nodes, &tiers, &groups),
            nodes,
            tiers,
            groups,
            mean: 0.0,
        };
        for group in 0..layout.groups.len() {
            for at in 0..layout.groups[group].holders.len() {
                layout.count(group, at);
            }
        }
        let (mut bytes, mut capacity) = (0.0, 1.0);
        for (node, assignment) in layout.nodes.iter().zip(&layout.assignments) {
            // A briefly unreachable node still counts, unless its capacity is unknown.
            if node.is_open || node.is_awaited && node.capacity > 1 {
                bytes += assignment.bytes as f64;
                capacity += node.capacity as f64;
            }
        }
        layout.mean = bytes / capacity;
        layout
    }

    /// Accounts for a group's holder number `at`, and makes it a partner of the holders before it.
    fn count(&mut self, group: usize, at: usize) {
        let holders = &self.groups[group].holders;
        let (node, bytes) = (holders[at], self.weight_on(group, holders[at]));
        self.assignments[node].bytes = self.assignments[node].bytes.saturating_add(bytes);
        self.assignments[node].groups.push(group);
        for other in &holders[..at] {
            self.assignments[node].add_partner(*other);
            self.assignments[*other].add_partner(node);
        }
    }

    fn open(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_open)
    }

    /// The nodes to consider for a new replica. In a large cluster they are the partners of the group's nodes, and a
    /// sample.
    fn candidates(&self, group: usize) -> Vec<usize> {
        let nodes = &self.tier(group).nodes;
        if nodes.len() <= sampling::EXHAUSTIVE_MAX {
            return nodes.clone();
        }
        let partners = self
            .others(group, None)
            .flat_map(|node| &self.assignments[node].partners);
        let sample = sampling::sample(nodes.len(), self.rules.turn.wrapping_add(group));
        let partners = partners
            .map(|(node, _)| *node)
            .filter(|node| self.is_in_tier(group, *node));
        partners.chain(sample.map(|nth| nodes[nth])).collect()
    }

    fn tier(&self, group: usize) -> &Tier {
        &self.tiers[self.groups[group].tier]
    }

    fn is_in_tier(&self, group: usize, node: usize) -> bool {
        self.groups[group].tier == 0 || self.tier(group).nodes.binary_search(&node).is_ok()
    }

    /// Whether a group prefers SSDs, and this node has one.
    fn is_preferred(&self, group: usize, node: usize) -> bool {
        self.groups[group].prefers_ssd && self.nodes[node].is_ssd
    }

    /// Whether a node accepts replicas of this size now.
    pub(super) fn has_space(&self, node: usize, bytes: u64) -> bool {
        self.nodes[node].is_open && self.nodes[node].spare_bytes >= bytes
    }

    /// Whether a node accepts replicas of this size and keeps its [margin](polyfs_schema::status::Vitals::margin_bytes).
    fn keeps_margin(&self, node: usize, bytes: u64) -> bool {
        self.has_space(node, bytes.saturating_add(self.nodes[node].headroom))
    }

    /// The free bytes that a node has left for new replicas.
    pub(super) fn spare_bytes(&self, node: usize) -> u64 {
        self.nodes[node].spare_bytes
    }

    fn fill(&self, node: usize) -> f64 {
        self.assignments[node].bytes as f64 / self.nodes[node].capacity as f64
    }

    fn width(&self, node: usize) -> usize {
        self.assignments[node].partners.len()
    }

    pub(super) fn is_full(&self, node: usize) -> bool {
        self.nodes[node].is_full
    }

    /// The holders of a group, except `from`.
    fn others(&self, group: usize, from: Option<usize>) -> impl Iterator<Item = usize> + '_ {
        let holders = self.groups[group].holders.iter().copied();
        holders.filter(move |node| Some(*node) != from)
    }

    /// The number of a group's holders, except `from`, in the failure domains of `node`.
    fn crowding(&self, group: usize, from: Option<usize>, node: usize) -> Crowding {
        let others = self.others(group, from).map(|it| self.nodes[it].domain);
        self.nodes[node].domain.crowding(others)
    }

    /// See [`Topology::allows`].
    fn allows(&self, group: usize, crowding: Crowding) -> bool {
        let (tier, group) = (self.tier(group), &self.groups[group]);
        let topology = if group.is_growing {
            &tier.usable
        } else {
            &tier.live
        };
        topology.allows(group.copies, crowding)
    }

    fn is_outside_main_zone(&self, group: usize, node: usize) -> bool {
        self.groups[group].main_zone != Some(self.nodes[node].domain.zone)
    }

    /// The number of a group's holders that would be new partners of `to`, and the largest scatter width among them.
    fn new_partners(&self, group: usize, from: Option<usize>, to: usize) -> (usize, usize) {
        let others = self.others(group, from);
        let new_partners = others.filter(|other| self.assignments[to].find(*other).is_err());
        new_partners.fold((0, 0), |(count, widest), other| {
            (count + 1, widest.max(self.width(other)))
        })
    }

    fn is_too_wide(&self, to: usize, (new_partners, widest): (usize, usize)) -> bool {
        let most = self.rules.width_max;
        new_partners > 0 && (self.width(to) + new_partners > most || widest >= most)
    }

    /// Whether a node has no replica of the group, and enough free space for one. An awaited node is assumed to have
    /// the space.
    fn can_take(&self, group: usize, node: usize) -> bool {
        let is_in_tier = self.is_in_tier(group, node) && !self.is_witness_of(group, node);
        let group = &self.groups[group];
        // Only a group that lacks redundancy may take the space of applications.
        let fits = match group.is_growing {
            true => self.keeps_margin(node, group.bytes),
            false => self.has_space(node, group.bytes),
        };
        is_in_tier
            && (fits || self.nodes[node].is_awaited)
            && !group.holders.contains(&node)
            && !group.former.contains(&node)
    }

    /// Whether a node's replica of a group would be a witness replica.
    fn is_witness_of(&self, group: usize, node: usize) -> bool {
        self.groups[group].is_data && self.nodes[node].is_witness
    }

    fn weight_on(&self, group: usize, node: usize) -> u64 {
        match self.is_witness_of(group, node) {
            true => 0,
            false => self.weight(group),
        }
    }

    /// As [`Self::can_take`], but a witness qualifies too, if the replicas except `from` are two full ones on two machines.
    /// No optional move goes to a witness.
    fn can_receive(&self, group: usize, from: Option<usize>, node: usize) -> bool {
        if !self.is_witness_of(group, node) {
            return self.can_take(group, node);
        }
        let (known, target) = (&self.groups[group], &self.nodes[node]);
        let others = Vec::from_iter(self.others(group, from).map(|it| &self.nodes[it]));
        matches!(others[..], [one, other] if !one.is_witness && !other.is_witness && one.domain.machine != other.domain.machine)
            && self.is_in_tier(group, node)
            && (target.is_open || target.is_awaited)
            && !known.holders.contains(&node)
            && !known.former.contains(&node)
    }

    fn is_at_send_limit(&self, group: usize) -> bool {
        let sender = self.groups[group].sender;
        sender.is_none_or(|node| self.nodes[node].sending >= self.rules.pace)
    }

    fn is_at_receive_limit(&self, node: usize) -> bool {
        self.nodes[node].receiving >= self.rules.pace
    }

    /// Chooses the node for a replica, in addition to the others or to replace the one on `from`. `None` if no node
    /// qualifies, or if the group must wait for other moves.
    pub(super) fn pick(&self, group: usize, from: Option<usize>) -> Option<usize> {
        let is_paced = !self.groups[group].is_young && self.groups[group].bytes > 0;
        if is_paced && self.is_at_send_limit(group) {
            return None;
        }
        let rank = |node: usize| {
            let crowding = self.crowding(group, from, node);
            if !self.allows(group, crowding) {
                return None;
            }
            let (count, fill) = (self.assignments[node].groups.len(), self.fill(node));
            let is_busy = self.nodes[node].is_awaited || is_paced && self.is_at_receive_limit(node);
            let (new_partners, fill) = match self.groups[group].is_young {
                true => ((0, 0), 0.0),
                false => (self.new_partners(group, from, node), fill),
            };
            // Waiting for a busy node is better than any of these drawbacks.
            let major = (
                self.nodes[node].is_doubtful,
                crowding,
                self.is_outside_main_zone(group, node),
                self.nodes[node].is_often_away,
                self.would_leave_soon(group, node),
                !self.is_preferred(group, node),
                self.is_apart_from_pool(group, node),
                self.is_too_wide(node, new_partners),
            );
            let is_overfull = fill > self.mean * OVERFULL;
            let minor = (is_overfull, new_partners.0, fill.to_bits(), count);
            Some((major, is_busy, minor, node))
        };
        let targets = self
            .candidates(group)
            .into_iter()
            .filter(|node| self.can_receive(group, from, *node));
        let (_, is_busy, _, node) = targets.filter_map(rank).min()?;
        (!is_busy).then_some(node)
    }

    /// The candidates in a failure domain where a group's replica may go.
    fn candidates_by_zone(&self, group: usize, from: Option<usize>) -> Vec<usize> {
        let mut nodes = self.candidates(group);
        nodes.retain(|node| self.allows(group, self.crowding(group, from, *node)));
        nodes
    }

    /// Whether [`Self::pick`] finds a node, now or after other moves.
    pub(super) fn has_target(&self, group: usize, from: Option<usize>) -> bool {
        let nodes = self.candidates_by_zone(group, from);
        nodes
            .into_iter()
            .any(|node| self.can_receive(group, from, node))
    }

    /// The nodes that could take a group's missing replica if they had the space. Empty if another node can.
    pub(super) fn nodes_short_of_space(&self, group: usize) -> Vec<usize> {
        if self.has_target(group, None) {
            return Vec::new();
        }
        let GroupInfo {
            holders, former, ..
        } = &self.groups[group];
        let mut nodes = self.candidates_by_zone(group, None);
        nodes.retain(|it| self.nodes[*it].is_open && !holders.contains(it) && !former.contains(it));
        nodes.retain(|it| !self.is_witness_of(group, *it));
        nodes
    }

    /// Plans a move of a replica to a machine or zone that has at least two fewer.
    pub(super) fn part_neighbours(&self, group: usize) -> Option<PlannedMove> {
        let known = &self.groups[group];
        let crowding = |node: usize| self.crowding(group, Some(node), node);
        let rank = |node: &usize| {
            (
                crowding(*node),
                Some(*node) != known.sender,
                self.fill(*node).to_bits(),
            )
        };
        let from = self.others(group, None).max_by_key(rank)?;
        // If all domains had this many, there would be more replicas.
        let is_uneven = |others: usize, domains: usize| others * domains >= known.holders.len();
        let (now, live) = (crowding(from), &self.tier(group).live);
        let zones = SortedSet::from_iter(
            self.others(group, None)
                .filter(|_| now.zone > 0)
                .map(|it| self.nodes[it].domain.zone),
        );
        let may_improve = is_uneven(now.machine, live.machines)
            || is_uneven(now.zone, live.zones)
            || (1..live.zones).contains(&zones.len());
        if !known.is_movable || !may_improve {
            return None;
        }
        let to = self.pick(group, Some(from))?;
        (self.crowding(group, Some(from), to) < now).then_some(PlannedMove { group, from, to })
    }

    /// Records a new replica of a group on a node.
    pub(super) fn add(&mut self, group: usize, to: usize) {
        let (is_full, known) = (!self.is_witness_of(group, to), &mut self.groups[group]);
        known.is_movable = false;
        known.holders.push(to);
        self.nodes[to].spare_bytes = self.nodes[to]
            .spare_bytes
            .saturating_sub(known.bytes * u64::from(is_full));
        if let Some(sender) = known.sender.filter(|_| known.bytes > 0) {
            self.nodes[to].receiving += 1;
            self.nodes[sender].sending += 1;
        }
        self.count(group, self.groups[group].holders.len() - 1);
    }

    /// Records a move.
    pub(super) fn shift(&mut self, PlannedMove { group, from, to }: PlannedMove) {
        let (weight, known) = (self.weight_on(group, from), &mut self.groups[group]);
        known.holders.retain(|node| *node != from);
        known.former.push(from);
        self.nodes[from].leaving += 1;
        self.assignments[from].bytes = self.assignments[from].bytes.saturating_sub(weight);
        self.assignments[from]
            .groups
            .retain(|other| *other != group);
        for other in &known.holders {
            self.assignments[from].remove_partner(*other);
            self.assignments[*other].remove_partner(from);
        }
        self.add(group, to);
    }
}

impl Assignment {
    fn find(&self, other: usize) -> Result<usize, usize> {
        let partners = &self.partners;
        partners.binary_search_by_key(&other, |(node, _)| *node)
    }

    fn add_partner(&mut self, other: usize) {
        match self.find(other) {
            Ok(at) => self.partners[at].1 += 1,
            Err(at) => self.partners.insert(at, (other, 1)),
        }
    }

    fn remove_partner(&mut self, other: usize) {
        let at = self.find(other).expect("holders are partners");
        self.partners[at].1 -= 1;
        if self.partners[at].1 == 0 {
            self.partners.remove(at);
        }
    }
}
