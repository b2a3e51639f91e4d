//! Selects the part of the peer map that a node gets in response to its heartbeat.
//!
//! The whole map grows with the regions, and every node would fetch it after each change. In a large cluster a node gets only
//! the replicas of its own groups and of the master group, their addresses, and the addresses that have changed.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_collections::{CompactCollect as _, CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::heartbeat::NodeReport;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::node::Peers;

use super::state::MasterState;

/// Up to this many nodes, each gets the whole map and can pass it on while there is no master.
const WHOLE_MAP_NODES_MAX: usize = 12;

/// One master's index of the peer map.
#[derive(Default)]
pub struct PeerIndex {
    /// The map version that is indexed.
    version: u64,
    /// Each node's groups in order. Those that have left it are dropped at its next update.
    groups: SortedMap<NodeId, Vec<GroupId>>,
    /// Each address, and the map version at which this index first saw it.
    addresses: SortedMap<NodeId, (String, u64)>,
    /// The nodes, sorted by that version.
    changes: Vec<(u64, NodeId)>,
}

impl PeerIndex {
    /// What the sender of `report` needs, if its map has version `knows`; `None` if that is current.
    pub fn update_for(
        &mut self,
        state: &MasterState,
        report: &NodeReport,
        knows: u64,
    ) -> Option<Peers> {
        let is_partial = state.nodes.len() > WHOLE_MAP_NODES_MAX;
        if is_partial && self.version != state.header.map_version {
            self.refresh(state);
        }
        if knows == state.header.map_version {
            return None;
        }
        if !is_partial {
            return Some(select(
                state,
                state.groups.keys().copied(),
                state.nodes.keys().copied(),
            ));
        }
        let mut groups = reported_groups(report);
        if let Some(placed) = self.groups.get_mut(&report.node) {
            placed.retain(|id| {
                let group = state.groups.get(id);
                group.is_some_and(|it| it.replicas.values().any(|it| it.node == report.node))
            });
            groups.extend(placed.iter().copied());
        }
        let changed = &self.changes[self.changes.partition_point(|(at, _)| *at <= knows)..];
        Some(select(
            state,
            groups.into_iter(),
            changed.iter().map(|(_, node)| *node),
        ))
    }

    fn refresh(&mut self, state: &MasterState) {
        let indexed = core::mem::replace(&mut self.version, state.header.map_version);
        for (id, group) in state.groups.iter().filter(|(_, it)| it.version >= indexed) {
            for replica in group.replicas.values() {
                let placed = self.groups.entry(replica.node).or_default();
                if let Err(at) = placed.binary_search(id) {
                    placed.insert(at, *id);
                }
            }
        }
        self.addresses.retain(|node, (address, _)| {
            state
                .nodes
                .get(node)
                .is_some_and(|it| it.address == *address)
        });
        for (node, address) in state.addresses() {
            self.addresses
                .entry(node)
                .or_insert_with(|| (address.into(), state.header.map_version));
        }
        self.changes = self
            .addresses
            .iter()
            .map(|(node, (_, at))| (*at, *node))
            .collect();
        self.changes.compact_sort();
    }
}

/// What a node that is not the master passes on of its own map, which has `version`, to a member of `groups`; and the version
/// that the receiver may then claim.
///
/// A map that may be partial claims none, so that the receiver still gets the master's update.
#[must_use]
pub fn relay(own: Peers, version: u64, groups: &BTreeSet<GroupId>) -> (Peers, u64) {
    if own.addresses.len() <= WHOLE_MAP_NODES_MAX {
        return (own, version);
    }
    let mut part = Peers::default();
    for &group in groups {
        for (replica, node) in own
            .replicas
            .range((group, ReplicaId(0))..=(group, ReplicaId(u64::MAX)))
        {
            part.replicas.insert(*replica, *node);
            part.addresses
                .extend(own.addresses.get(node).map(|it| (*node, it.clone())));
        }
    }
    (part, 0)
}

/// The groups of a report, and the master group.
#[must_use]
pub fn reported_groups(report: &NodeReport) -> BTreeSet<GroupId> {
    report
        .replicas
        .iter()
        .map(|it| it.group)
        .chain([GroupId::MASTER])
        .compact_collect()
}

/// The replicas of `groups`, and the addresses of their nodes and of `nodes`.
fn select(
    state: &MasterState,
    groups: impl Iterator<Item = GroupId>,
    nodes: impl Iterator<Item = NodeId>,
) -> Peers {
    let replicas: BTreeMap<_, _> = groups
        .filter_map(|id| state.groups.get_key_value(&id))
        .flat_map(|(id, group)| {
            group
                .replicas
                .iter()
                .map(move |(replica, it)| ((*id, *replica), it.node))
        })
        .compact_collect();
    let nodes: SortedSet<NodeId> = nodes.chain(replicas.values().copied()).collect();
    let address = |node: NodeId| Some((node, state.nodes.get(&node)?.address.clone()));
    let addresses = nodes.into_iter().filter_map(address).compact_collect();
    Peers {
        addresses,
        replicas,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::Entry;
    use crate::join::Rng;
    use crate::state::BootstrapNode;
    use polyfs_schema::ids::{BootNumber, ClusterId, StoreId};
    use polyfs_schema::place::Ino;
    use std::format;

    fn join(node: u64, port: u64) -> Entry {
        Entry::Join {
            store: StoreId(node.into()),
            boot: BootNumber(1),
            process: 0,
            address: format!("n{node}:{port}"),
            zone: String::new(),
            capacity: 1,
        }
    }

    fn cluster(nodes: u64) -> MasterState {
        let founder = BootstrapNode {
            store: StoreId(1),
            boot: BootNumber(1),
            process: 0,
            address: "n1:0".into(),
            zone: String::new(),
            capacity: 1,
        };
        let mut state = MasterState::found(ClusterId(1), founder, Ino(1));
        for node in 2..=nodes {
            state.apply(join(node, 0));
        }
        state
    }

    fn report(node: NodeId) -> NodeReport {
        NodeReport {
            node,
            replicas: Vec::new(),
        }
    }

    #[test]
    fn an_update_of_a_large_cluster_is_partial() {
        let (mut state, mut index, report) = (cluster(40), PeerIndex::default(), report(NodeId(2)));
        let knows = state.header.map_version;
        assert_eq!(index.update_for(&state, &report, knows), None);
        state.apply(join(41, 0));
        let part = index.update_for(&state, &report, knows).unwrap();
        assert_eq!((part.addresses.len(), part.replicas.len()), (2, 1));
    }

    #[test]
    fn an_update_follows_the_groups_that_join_and_leave_a_node() {
        let (mut state, mut index, node) = (cluster(40), PeerIndex::default(), NodeId(2));
        let mut count = |state: &MasterState| {
            let update = index.update_for(state, &report(node), 0);
            update.unwrap().replicas.len()
        };
        assert_eq!(count(&state), 1);
        let group = GroupId(3);
        state.apply(Entry::Place { group, node });
        assert_eq!(count(&state), 3);
        state.apply(Entry::Unplace {
            group,
            replica: state.header.last_replica,
            version: state.header.map_version,
        });
        assert_eq!(count(&state), 1);
    }

    /// The cluster grows past the limit while addresses, replicas and masters change and nodes relay their maps.
    #[test]
    fn after_a_heartbeat_a_node_knows_its_groups_and_all_addresses() {
        for seed in polyfs_seeds::wanted(0..20) {
            let (mut rng, mut state, mut index) =
                (Rng::new(seed), cluster(8), PeerIndex::default());
            let mut maps: BTreeMap<NodeId, (Peers, u64)> = BTreeMap::new();
            for step in 0..2000 {
                let count = state.nodes.len() as u64;
                let (node, other) = (NodeId(1 + rng.below(count)), NodeId(1 + rng.below(count)));
                match rng.below(100) {
                    0 => drop(state.apply(join(count + 1, 0))),
                    1 => drop(state.apply(join(other.0, step))),
                    2 => drop(state.apply(Entry::Place {
                        group: GroupId(rng.below(5)),
                        node,
                    })),
                    3 => index = PeerIndex::default(),
                    _ => {}
                }
                let (theirs, their_version) = maps.get(&other).cloned().unwrap_or_default();
                let (map, knows) = maps.entry(node).or_default();
                let is_relayed = their_version > *knows && rng.below(2) == 0;
                let (update, version) = match is_relayed {
                    true => relay(theirs, their_version, &reported_groups(&report(node))),
                    false => (
                        index
                            .update_for(&state, &report(node), *knows)
                            .unwrap_or_default(),
                        state.header.map_version,
                    ),
                };
                map.addresses.extend(update.addresses);
                map.replicas.extend(update.replicas);
                *knows = version.max(*knows);
                let has_addresses = state
                    .nodes
                    .iter()
                    .all(|(id, it)| map.addresses.get(id) == Some(&it.address));
                let has_groups = state.groups.iter().all(|(id, group)| {
                    group.replicas.values().all(|it| it.node != node)
                        || group
                            .replicas
                            .keys()
                            .all(|it| map.replicas.contains_key(&(*id, *it)))
                });
                assert!(
                    is_relayed || has_addresses && has_groups,
                    "seed {seed}, step {step}: {node} lacks a peer"
                );
            }
        }
    }
}
