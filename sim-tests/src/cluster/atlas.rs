//! What may be at fault at the same time: as much as a correct cluster must bear.
//!
//! Owns the arithmetic of majorities. Deliberately draws nothing.

use std::collections::BTreeSet;

use openraft_rt::watch::WatchReceiver as _;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::GroupId;

use super::Shared;
use super::faults::{Fault, Scope};

/// What is at fault in one round.
#[derive(Default)]
pub(super) struct Atlas {
    /// Nodes that are down, unreachable or slow.
    nodes: BTreeSet<usize>,
    faults: Vec<Fault>,
}

impl Atlas {
    /// Adds a fault, if what is at fault already leaves room for it. The first one always finds room: it ends before calls
    /// are given up, whatever it hits.
    pub(super) fn admits(&mut self, fault: Fault, node: usize, shared: &Shared) -> bool {
        let scope = fault.scope();
        let is_free = self.faults.iter().all(|other| {
            let other = other.scope();
            other != Scope::Everything
                && scope != Scope::Everything
                && (other != scope || scope == Scope::Node)
        });
        let mut nodes = self.nodes.clone();
        let hits_node = scope == Scope::Node || fault.needs_others();
        let is_other = !hits_node || nodes.insert(node);
        // What has failed a sync counts for a minute only together with every other voter (P10).
        let needs_others = fault.needs_others() || fault == Fault::SyncFails && is_any_lost(shared);
        let must_be_spared = needs_others || hits_node && !self.nodes.is_empty();
        let is_spared = is_other
            && (!must_be_spared || keep_majorities(&nodes, shared))
            && (!matches!(fault, Fault::Rot | Fault::SetBack | Fault::Loss)
                || outlasts_rot(&nodes, shared))
            && (fault != Fault::SyncFails || suspects(shared) == 0)
            && (!matches!(scope, Scope::Node | Scope::Everything) || suspects(shared) < 2)
            && (fault != Fault::AllSyncsFail
                || !is_any_lost(shared) && shared.rotten.lock().is_empty());
        if is_free && is_spared {
            self.nodes = nodes;
            self.faults.push(fault);
        }
        is_free && is_spared
    }
}

/// How many nodes have a replica left that stands on a disk that failed a sync: it leaves the votes to others for a minute, and they
/// must be there (P10).
pub(super) fn suspects(shared: &Shared) -> usize {
    let nodes = shared.nodes.lock();
    let suspects = nodes.values().filter(|node| {
        let groups = node.groups();
        let mut held = groups.iter().map(|group| group.replica());
        held.any(|held| node.is_suspect(held.group(), held.id()))
    });
    suspects.count()
}

/// Whether majorities are kept even if all rot comes to light now: it may lie unread for longer than a seed lasts.
fn outlasts_rot(at_fault: &BTreeSet<usize>, shared: &Shared) -> bool {
    let all = at_fault | &*shared.rotten.lock();
    keep_majorities(&all, shared)
}

/// Whether some group has a voter that is not there, or whose vote does not count.
fn is_any_lost(shared: &Shared) -> bool {
    voters(shared)
        .into_values()
        .flatten()
        .flatten()
        .any(|voter| voter.is_none())
}

/// Whether each group has a majority of its voters on other nodes, with all they have promised.
pub(super) fn keep_majorities(at_fault: &BTreeSet<usize>, shared: &Shared) -> bool {
    voters(shared).into_values().all(|quorums| {
        quorums.iter().all(|voters| {
            let well = voters
                .iter()
                .filter(|voter| voter.is_some_and(|node| !at_fault.contains(&node)));
            well.count() * 2 > voters.len()
        })
    })
}

/// Whether some group can do nothing without that node, whichever others are well: the cluster is still growing out of it.
pub(super) fn has_only_vote(node: usize, shared: &Shared) -> bool {
    let mut quorums = voters(shared).into_values().flatten();
    quorums.any(|voters| voters == [Some(node)])
}

/// The nodes that vote in each group, as its newest leader has it; none for one that is not up, or that leaves the votes to
/// others for a while (P10). Until a change of members is committed the voters of before count too: the others may not have it.
fn voters(shared: &Shared) -> SortedMap<GroupId, Vec<Vec<Option<usize>>>> {
    let nodes = shared.nodes.lock();
    let mut newest = SortedMap::new();
    let mut homes = SortedMap::new();
    for (number, node) in nodes.iter() {
        for group in node.groups() {
            let replica = group.replica();
            let doubts = node.is_suspect(replica.group(), replica.id()) || replica.is_held_back();
            if !doubts {
                homes.insert((replica.group(), replica.id().0), *number);
            }
            let metrics = replica.metrics();
            let metrics = metrics.borrow_watched();
            let known = (metrics.current_term, metrics.state.is_leader());
            let both = [
                &metrics.committed_membership_config,
                &metrics.membership_config,
            ];
            let configs = both.map(|stored| stored.membership().get_joint_config().clone());
            let configs: SortedSet<_> = configs.into_iter().flatten().collect();
            let kept = newest
                .entry(replica.group())
                .or_insert_with(|| (known, configs.clone()));
            if kept.0 < known {
                *kept = (known, configs);
            }
        }
    }
    let find = |group: GroupId, voter: u64| homes.get(&(group, voter)).copied();
    newest
        .into_iter()
        .map(|(group, (_, configs))| {
            let config = |voters: BTreeSet<u64>| {
                let homes = voters.into_iter().map(|voter| find(group, voter));
                homes.collect()
            };
            (group, configs.into_iter().map(config).collect())
        })
        .collect()
}
