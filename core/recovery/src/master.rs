//! The master's state of a recovered cluster, apart from its groups: nodes, sessions and ID counters.

use alloc::string::String;
use alloc::vec::Vec;

use polyfs_master::entry::Entry;
use polyfs_master::events::Topic;
use polyfs_master::state::{BootstrapNode, MasterState, Node, Session};
use polyfs_region::offline;
use polyfs_schema::codec;
use polyfs_schema::ids::{ClusterId, VolumeId};
use polyfs_schema::messages::{Action, Cause};
use polyfs_schema::place::Ino;
use polyfs_schema::recovery::{is_related, successor, supersedes};
use polyfs_schema::time::Timestamp;

use super::survivors::Survivor;
use super::{Inventory, PlanError, digest};

/// The state to start from when no replica of the master group survived.
pub(super) fn blank(survivor: &Inventory, root: Ino) -> MasterState {
    let founder = BootstrapNode {
        store: survivor.store,
        boot: survivor.boot,
        process: 0,
        address: String::new(),
        zone: String::new(),
        capacity: 0,
    };
    let mut state = MasterState::found(survivor.cluster, founder, root);
    state.level = survivor.level;
    state.nodes.clear();
    state.groups.clear();
    state
}

/// The new cluster ID. Generations may be mixed, after a recovery that reached only some of its survivors.
pub(super) fn next_cluster(
    old: &MasterState,
    survivors: &[Survivor<'_>],
) -> Result<ClusterId, PlanError> {
    let mut newest = old.header.cluster;
    let mut fingerprint = Vec::new();
    for opened in survivors {
        let survivor = opened.inventory;
        if !is_related(survivor.cluster, newest) {
            return Err(PlanError::OtherCluster(newest, survivor.cluster));
        }
        let member = old.nodes.get(&survivor.node);
        let is_member = member.is_some_and(|node| node.store == survivor.store);
        if survivor.cluster != old.header.cluster && !is_member {
            return Err(PlanError::Fenced(survivor.node));
        }
        if supersedes(survivor.cluster, newest) {
            newest = survivor.cluster;
        }
        fingerprint.push(opened.fingerprint);
    }
    Ok(successor(newest, digest(&codec::encode(&fingerprint))))
}

/// The survivors are the only nodes, every session has ended, and no ID that a survivor knows is issued again.
pub(super) fn restart(
    old: &MasterState,
    cluster: ClusterId,
    survivors: &[Survivor<'_>],
    root: Ino,
) -> Result<MasterState, PlanError> {
    let mut state = old.clone();
    state.header.cluster = cluster;
    state.header.wrote = true;
    state.header.map_version += 1;
    state.groups.clear();
    state.moves.clear();
    state.dead.clear();
    state.occupants.clear();
    // The regions may have lost what a copy has done.
    state.catalog.forget_copy_progress();
    state.nodes.clear();
    let stores = old.nodes.iter().map(|(id, node)| (*id, node.store));
    state.removed.extend(stores);
    for session in state.sessions.values_mut() {
        session.ended = true;
    }
    for opened in survivors {
        let survivor = opened.inventory;
        state.removed.remove(&survivor.node);
        state.nodes.insert(survivor.node, node(old, survivor));
        state.level = state.level.max(survivor.level);
        let header = &mut state.header;
        let nodes = survivor.addresses.keys().chain([&survivor.node]);
        header.last_node = nodes.copied().fold(header.last_node, Ord::max);
        header.last_group = header.last_group.max(survivor.highest.0);
        header.last_replica = header.last_replica.max(survivor.highest.1);
        for extract in &opened.extracts {
            let (alive, highest) = offline::sessions(extract)?;
            header.last_session = header.last_session.max(highest);
            for id in alive {
                state.sessions.entry(id).or_insert(Session {
                    volume: VolumeId(1),
                    root,
                    read_only: false,
                    nonce: 0,
                    ended: true,
                });
            }
        }
    }
    Ok(state)
}

fn node(old: &MasterState, survivor: &Inventory) -> Node {
    let known = old.nodes.get(&survivor.node);
    let address = survivor.addresses.get(&survivor.node);
    let address = address.or(known.map(|node| &node.address));
    Node {
        store: survivor.store,
        boot: survivor.boot,
        process: 0,
        address: address.cloned().unwrap_or_default(),
        zone: known.map(|node| node.zone.clone()).unwrap_or_default(),
        capacity: known.map_or(0, |node| node.capacity),
        draining: false,
    }
}

/// Records the recovery for `polyfs events`, after the last surviving event and change.
pub(super) fn record_event(state: &mut MasterState, old: ClusterId, last_change: Timestamp) {
    let times = state.events.values().map(|event| event.at);
    let at = times.fold(last_change, Ord::max);
    let action = Action::ClusterRecovered { previous: old };
    let event = Entry::event(Topic::Operator, &action, &Cause::Recovery);
    state.apply_all(at, alloc::vec![event]);
}
