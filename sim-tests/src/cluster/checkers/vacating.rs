//! Whether a dead or draining node has lost every replica that it can.
//!
//! P2 lets a voter stay only if no node is free to replace it, and no admin command allows fewer voters. The status must then
//! say so.

use polyfs_collections::SortedSet;
use polyfs_master::entry::Role;
use polyfs_master::state::{Group, MasterState};
use polyfs_master::status::ClusterStatus;
use polyfs_raft::machines;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::messages::HealthReason;
use polyfs_schema::request::Space;

use crate::cluster::Shared;

/// Whether a node holds nothing but voters that must stay.
pub(in crate::cluster) fn is_vacated(
    node: NodeId,
    status: &ClusterStatus,
    shared: &Shared,
) -> bool {
    let is_empty = status
        .nodes
        .iter()
        .any(|it| it.id == node && it.replicas == 0);
    is_empty || awaits_replacement(node, status, shared)
}

/// Whether a node holds voters that must stay, and nothing else.
pub(in crate::cluster) fn awaits_replacement(
    node: NodeId,
    status: &ClusterStatus,
    shared: &Shared,
) -> bool {
    let is_explained = |it: &HealthReason| matches!(it, HealthReason::NoReplacement { .. });
    if !status.reasons().iter().any(is_explained) {
        return false;
    }
    let Some(state) = master_state(shared) else {
        return false;
    };
    let holds = |group: &Group| group.replicas.values().any(|it| it.node == node);
    let mut held = state
        .groups
        .iter()
        .filter(|(_, group)| holds(group))
        .peekable();
    held.peek().is_some() && held.all(|(id, group)| must_keep(&state, *id, group, node))
}

fn must_keep(state: &MasterState, id: GroupId, group: &Group, node: NodeId) -> bool {
    let voters = group.replicas.values().filter(|it| it.role == Role::Voter);
    let voters: SortedSet<NodeId> = voters.map(|it| it.node).collect();
    let enrolled = || {
        state
            .nodes
            .iter()
            .filter(|(_, it)| !it.draining)
            .map(|(id, _)| id)
    };
    // Each node is a machine, and metadata keeps the five voters of a large cluster on six.
    let keeps_five = matches!(group.region, Some((Space::Meta, _)))
        && !state.settings.contains_key("replicas")
        && enrolled().count() >= 6;
    let goal = match id == GroupId::MASTER {
        true => state.chosen().master_replicas,
        false if keeps_five => 5,
        false => state.chosen().replicas,
    };
    let is_free = |it: &NodeId| !state.dead.contains(it) && !voters.contains(it);
    let is_leaving = state.dead.contains(&node) || enrolled().all(|it| *it != node);
    is_leaving
        && voters.contains(&node)
        && voters.len() <= goal.min(enrolled().count())
        && !enrolled().any(is_free)
}

fn master_state(shared: &Shared) -> Option<MasterState> {
    let leader = shared.leader(GroupId::MASTER)?;
    let replica = shared.nodes.lock().get(&leader)?.replica(GroupId::MASTER)?;
    replica.state().read(machines::master_state).ok()
}
