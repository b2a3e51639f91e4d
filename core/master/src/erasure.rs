//! The master's view of sealed blocks: it polls the leaders of data regions, and judges health, drains and removals.
//!
//! None of it is replicated. A new master treats every region as unknown until its leader has reported.

mod obstacles;
mod plan;
#[cfg(test)]
mod tests;

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactCollect as _, CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::diagnosis::Quorum;
use polyfs_schema::ids::{GroupId, NodeId, VolumeId};
use polyfs_schema::messages::{HealthReason, Name, RefusalReason};
use polyfs_schema::pool::Replicas;
use polyfs_schema::request::Space;
use polyfs_schema::shard_health::{
    ErasureStatus, HolderState, RegionShards, SealPlan, ShardReport, Stripe,
};
use polyfs_schema::status::Verdict;
use polyfs_schema::time::Instant;

pub use self::plan::{Holders, holders};
use super::state::MasterState;

/// The narrowest block, 2+2, needs this many nodes.
pub const NODES_MIN: usize = 4;
/// A node assigns no shard by a plan that it received this long ago.
pub const PLAN_LIFE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Covers an election and the new leader's first count.
const REPORT_LIFE: Duration = Duration::from_secs(30);
/// Keeps a diagnosis within one frame.
const QUORUMS_MAX: usize = 16_384;

/// The reports that one master has received.
#[derive(Debug, Default)]
pub struct ShardLedger {
    /// Each with the time of its request.
    reports: SortedMap<GroupId, (Instant, RegionShards)>,
    /// The time of the first plan that named each node as draining.
    draining: SortedMap<NodeId, Instant>,
    /// The regions of [expendable](is_expendable) pools that have stopped reporting.
    ignored: SortedSet<GroupId>,
    /// When every block was last accounted for.
    complete_at: Option<Instant>,
    next_poll: Instant,
}

impl ShardLedger {
    /// Whether it is time for [`Self::plans`]. It never is in a cluster that has not used erasure coding.
    pub fn is_poll_due(&mut self, now: Instant, state: &MasterState) -> bool {
        let is_used = state.catalog.erasure_policies().is_some();
        if !is_used {
            self.complete_at = Some(now);
        }
        self.draining
            .retain(|id, _| state.nodes.contains_key(id) && !plan::takes_shards(state, *id));
        is_used && now >= self.next_poll
    }

    /// The plan for each reachable node with a replica of a data region. `term` is the master's.
    pub fn plans(
        &mut self,
        (term, now): (u64, Instant),
        state: &MasterState,
        holders: &Holders,
    ) -> Vec<(NodeId, SealPlan)> {
        self.next_poll = now + POLL_INTERVAL;
        for id in (state.nodes.keys()).filter(|id| !plan::takes_shards(state, **id)) {
            self.draining.entry(*id).or_insert(now);
        }
        self.reports
            .retain(|id, (at, _)| state.groups.contains_key(id) || now.since(*at) < REPORT_LIFE);
        self.ignored.clear();
        for (id, group) in data_regions(state) {
            let pool = group.region.and_then(|(_, places)| places.pool());
            if self
                .reports
                .get(id)
                .is_none_or(|(at, _)| now.since(*at) >= PLAN_LIFE)
                && pool.is_some_and(|it| is_expendable(state, it, group))
            {
                self.ignored.insert(*id);
            }
        }
        if self.unreported(now, state) == 0 {
            self.complete_at = Some(now);
        }
        let mut named: SortedMap<NodeId, BTreeSet<NodeId>> = SortedMap::new();
        for (id, group) in data_regions(state) {
            for replica in group.replicas.values() {
                let report = self.reports.get(id).into_iter();
                let nodes = named.entry(replica.node).or_default();
                nodes.extend(report.flat_map(|(_, it)| it.shards.keys()));
                nodes.extend(self.draining.keys());
            }
        }
        named.retain(|node, _| is_reachable(holders, *node));
        plan::for_each((term, now.0), state, holders, named)
    }

    /// Takes the response to a plan that was sent at `requested`.
    pub fn receive(&mut self, requested: Instant, report: ShardReport) {
        for (group, new) in report {
            let is_newest = self.reports.get(&group).is_none_or(|(at, old)| {
                (old.epoch, old.term, *at) <= (new.epoch, new.term, requested)
            });
            if is_newest {
                self.reports.insert(group, (requested, new));
            }
        }
    }

    /// For each data region, the report of its current epoch.
    fn regions<'a>(
        &'a self,
        state: &'a MasterState,
    ) -> impl Iterator<Item = Option<&'a (Instant, RegionShards)>> {
        data_regions(state)
            .filter(|(id, _)| !self.ignored.contains(*id))
            .map(|(id, group)| self.reports.get(id).filter(|it| it.1.epoch == group.epoch))
    }

    fn stripes<'a>(
        &'a self,
        state: &'a MasterState,
    ) -> impl Iterator<Item = (&'a Stripe, &'a u64)> {
        self.regions(state).flatten().flat_map(|it| &it.1.stripes)
    }

    fn unreported(&self, now: Instant, state: &MasterState) -> usize {
        self.regions(state)
            .filter(|it| it.is_none_or(|(at, _)| now.since(*at) >= REPORT_LIFE))
            .count()
    }

    /// The short gap after a split does not count, but a new master knows nothing.
    fn is_health_unknown(&self, now: Instant, state: &MasterState) -> bool {
        self.unreported(now, state) > 0
            && self
                .complete_at
                .is_none_or(|at| now.since(at) >= REPORT_LIFE)
    }

    /// Whether a draining node holds no shard, and no leader can still assign it one.
    fn is_drained(&self, node: NodeId, state: &MasterState, holders: &Holders) -> bool {
        let Some(since) = self.draining.get(&node) else {
            return false;
        };
        let is_gone = holders
            .get(&node)
            .is_none_or(|it| it.0.state == HolderState::Gone);
        self.regions(state).all(|region| match region {
            None => false,
            Some((at, report)) => {
                // A follower with an earlier plan could become the leader until that plan expires.
                *at >= *since + PLAN_LIFE
                    && (is_gone || report.avoided.contains(&node))
                    && report.shards.get(&node).is_none_or(|count| *count == 0)
            }
        })
    }

    /// The regions of pools whose last count had shards, in ascending order.
    #[must_use]
    pub fn sealed_pool_regions(&self, state: &MasterState) -> Vec<GroupId> {
        let pooled =
            data_regions(state).filter(|(_, it)| it.region.is_some_and(|it| it.1.pool().is_some()));
        let has_shards = |id: &GroupId| {
            self.reports
                .get(id)
                .is_some_and(|it| !it.1.shards.is_empty())
        };
        pooled.map(|(id, _)| *id).filter(has_shards).collect()
    }

    /// The length of all blocks, and of their shards.
    #[must_use]
    pub fn bytes(&self, state: &MasterState) -> (u64, u64) {
        let reports = self.regions(state).flatten();
        reports.fold((0, 0), |(sealed, stored), (_, it)| {
            (sealed + it.sealed_bytes, stored + it.stored_bytes)
        })
    }

    /// The summary. `groups` are the quorums of the Raft groups.
    #[must_use]
    pub fn status(
        &self,
        now: Instant,
        state: &MasterState,
        holders: &Holders,
        groups: &BTreeSet<Quorum>,
    ) -> ErasureStatus {
        let (sealed_bytes, stored_bytes) = self.bytes(state);
        let draining = self.draining.keys().copied();
        let mut status = ErasureStatus {
            sealed_bytes,
            stored_bytes,
            unreported_regions: self.unreported(now, state) as u64,
            drained: draining
                .filter(|it| self.is_drained(*it, state, holders))
                .compact_collect(),
            block_tolerance: self.quorums(now, state, holders).first().map(spare),
            group_tolerance: groups.iter().map(spare).min().unwrap_or(0),
            ..ErasureStatus::default()
        };
        for (node, count) in self.regions(state).flatten().flat_map(|it| &it.1.shards) {
            *status.shards.entry(*node).or_default() += count;
        }
        for (stripe, blocks) in self.stripes(state) {
            let reachable = quorum(stripe, holders).voters.len();
            status.blocks += blocks;
            if reachable < usize::from(stripe.needed) {
                status.lost_blocks += blocks;
            } else if reachable < usize::from(stripe.total) {
                status.degraded_blocks += blocks;
            }
        }
        status
    }

    /// The distinct sets of reachable holders, the weakest first. Blocks of unknown health count as an empty set.
    #[must_use]
    pub fn quorums(&self, now: Instant, state: &MasterState, holders: &Holders) -> Vec<Quorum> {
        let mut all: BTreeSet<_> = self
            .stripes(state)
            .map(|(it, _)| quorum(it, holders))
            .compact_collect();
        if self.is_health_unknown(now, state) {
            all.insert(Quorum {
                voters: BTreeSet::new(),
                needed: 1,
            });
        }
        let mut all = Vec::from_iter(all);
        all.compact_sort_by_key(spare);
        all.truncate(QUORUMS_MAX);
        all
    }

    /// What the blocks add to the cluster's health.
    #[must_use]
    pub fn health_reasons(
        &self,
        now: Instant,
        state: &MasterState,
        holders: &Holders,
    ) -> Vec<(Verdict, HealthReason)> {
        let status = self.status(now, state, holders, &BTreeSet::new());
        let mut problems = Vec::new();
        if let count @ 1.. = status.lost_blocks {
            problems.push((Verdict::Unavailable, HealthReason::BlocksLost { count }));
        }
        if let count @ 1.. = status.degraded_blocks {
            problems.push((Verdict::Degraded, HealthReason::BlocksDegraded { count }));
        }
        if self.is_health_unknown(now, state) {
            let regions = status.unreported_regions;
            problems.push((
                Verdict::Degraded,
                HealthReason::BlocksUnreported { regions },
            ));
        }
        for node in self.draining.keys().copied() {
            if let Some((count, others)) = self.too_wide_without(state, holders, node) {
                let reason = HealthReason::DrainRewritesBlocks {
                    count,
                    node,
                    others,
                };
                problems.push((Verdict::Ok, reason));
            }
        }
        let obstacles = obstacles::find(self.stripes(state), holders);
        problems.extend(obstacles.into_iter().map(|it| (Verdict::Ok, it)));
        let usable = holders
            .values()
            .filter(|it| it.0.state == HolderState::Up)
            .count();
        let mut policies = plan::policies(state);
        for id in plan::unsealed_pools(state) {
            if let Some(record) = policies.remove(&id).and(state.catalog.get(id)) {
                let volume = Name(record.name.clone());
                problems.push((Verdict::Ok, HealthReason::SealingOverridden { volume }));
            }
        }
        if usable < NODES_MIN && !policies.is_empty() {
            let needed = NODES_MIN;
            problems.push((Verdict::Ok, HealthReason::SealingPaused { needed, usable }));
        }
        problems
    }

    /// What removing a member would put at risk. Only `--force` accepts any of it.
    #[must_use]
    pub fn removal_risks(
        &self,
        now: Instant,
        state: &MasterState,
        holders: &Holders,
        node: NodeId,
    ) -> Vec<RefusalReason> {
        if !state.nodes.contains_key(&node) || self.is_drained(node, state, holders) {
            return Vec::new();
        }
        let mut losses = Vec::new();
        let status = self.status(now, state, holders, &BTreeSet::new());
        if let regions @ 1.. = status.unreported_regions {
            losses.push(RefusalReason::MayHoldShards { node, regions });
        }
        if is_reachable(holders, node) {
            losses.push(match status.shards_on(node) {
                0 => RefusalReason::MayReceiveShards { node },
                count => RefusalReason::HoldsShards { node, count },
            });
        }
        let dependent = self.stripes(state).filter(|(stripe, _)| {
            let mut others = quorum(stripe, holders);
            others.voters.remove(&node);
            stripe.holders.contains(&node) && others.voters.len() < others.needed
        });
        if let count @ 1.. = dependent.map(|(_, blocks)| blocks).sum::<u64>() {
            losses.push(RefusalReason::LosesBlocks { node, count });
        }
        losses
    }

    /// A warning if a node holds shards of blocks that are wider than the remaining nodes.
    #[must_use]
    pub fn drain_risk(
        &self,
        state: &MasterState,
        holders: &Holders,
        node: NodeId,
    ) -> Option<RefusalReason> {
        let (count, others) = self.too_wide_without(state, holders, node)?;
        Some(RefusalReason::DrainRewritesBlocks {
            count,
            node,
            others,
        })
    }

    /// The number of blocks on `node` with more shards than there are other nodes, if any, and the number of those nodes.
    fn too_wide_without(
        &self,
        state: &MasterState,
        holders: &Holders,
        node: NodeId,
    ) -> Option<(u64, usize)> {
        let others = holders.iter().filter(|(id, it)| {
            **id != node && !matches!(it.0.state, HolderState::Draining | HolderState::Gone)
        });
        let left = others.count();
        let wide = self
            .stripes(state)
            .filter(|(it, _)| it.holders.contains(&node) && usize::from(it.total) > left);
        let count: u64 = wide.map(|(_, blocks)| blocks).sum();
        (count > 0).then_some((count, left))
    }
}

fn data_regions(state: &MasterState) -> impl Iterator<Item = (&GroupId, &super::state::Group)> {
    let groups = state.groups.iter();
    groups.filter(|(_, it)| matches!(it.region, Some((Space::Data, _))))
}

/// Whether every volume that reads from a pool has one replica, or was removed before the region got more voters. Its loss
/// must not hold up drains and stops.
fn is_expendable(state: &MasterState, pool: VolumeId, region: &super::state::Group) -> bool {
    let voters = region
        .replicas
        .values()
        .filter(|it| it.role == crate::entry::Role::Voter)
        .count();
    let needs_it = |id: VolumeId| {
        state
            .catalog
            .get(id)
            .is_some_and(|it| it.phase.is_live() || voters > 1)
            && state
                .catalog
                .policy(id)
                .is_none_or(|it| it.replicas != Replicas::Count(1))
    };
    !state.data_readers(pool).into_iter().any(needs_it)
}

fn is_reachable(holders: &Holders, node: NodeId) -> bool {
    holders.get(&node).is_some_and(|(_, is_alive)| *is_alive)
}

fn quorum(stripe: &Stripe, holders: &Holders) -> Quorum {
    let nodes = stripe.holders.iter().copied();
    Quorum {
        voters: nodes
            .filter(|it| is_reachable(holders, *it))
            .compact_collect(),
        needed: stripe.needed.into(),
    }
}

/// How many of its nodes may fail.
fn spare(quorum: &Quorum) -> usize {
    quorum.voters.len().saturating_sub(quorum.needed)
}
