//! Builds the [`SealPlan`] of each node. Its size does not grow with the cluster.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactCollect as _, CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::pool::Policy;
use polyfs_schema::shard_health::{Holder, HolderState, SealPlan};
use polyfs_schema::time::Instant;

use crate::controller::{Controller, Liveness};
use crate::state::MasterState;

/// The most nodes that a plan offers for new shards.
const CANDIDATES_MAX: usize = 64;

/// Every member, and whether it sends heartbeats.
pub type Holders = BTreeMap<NodeId, (Holder, bool)>;

/// Whether a node is a storage node that is not draining.
pub(super) fn takes_shards(state: &MasterState, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|it| !it.draining)
        && !state.is_copy_only(node)
        && !state.is_witness(node)
}

/// The members as the controller sees them now.
#[must_use]
pub fn holders(now: Instant, state: &MasterState, controller: &Controller) -> Holders {
    let mut all = Holders::new();
    let domains = controller.domains(state);
    let others = state
        .nodes
        .keys()
        .filter(|id| domains.of(**id).machine != **id);
    let shared = SortedSet::from_iter(others.map(|id| domains.of(*id).machine));
    // Regions know only zones, so a machine with several nodes and no zone becomes one.
    let zone_name = |first: NodeId| match &state.nodes[&first].zone {
        name if name.is_empty() && shared.contains(&first) => format!("machine of {first}"),
        name => name.clone(),
    };
    for id in state.nodes.keys() {
        let (liveness, vitals) = (controller.liveness(now, *id), controller.vitals().get(id));
        let is_full =
            vitals.is_none_or(|it| it.log_stalled || it.free_bytes() < it.headroom_bytes());
        let fill = vitals.and_then(|it| {
            it.used_bytes
                .saturating_mul(100)
                .checked_div(it.capacity_bytes)
        });
        let holder = Holder {
            zone: zone_name(domains.of(*id).zone),
            state: match liveness {
                Liveness::Dead => HolderState::Gone,
                _ if !takes_shards(state, *id) => HolderState::Draining,
                Liveness::Silent => HolderState::Unreachable,
                Liveness::Alive if is_full => HolderState::Full,
                Liveness::Alive => HolderState::Up,
            },
            fill_percent: u8::try_from(fill.unwrap_or(0).min(100)).expect("at most 100"),
            is_often_away: state.is_often_away(*id),
        };
        all.insert(*id, (holder, liveness == Liveness::Alive));
    }
    all
}

/// The policies of the volumes that are not removed.
pub(super) fn policies(state: &MasterState) -> BTreeMap<VolumeId, Duration> {
    let mut all = state
        .catalog
        .erasure_policies()
        .cloned()
        .unwrap_or_default();
    all.retain(|id, _| state.catalog.get(*id).is_some_and(|it| it.phase.is_live()));
    all
}

/// The pools in which a sealed block would break the policy of their volume, or have fewer copies than a clone demands.
pub(super) fn unsealed_pools(state: &MasterState) -> Vec<VolumeId> {
    let (mut pools, replicas_max) = (state.pool_policies(), state.chosen().replicas.max(3));
    pools.retain(|_, it| {
        let own = state.catalog.policy(it.volume);
        let may_seal = own.is_none_or(Policy::allows_sealing)
            && it.disks.is_none()
            && !it.is_everywhere
            && it.replicas <= replicas_max;
        !may_seal
    });
    pools.into_keys().collect()
}

/// `named` has each receiver, with the nodes that its plan must list besides the candidates.
pub(super) fn for_each(
    version: (u64, u64),
    state: &MasterState,
    holders: &Holders,
    named: SortedMap<NodeId, BTreeSet<NodeId>>,
) -> Vec<(NodeId, SealPlan)> {
    let mut policies = policies(state);
    policies.extend(
        unsealed_pools(state)
            .into_iter()
            .map(|id| (id, SealPlan::UNSEAL)),
    );
    let removed = Holder {
        zone: String::new(),
        state: HolderState::Gone,
        fill_percent: 0,
        is_often_away: false,
    };
    // Every nth node in the order of zones: disjoint sets, each with its share of every zone.
    let mut by_zone: Vec<_> = holders.iter().map(|(id, it)| (&it.0.zone, *id)).collect();
    by_zone.compact_sort();
    let stride = by_zone.len().div_ceil(CANDIDATES_MAX);
    let mut plans = Vec::new();
    for (index, (_, receiver)) in by_zone.iter().enumerate() {
        let Some(named) = named.get(receiver) else {
            continue;
        };
        let candidates = by_zone[index % stride..].iter().step_by(stride);
        let listed = candidates.map(|(_, id)| id).chain(named);
        let nodes = listed.map(|id| (*id, holders.get(id).map_or(&removed, |it| &it.0).clone()));
        let plan = SealPlan {
            version,
            policies: policies.clone(),
            nodes: nodes.compact_collect(),
        };
        plans.push((*receiver, plan));
    }
    plans
}
