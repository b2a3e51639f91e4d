//! The nodes that can hold shards: chooses the width of new blocks, and the holders of new shards.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::ids::{GroupId, NodeId, VolumeId};
use polyfs_schema::shard_health::{Holder, HolderState, SealPlan};
use polyfs_schema::time::Instant;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// The parity shards of every block, m.
const PARITY: usize = 2;
/// The shards of the narrowest block, 2+2, and of the widest, 4+2.
pub(super) const WIDTH_MIN: usize = 4;
const WIDTH_MAX: usize = 6;
/// With fewer zones, the Raft groups do not survive the loss of one either.
const ZONES_MIN: usize = 3;
/// Sealing waits this long for a full or unreachable node before it makes narrower blocks, which never widen.
pub(super) const AWAY_GRACE: Duration = Duration::from_secs(5 * 60);
/// Repair waits this long for the replacement of a dead or removed node before it rewrites blocks for fewer nodes.
pub(super) const GONE_GRACE: Duration = Duration::from_secs(60 * 60);
/// A region draws from this many sets of holders, which limits the triples of nodes whose loss destroys a block.
const COPYSETS: u64 = 8;
/// Nodes whose fill differs by less than this share the new shards.
const FILL_JITTER_PERCENT: u64 = 10;

/// The geometry and holders of new blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The number of data shards, k.
    pub data_shards: u8,
    /// The holder of each shard.
    pub nodes: Vec<NodeId>,
}

/// The master's latest plan, and how long each node has been in its state.
#[derive(Clone, Debug, Default)]
pub struct Roster {
    plan: Arc<SealPlan>,
    since: SortedMap<NodeId, Instant>,
    /// The nodes whose grace period is over.
    overdue: SortedSet<NodeId>,
    /// When the members or their zones last changed.
    members_since: Instant,
    /// Whether that was at least [`GONE_GRACE`] ago.
    is_settled: bool,
    /// The plan's policies, without those that unseal.
    policies: BTreeMap<VolumeId, Duration>,
    revision: u64,
}

impl Roster {
    /// Takes the current plan.
    pub fn update(&mut self, now: Instant, plan: Arc<SealPlan>) {
        let (mut since, mut overdue) = (SortedMap::new(), SortedSet::new());
        for (&node, holder) in &plan.nodes {
            let unchanged = self
                .since
                .get(&node)
                .filter(|_| self.state(node) == Some(holder.state));
            let began = unchanged.copied().unwrap_or(now);
            let is_overdue = match holder.state {
                HolderState::Up | HolderState::Draining => false,
                HolderState::Full | HolderState::Unreachable => now.since(began) >= AWAY_GRACE,
                HolderState::Gone => now.since(began) >= GONE_GRACE,
            };
            since.insert(node, began);
            overdue.extend(is_overdue.then_some(node));
        }
        if !member_zones(&self.plan).eq(member_zones(&plan)) {
            self.members_since = now;
        }
        let is_settled = now.since(self.members_since) >= GONE_GRACE;
        self.revision += u64::from(
            !self.agrees_with(&plan) || overdue != self.overdue || is_settled != self.is_settled,
        );
        self.is_settled = is_settled;
        self.policies.clone_from(&plan.policies);
        self.policies.retain(|_, after| *after != SealPlan::UNSEAL);
        (self.plan, self.since, self.overdue) = (plan, since, overdue);
    }

    /// Whether a plan has the same policies, node states and zones, so that tasks chosen with this roster may still begin.
    #[must_use]
    pub fn agrees_with(&self, plan: &SealPlan) -> bool {
        self.plan.policies == plan.policies
            && self.plan.nodes.len() == plan.nodes.len()
            && plan.nodes.iter().all(|(node, new)| {
                let old = self.plan.nodes.get(node);
                old.is_some_and(|it| it.state == new.state && it.zone == new.zone)
            })
    }

    /// Rises with every change that can give a region new work.
    pub(super) const fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) const fn policies(&self) -> &BTreeMap<VolumeId, Duration> {
        &self.policies
    }

    /// Whether a pool must have no sealed blocks. The shared regions, `None`, may always have some.
    pub(super) fn unseals(&self, pool: Option<VolumeId>) -> bool {
        pool.and_then(|it| self.plan.policies.get(&it)) == Some(&SealPlan::UNSEAL)
    }

    pub(super) fn state(&self, node: NodeId) -> Option<HolderState> {
        self.plan.nodes.get(&node).map(|it| it.state)
    }

    /// Whether a node is expected to serve its shards.
    pub(super) fn serves(&self, node: NodeId) -> bool {
        !matches!(
            self.state(node),
            Some(HolderState::Unreachable | HolderState::Gone)
        )
    }

    pub(super) fn is_leaving(&self, node: NodeId) -> bool {
        matches!(
            self.state(node),
            Some(HolderState::Draining | HolderState::Gone)
        )
    }

    /// Whether a node's shards must go even if no other node can take them.
    pub(super) fn must_vacate(&self, node: NodeId) -> bool {
        self.state(node) == Some(HolderState::Draining)
            || self.is_leaving(node) && self.overdue.contains(&node)
    }

    pub(super) fn in_state(&self, state: HolderState) -> impl Iterator<Item = NodeId> {
        self.plan
            .nodes
            .iter()
            .filter(move |(_, it)| it.state == state)
            .map(|(node, _)| *node)
    }

    /// The nodes that stay in the cluster.
    pub(super) fn members(&self) -> impl Iterator<Item = NodeId> {
        member_zones(&self.plan).map(|(node, _)| node)
    }

    /// Whether no node has joined, left or changed its zone for so long that no further one is expected.
    pub(super) const fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Whether blocks would be wider or safer once the nodes within their grace period are back.
    pub(super) fn awaits_nodes(&self) -> bool {
        let up: Vec<NodeId> = self.in_state(HolderState::Up).collect();
        let expected: Vec<NodeId> = self
            .members()
            .filter(|it| !self.overdue.contains(it))
            .collect();
        up.len() < expected.len().min(WIDTH_MAX)
            || self.zone_safe_width(&up) < self.zone_safe_width(&expected)
    }

    /// The most shards of a block on these nodes that survives the loss of any zone. `None` if there are too few zones.
    pub(super) fn zone_safe_width(&self, nodes: &[NodeId]) -> Option<usize> {
        let mut kept: Vec<NodeId> = Vec::new();
        let mut zones = 0;
        for node in nodes {
            let in_zone = self.count_in_zone(&self.plan.nodes[node], &kept);
            zones += usize::from(in_zone == 0);
            if in_zone < PARITY && kept.len() < WIDTH_MAX {
                kept.push(*node);
            }
        }
        (zones >= ZONES_MIN).then_some(kept.len())
    }

    /// The placement for a region's batch of blocks. `None` if too few nodes accept shards.
    pub(super) fn place(&self, group: GroupId, random: u64) -> Option<Placement> {
        let mut nodes = Vec::new();
        while nodes.len() < WIDTH_MAX
            && let Some(node) = self.choose(group, random, &nodes)
        {
            nodes.push(node);
        }
        // `choose` exceeds a zone's share last, so the surplus is at the end.
        let width = self.zone_safe_width(&nodes).unwrap_or(WIDTH_MAX);
        nodes.truncate(width);
        // Only data shards serve reads, so the nodes that are usually there take turns to hold them.
        nodes.compact_sort_by_key(|it| (self.plan.nodes[it].is_often_away, mix(random, it.0)));
        (nodes.len() >= WIDTH_MIN).then(|| Placement {
            data_shards: u8::try_from(nodes.len() - PARITY).expect("at most 4"),
            nodes,
        })
    }

    /// The best node for another shard of a block that keeps the holders `kept`.
    pub(super) fn choose(&self, group: GroupId, random: u64, kept: &[NodeId]) -> Option<NodeId> {
        let copyset = mix(group.0, random % COPYSETS);
        self.in_state(HolderState::Up)
            .filter(|it| !kept.contains(it))
            .min_by_key(|node| {
                let holder = &self.plan.nodes[node];
                let in_zone = self.count_in_zone(holder, kept);
                let jitter = mix(copyset, node.0) % (FILL_JITTER_PERCENT * 1000);
                (
                    (in_zone + 1).saturating_sub(PARITY),
                    holder.is_often_away,
                    in_zone,
                    u64::from(holder.fill_percent) * 1000 + jitter,
                )
            })
    }

    /// Whether a block with shards on `node` and on `others` would be unreadable without that node's zone.
    pub(super) fn crowds_zone(&self, node: NodeId, others: &[NodeId]) -> bool {
        let holder = self.plan.nodes.get(&node);
        holder.is_some_and(|it| self.count_in_zone(it, others) >= PARITY)
    }

    fn count_in_zone(&self, of: &Holder, nodes: &[NodeId]) -> usize {
        if of.zone.is_empty() {
            return 0;
        }
        let holders = nodes.iter().filter_map(|it| self.plan.nodes.get(it));
        holders.filter(|it| it.zone == of.zone).count()
    }
}

/// The nodes that stay in the cluster, with their zones.
fn member_zones(plan: &SealPlan) -> impl Iterator<Item = (NodeId, &str)> {
    let nodes = plan.nodes.iter();
    nodes
        .filter(|(_, it)| !matches!(it.state, HolderState::Draining | HolderState::Gone))
        .map(|(node, it)| (*node, it.zone.as_str()))
}

/// A pseudo-random function of two numbers.
pub(super) fn mix(first: u64, second: u64) -> u64 {
    let seed = SplitMix64::seed_from_u64(first).next_u64();
    SplitMix64::seed_from_u64(seed ^ second).next_u64()
}
