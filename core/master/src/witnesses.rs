//! Finds the regions with a witness whose newest data is on only one disk (P25).

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::messages::HealthReason;

use crate::entry::Role;
use crate::state::{Group, MasterState};

/// The term and index of the last entry of each replica that is sure of it. A former leader's longer tail sorts lower.
pub type LogEnds = SortedMap<ReplicaId, (u64, u64)>;

/// A group's voting witness replicas, or its other voters.
fn voters(group: &Group, are_witnesses: bool) -> impl Iterator<Item = (ReplicaId, NodeId)> {
    let voters = group
        .replicas
        .iter()
        .filter(|(_, it)| it.role == Role::Voter);
    voters
        .map(|(id, it)| (*id, it.node))
        .filter(move |(id, _)| id.is_witness() == are_witnesses)
}

/// The regions with a witness, by the nodes of their witness replicas, or by those of their other voters.
#[must_use]
pub fn holders(state: &MasterState, of_witnesses: bool) -> SortedMap<NodeId, Vec<GroupId>> {
    let mut nodes = SortedMap::<_, Vec<_>>::new();
    for (id, group) in &state.groups {
        if voters(group, true).next().is_some() {
            for (_, node) in voters(group, of_witnesses) {
                nodes.entry(node).or_default().push(*id);
            }
        }
    }
    nodes
}

/// The reasons for the regions in which a storage replica lacks an entry that the witness had before, or may.
#[must_use]
pub fn check_log_ends(state: &MasterState, ends: &LogEnds) -> Vec<HealthReason> {
    let sole_copies = state.groups.values().filter_map(|group| {
        let (witness, witness_node) = voters(group, true).next()?;
        let end = ends.get(&witness).unwrap_or(&(u64::MAX, u64::MAX));
        let (_, holder) = voters(group, false).max_by_key(|(id, _)| ends.get(id))?;
        voters(group, false)
            .any(|(id, _)| ends.get(&id) < Some(end))
            .then_some((holder, witness_node))
    });
    sole_copy_reasons(state, sole_copies)
}

/// `regions` has the node with the newest data and the witness of each affected region.
pub(crate) fn sole_copy_reasons(
    state: &MasterState,
    regions: impl Iterator<Item = (NodeId, NodeId)>,
) -> Vec<HealthReason> {
    let mut counts = SortedMap::<_, usize>::new();
    for nodes in regions {
        *counts.entry(nodes).or_default() += 1;
    }
    let reasons = counts.into_iter().filter_map(|((node, witness), count)| {
        Some(HealthReason::SoleCopy {
            count,
            node,
            address: state.nodes.get(&node)?.address.clone(),
            witness,
        })
    });
    reasons.collect()
}
