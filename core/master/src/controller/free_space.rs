//! Computes how much new data fits on unequal disks.

use alloc::vec::Vec;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::ids::NodeId;

use crate::domains::{Domain, Domains};

/// The bytes that can be written with `copies` replicas, given each node's free bytes.
pub(super) fn writable_bytes(nodes: &[(NodeId, u64)], domains: &Domains, copies: usize) -> u64 {
    fit_domains(&by_domain(nodes, domains, copies), copies)
}

/// As [`writable_bytes`], if every replica must fit, and not only a quorum.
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

fn fit_domains(domains: &[Vec<u64>], copies: usize) -> u64 {
    // Once not all replicas fit, the cluster is degraded, and writes succeed until a quorum lacks space. Degraded regions are not balanced.
    let even = descending(domains.iter().map(|it| evenly_filled(it)).collect());
    let degraded = even.get(copies / 2).or(even.last()).copied();
    fit_all_replicas(domains, copies).max(degraded.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    /// Each node is a domain.
    fn fit(free: Vec<u64>, copies: usize) -> u64 {
        fit_domains(&Vec::from_iter(free.into_iter().map(|it| vec![it])), copies)
    }

    #[test]
    fn unequal_disks_of_one_machine_add_up_only_while_replicas_can_move() {
        assert_eq!(fit_domains(&[vec![34, 50], vec![34, 50], vec![400]], 3), 84);
        assert_eq!(fit_domains(&[vec![34, 50], vec![31], vec![400]], 3), 68);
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
