//! Computes how much new data fits on unequal disks.

use alloc::vec::Vec;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::time::Instant;

use super::survey::target_replica_count;
use super::{Controller, Liveness};
use crate::domains::{Domain, Domains, Topology};
use crate::state::MasterState;

/// How many bytes of new data fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeSpace {
    /// What statfs reports: the bytes that fit on all replicas, except those on machines that are away.
    pub offered_bytes: u64,
    /// The bytes that fit on a quorum. Beyond the first figure, writes succeed and the cluster is degraded.
    pub writable_bytes: u64,
}

/// A disk is reported if it leaves the cluster less than the others' capacity divided by this.
const SMALL_DISK_PART: u64 = 2;

impl Controller {
    /// The space in the shared data regions.
    #[must_use]
    pub fn free_space(&self, now: Instant, state: &MasterState) -> FreeSpace {
        self.tier_space(now, state, None, state.chosen().replicas)
    }

    /// The space under a volume's policy; `None` if it has no pool.
    #[must_use]
    pub fn pool_free_space(
        &self,
        now: Instant,
        state: &MasterState,
        volume: VolumeId,
    ) -> Option<FreeSpace> {
        let policy = state.pool_policy(volume)?;
        let tag = policy.disks.as_deref();
        // While no node has the tag, the data stays where it is.
        (count_storage_nodes(state, tag) > 0).then_some(())?;
        if !policy.is_everywhere {
            return Some(self.tier_space(now, state, tag, policy.replicas));
        }
        let ratios = self.capacity_ratios(now, state, &self.domains(state), tag);
        let live = || self.tier_vitals(now, state, tag);
        // Unless it has to vote, a small disk beside a large one gets nothing.
        let has_voters = live().filter(|it| !ratios.is_small(it.0)).count() >= policy.replicas;
        let used = live().filter(|it| !has_voters || !ratios.is_small(it.0));
        let bytes = used.map(|(_, it)| it.free_bytes()).min().unwrap_or(0);
        Some(FreeSpace {
            offered_bytes: bytes,
            writable_bytes: bytes,
        })
    }

    /// How many disks hold each byte of the shared data regions.
    #[must_use]
    pub fn shared_copies(&self, state: &MasterState) -> usize {
        let (replicas, nodes) = (state.chosen().replicas, count_storage_nodes(state, None));
        match has_witness(state, &self.domains(state), replicas) {
            true => 2,
            false => replicas.min(nodes),
        }
    }

    fn tier_space(
        &self,
        now: Instant,
        state: &MasterState,
        tag: Option<&str>,
        replicas: usize,
    ) -> FreeSpace {
        let live = self.tier_vitals(now, state, tag);
        let free = Vec::from_iter(live.map(|(node, vitals)| (node, vitals.free_bytes())));
        let (domains, nodes) = (self.domains(state), count_storage_nodes(state, tag));
        let copies = copies(state, &domains, replicas, nodes);
        let is_alive = |node| self.liveness(now, node) == Liveness::Alive;
        let quorum = match has_witness(state, &domains, replicas) && state.witnesses().any(is_alive)
        {
            true => 1,
            false => copies / 2 + 1,
        };
        let free = by_domain(&free, &domains, copies);
        let (replicated, writable_bytes) = (
            fit_present(&free, copies),
            fit_domains(&free, copies, quorum),
        );
        FreeSpace {
            // A mount of release 0.4.0 checks allocations against this figure.
            offered_bytes: match state.level >= Level::REPLICATED_SPACE {
                true => replicated,
                false => writable_bytes,
            },
            writable_bytes,
        }
    }

    /// A status note, if one disk is too small to hold its share of what the others could.
    pub(crate) fn small_disk(&self, now: Instant, state: &MasterState) -> Option<HealthReason> {
        let known = self.usable_vitals(now, state, None).into_iter();
        let capacities = known.map(|(node, it)| Some((node, it?.capacity_bytes)));
        let (capacities, domains) = (capacities.collect::<Option<Vec<_>>>()?, self.domains(state));
        let replicas = state.chosen().replicas;
        let copies = copies(state, &domains, replicas, capacities.len());
        let all = by_domain(&capacities, &domains, copies);
        let others = fit_domains(&all, copies, (copies - 1).max(1));
        let (node, bytes) = capacities.into_iter().min_by_key(|it| it.1)?;
        // A disk without any capacity is full, which has a reason of its own.
        (bytes > 0 && fit_present(&all, copies) < others / SMALL_DISK_PART).then_some(())?;
        Some(HealthReason::SmallDisk {
            node,
            address: state.nodes.get(&node)?.address.clone(),
            mebibytes: bytes >> 20,
            others: others >> 20,
        })
    }
}

/// Draining nodes count, since they still hold their replicas.
fn count_storage_nodes(state: &MasterState, tag: Option<&str>) -> usize {
    let nodes = state.voting_nodes().map(|(node, _)| node);
    nodes
        .filter(|it| state.has_tag(*it, tag) && !state.is_witness(*it))
        .count()
}

/// Whether a witness takes the place of the third of `replicas`.
fn has_witness(state: &MasterState, domains: &Domains, replicas: usize) -> bool {
    let storage = state.storage_nodes(None).map(|it| domains.of(it));
    replicas == 3 && state.has_enrolled_witness() && Topology::new(storage).machines == 2
}

/// How many of `replicas` hold data, on so many storage nodes.
pub(super) fn copies(
    state: &MasterState,
    domains: &Domains,
    replicas: usize,
    nodes: usize,
) -> usize {
    match has_witness(state, domains, replicas) {
        true => nodes.clamp(1, 2),
        false => target_replica_count(replicas, nodes),
    }
}

/// The bytes that fit on all of `copies` replicas, given each node's free bytes.
pub(super) fn replicated_bytes(nodes: &[(NodeId, u64)], domains: &Domains, copies: usize) -> u64 {
    fit_all_replicas(&by_domain(nodes, domains, copies), copies)
}

/// The free bytes of the nodes, grouped by the domains that each take at most one replica.
fn by_domain(nodes: &[(NodeId, u64)], domains: &Domains, copies: usize) -> Vec<Vec<u64>> {
    let group = |key: fn(NodeId, Domain) -> NodeId| {
        let mut groups = SortedMap::<_, Vec<u64>>::new();
        for (node, free) in nodes {
            groups
                .entry(key(*node, domains.of(*node)))
                .or_default()
                .push(*free);
        }
        Vec::from_iter(groups.into_values())
    };
    // As in placement, replicas are in distinct domains of the widest kind that has enough.
    let mut separate = [group(|_, it| it.zone), group(|_, it| it.machine)].into_iter();
    let free = separate.find(|free| free.len() >= copies);
    free.unwrap_or_else(|| group(|node, _| node))
}

fn descending(mut values: Vec<u64>) -> Vec<u64> {
    values.compact_sort_by(|a, b| b.cmp(a));
    values
}

/// What a domain takes if the nodes in use get equal shares, as they do while no replica moves.
fn evenly_filled(nodes: &[u64]) -> u64 {
    let shares = descending(nodes.to_vec()).into_iter().zip(1..);
    shares
        .map(|(free, count)| free.saturating_mul(count))
        .fold(0, u64::max)
}

fn fit_all_replicas(domains: &[Vec<u64>], copies: usize) -> u64 {
    let sums = domains
        .iter()
        .map(|it| it.iter().copied().fold(0, u64::saturating_add));
    let free = descending(sums.collect());
    // Without the `skipped` largest domains, the others must hold the remaining replicas.
    let bound = |skipped: usize| {
        let rest = free[skipped..].iter().copied().fold(0, u64::saturating_add);
        rest / (copies - skipped) as u64
    };
    (0..copies.min(free.len() + 1))
        .map(bound)
        .min()
        .unwrap_or(0)
}

/// A replica whose domain is away has no known space, and catches up later.
fn fit_present(domains: &[Vec<u64>], copies: usize) -> u64 {
    fit_all_replicas(domains, copies.min(domains.len()))
}

fn fit_domains(domains: &[Vec<u64>], copies: usize, quorum: usize) -> u64 {
    // Once not all replicas fit, the cluster is degraded, and writes succeed until a quorum lacks space. Degraded regions are not balanced.
    let even = descending(domains.iter().map(|it| evenly_filled(it)).collect());
    let degraded = even.get(quorum - 1).or(even.last()).copied();
    fit_present(domains, copies).max(degraded.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    /// Each node is a domain.
    fn fit(free: Vec<u64>, copies: usize) -> u64 {
        fit_domains(
            &Vec::from_iter(free.into_iter().map(|it| vec![it])),
            copies,
            copies / 2 + 1,
        )
    }

    #[test]
    fn unequal_disks_of_one_machine_add_up_only_while_replicas_can_move() {
        assert_eq!(
            fit_domains(&[vec![34, 50], vec![34, 50], vec![400]], 3, 2),
            84
        );
        assert_eq!(fit_domains(&[vec![34, 50], vec![31], vec![400]], 3, 2), 68);
    }

    #[test]
    fn a_large_disk_does_not_make_up_for_a_quorum_of_small_ones() {
        assert_eq!(fit(vec![640, 8192, 640], 3), 640);
        assert_eq!(fit(vec![0, 8192, 4096], 3), 4096);
        assert_eq!(fit(vec![0, 8192, 4096, 100], 3), 4096);
        assert_eq!(fit(vec![8192, 4096], 3), 4096);
        assert_eq!(fit(vec![7], 1), 7);
        assert_eq!(fit(vec![], 3), 0);
    }

    #[test]
    fn the_result_is_what_filling_the_emptiest_domains_stores() {
        for number in 0..6_u64.pow(5) {
            let mut free =
                Vec::from_iter((0..5).map(|digit| (number / 6_u64.pow(digit) % 6).pow(2)));
            let (offered, mut stored) = (fit(free.clone(), 3), 0);
            free.sort_unstable();
            let on_a_quorum = free[3];
            while free[2] > 0 {
                free[2..].iter_mut().for_each(|it| *it -= 1);
                free.sort_unstable();
                stored += 1;
            }
            assert_eq!(offered, on_a_quorum.max(stored), "case {number}");
        }
    }
}
