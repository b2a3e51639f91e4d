//! Keeps background work out of each node's [margin](Vitals::margin_bytes), which belongs to applications.
//!
//! Commands that fill a volume ask what is spare. The copies for `--replicas all` grow with an application's writes, so the master
//! drops them instead. That takes seconds, in which a fast writer could fill a small disk. So a node gets no such copies at all
//! if its machine has a much larger one.

use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::request::Space;
use polyfs_schema::status::Vitals;
use polyfs_schema::time::Instant;
use polyfs_schema::volume::space::SpareSpace;

use super::survey::{GroupSurvey, ReplicaSurvey, Survey};
use super::{Controller, Liveness, Output, free_space};
use crate::domains::Domains;
use crate::entry::{Entry, Role};
use crate::state::MasterState;

/// A node gets no copies of data if another on its machine has this many times its capacity.
const SMALL_RATIO: u64 = 2;
/// From this ratio on it also loses those that it has. Capacities vary with the other files on a disk.
const DROP_RATIO: u64 = 3;
/// The time that a node gets to free the space of dropped copies, unless it is nearly full.
const DROP_PAUSE: Duration = Duration::from_secs(10);

/// For each node, the capacity of the largest one on its machine divided by its own.
pub(super) struct CapacityRatios(SortedMap<NodeId, u64>);

impl CapacityRatios {
    /// Whether the node's machine keeps its copy of the data on a larger disk.
    pub(super) fn is_small(&self, node: NodeId) -> bool {
        self.reaches(node, SMALL_RATIO)
    }

    fn reaches(&self, node: NodeId, ratio: u64) -> bool {
        self.0.get(&node).is_some_and(|it| *it >= ratio)
    }
}

impl Controller {
    /// The last vitals of the nodes with the tag that may get replicas. A restart does not change which nodes these are.
    pub(super) fn usable_vitals(
        &self,
        now: Instant,
        state: &MasterState,
        tag: Option<&str>,
    ) -> Vec<(NodeId, Option<&Vitals>)> {
        let nodes = state.storage_nodes(tag);
        let usable = nodes.filter(|node| self.liveness(now, *node) != Liveness::Dead);
        Vec::from_iter(usable.map(|node| (node, self.vitals.get(&node))))
    }

    pub(super) fn capacity_ratios(
        &self,
        now: Instant,
        state: &MasterState,
        domains: &Domains,
        tag: Option<&str>,
    ) -> CapacityRatios {
        let nodes = self.usable_vitals(now, state, tag);
        let capacities =
            (nodes.iter()).filter_map(|(node, it)| Some((*node, (*it)?.capacity_bytes)));
        let mut largest = SortedMap::<NodeId, u64>::new();
        for (node, bytes) in capacities.clone() {
            let most = largest.entry(domains.physical_machine(node)).or_default();
            *most = bytes.max(*most);
        }
        let ratio = |(node, bytes): (NodeId, u64)| {
            let most = largest[&domains.physical_machine(node)];
            Some((node, most.checked_div(bytes)?))
        };
        CapacityRatios(capacities.filter_map(ratio).collect())
    }

    /// What background work may write to a volume. `None` until this master has heard from the nodes.
    #[must_use]
    pub fn spare_space(
        &self,
        now: Instant,
        state: &MasterState,
        volume: VolumeId,
    ) -> Option<SpareSpace> {
        let policy = state.pool_policy(volume);
        let tag = policy.as_ref().and_then(|it| it.disks.as_deref());
        let nodes = self.usable_vitals(now, state, tag);
        if now.since(self.since) < super::ALIVE_WITHIN && nodes.iter().any(|it| it.1.is_none()) {
            return None;
        }
        let spare = |(node, vitals): (NodeId, Option<&Vitals>)| Some((node, vitals?.spare_bytes()));
        let nodes = Vec::from_iter(nodes.into_iter().filter_map(spare));
        let pool = policy.as_ref().map(|_| volume);
        let regions = state.groups.values().filter(
            |group| matches!(group.region, Some((Space::Data, places)) if places.pool() == pool),
        );
        let replicas = regions.flat_map(|group| &group.replicas);
        let replicas = replicas
            .filter(|(id, _)| !id.is_witness())
            .map(|(_, it)| it);
        let voters = SortedSet::from_iter(
            replicas
                .filter(|it| it.role == Role::Voter)
                .map(|it| it.node),
        );
        let holders = (voters
            .iter()
            .filter(|it| self.liveness(now, **it) != Liveness::Dead))
        .filter_map(|node| spare((*node, self.vitals.get(node))));
        let fullest = holders.min_by_key(|it| it.1);
        // Without a holder, the writes must start so that they can fail.
        let (node, node_bytes) = fullest.or_else(|| nodes.first().copied())?;
        let wanted = policy
            .as_ref()
            .map_or(state.chosen().replicas, |it| it.replicas);
        let bytes = match nodes.len() {
            // While no node has the tag, the data stays where it is.
            0 => node_bytes,
            count => {
                let domains = self.domains(state);
                let copies = free_space::copies(state, &domains, wanted, count);
                free_space::replicated_bytes(&nodes, &domains, copies)
            }
        };
        Some(SpareSpace {
            bytes,
            node_bytes,
            node,
        })
    }
}

/// When each node last lost copies to its margin.
#[derive(Clone)]
pub(super) struct Drops(SortedMap<NodeId, Instant>);

impl Drops {
    pub(super) const NONE: Self = Self(SortedMap::new());

    /// Unplaces the copies that take the space of applications, the largest first. Also returns the state for the next pass.
    pub(super) fn plan(&self, survey: &Survey<'_>) -> (Vec<Output>, Self) {
        let (mut outputs, mut recent) = (Vec::new(), self.0.clone());
        recent.retain(|_, at| survey.now.since(*at) < DROP_PAUSE);
        let mut groups = Vec::from_iter(survey.groups.iter().filter(|it| can_lose_copy(it)));
        groups.compact_sort_by_key(|info| Reverse(info.bytes()));
        let mut excess = Vec::from_iter(survey.nodes.iter().map(|node| match node.vitals {
            Some(it) if node.is_in_margin() && !recent.contains_key(&node.id) => {
                it.margin_bytes() + it.headroom_bytes() - it.free_bytes()
            }
            Some(it) if it.free_bytes() < it.headroom_bytes() => u64::MAX,
            _ => 0,
        }));
        for info in groups {
            let ratios = &survey.tier(info.goal).ratios;
            // A copy-only node has nothing else to store.
            let yields = |held: &&ReplicaSurvey<'_>| {
                let has_grown = excess[held.site] > 0 && info.bytes() > 0;
                held.is_copy
                    && held.stays
                    && held.is_alive()
                    && (has_grown || ratios.reaches(held.node, DROP_RATIO))
            };
            if let Some(held) = info.replicas.iter().find(yields) {
                excess[held.site] = excess[held.site].saturating_sub(info.bytes());
                recent.insert(held.node, survey.now);
                outputs.push(Output::Propose(Entry::Unplace {
                    group: info.id,
                    replica: held.replica,
                    version: info.group.version,
                }));
            }
        }
        (outputs, Self(recent))
    }
}

/// Whether a data region has more replicas than its target, and all its voters are healthy and stay.
fn can_lose_copy(info: &GroupSurvey<'_>) -> bool {
    let is_sound = |held: &ReplicaSurvey<'_>| {
        !held.votes() || held.stays && held.is_alive() && held.fault.is_none()
    };
    info.goal.is_everywhere
        && info.goal.pool.is_some()
        && info.staying() > info.target_replicas
        && info.leader.is_some_and(|it| !it.report.joint)
        && !info.has_unplaced_member()
        && info.replicas.iter().all(is_sound)
}
