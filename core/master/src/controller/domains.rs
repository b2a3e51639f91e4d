//! Groups the nodes into failure domains: machines within zones.
//!
//! Nodes share a machine if they advertise the same host and report no different host names, or if they have the same boot
//! ID. With fewer than three machines, no placement survives the loss of each, and every node counts as a machine.

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::host::Reporter;
use polyfs_schema::ids::NodeId;
use polyfs_schema::planted;

use crate::state::MasterState;

/// With fewer machines or zones, one of them always holds a quorum.
const DOMAINS_MIN: usize = 3;

/// A node's machine and zone, each named by its first node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Domain {
    pub(crate) zone: NodeId,
    pub(crate) machine: NodeId,
}

/// The failure domains of all members.
pub(crate) struct Domains(SortedMap<NodeId, Domain>);

type Machines = SortedMap<NodeId, NodeId>;

impl Domains {
    pub(super) fn new(state: &MasterState, boot_ids: &SortedMap<NodeId, u128>) -> Self {
        let by_host = machines_by_host(state);
        let are_enough = |machines: &Machines| {
            let firsts = machines.iter().filter(|(node, first)| node == first);
            firsts.count() >= DOMAINS_MIN && !planted!("machines_ignored")
        };
        let machines = merge_by_boot_id(&by_host, boot_ids)
            .filter(are_enough)
            .or_else(|| Some(by_host.clone()).filter(are_enough));
        let machine = |node: &NodeId| machines.as_ref().map_or(*node, |it| it[node]);
        // A machine is in the first zone that one of its nodes names.
        let (mut by_name, mut zones) = (SortedMap::new(), SortedMap::new());
        for (id, node) in state.nodes.iter().filter(|(_, it)| !it.zone.is_empty()) {
            let first = || *by_name.entry(&node.zone).or_insert(*id);
            zones.entry(machine(id)).or_insert_with(first);
        }
        // Two hosts act as two zones, so that the loss of either leaves a replica to recover from.
        let has_two_hosts = SortedSet::from_iter(by_host.values()).len() == 2;
        let domain = |id: &NodeId| {
            let machine = machine(id);
            let unnamed = if has_two_hosts { by_host[id] } else { machine };
            let zone = zones.get(&machine).copied().unwrap_or(unnamed);
            (*id, Domain { zone, machine })
        };
        Self(state.nodes.keys().map(domain).collect())
    }

    /// A removed node is a domain of its own.
    pub(crate) fn of(&self, node: NodeId) -> Domain {
        self.0.get(&node).copied().unwrap_or(Domain {
            zone: node,
            machine: node,
        })
    }
}

/// The host of `HOST:PORT`. All loopback addresses are one host.
pub(crate) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    match host.trim_matches(['[', ']']).parse::<core::net::IpAddr>() {
        Ok(address) if address.is_loopback() => "localhost",
        _ => host,
    }
}

fn machines_by_host(state: &MasterState) -> Machines {
    let (mut hosts, mut named, mut machines) =
        (SortedMap::new(), SortedMap::new(), Machines::new());
    for (id, node) in &state.nodes {
        let host = host_of(&node.address);
        let name = state
            .hosts
            .get(&Reporter::Node(*id))
            .map(|it| &it.report.name);
        let (first, first_name) = *hosts.entry(host).or_insert((*id, name));
        // Machines behind one NAT address differ in their names.
        let machine = match name.is_some() && first_name.is_some() && name != first_name {
            true => *named.entry((host, name)).or_insert(*id),
            false => first,
        };
        machines.insert(*id, machine);
    }
    machines
}

/// `None` until every host's boot ID is known, since a partial result would change with each heartbeat.
fn merge_by_boot_id(by_host: &Machines, boot_ids: &SortedMap<NodeId, u128>) -> Option<Machines> {
    let known = boot_ids
        .iter()
        .filter_map(|(node, id)| Some((*by_host.get(node)?, *id)));
    let (known, mut firsts) = (SortedMap::from_iter(known), SortedMap::new());
    let merge = |(node, host): (&NodeId, &NodeId)| {
        Some((*node, *firsts.entry(known.get(host)?).or_insert(*node)))
    };
    by_host.iter().map(merge).collect()
}

/// The most voters, up to `goal`, such that no machine has two and no zone has a quorum. `goal` if three cannot be placed so.
pub(super) fn separable_voters(goal: usize, nodes: impl Iterator<Item = Domain>) -> usize {
    let machines = Vec::from_iter(SortedSet::from_iter(nodes));
    let zones = || machines.chunk_by(|a, b| a.zone == b.zone);
    let fits = |voters: &usize| {
        let has_zones = zones().count() >= DOMAINS_MIN && !planted!("zone_holds_master_quorum");
        let share = if has_zones { voters / 2 } else { *voters };
        zones().map(|zone| zone.len().min(share)).sum::<usize>() >= *voters
    };
    (DOMAINS_MIN..=goal)
        .step_by(2)
        .filter(fits)
        .max()
        .unwrap_or(goal)
}
