//! The model of failure domains: nodes within machines within zones. Placement, policy checks and status all use it.
//!
//! Nodes share a machine if they advertise the same host and do not differ in their identity, or if they have the same boot
//! ID. With fewer than three machines, no placement survives the loss of each, and placement takes every node for a machine.

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::host::Reporter;
use polyfs_schema::ids::NodeId;

use crate::state::MasterState;

/// With fewer machines or zones, one of them always holds a quorum.
pub(crate) const DOMAINS_MIN: usize = 3;

/// What is known about where a node runs.
pub(crate) struct Location<'a> {
    pub(crate) node: NodeId,
    /// Its advertised address.
    pub(crate) address: &'a str,
    /// Empty if it names none.
    pub(crate) zone: &'a str,
    /// Distinguishes the machines behind one NAT address.
    pub(crate) identity: Option<&'a str>,
    pub(crate) boot_id: Option<u128>,
}

/// The machine and the zone that placement sees for a node, each named by one of its nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Domain {
    pub(crate) zone: NodeId,
    pub(crate) machine: NodeId,
}

/// How many other replicas of a group share a node's failure domains. The machine matters more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Crowding {
    pub(crate) machine: usize,
    pub(crate) zone: usize,
}

impl Domain {
    pub(crate) fn crowding(self, others: impl Iterator<Item = Self>) -> Crowding {
        others.fold(Crowding::default(), |sum, other| Crowding {
            machine: sum.machine + usize::from(other.machine == self.machine),
            zone: sum.zone + usize::from(other.zone == self.zone),
        })
    }
}

/// The domain that has several of a group's voters, and without which the others are no quorum. `voters` has the machine of
/// each, or the zone of each.
pub(crate) fn indispensable(voters: impl Iterator<Item = NodeId> + Clone) -> Option<NodeId> {
    let all = voters.clone().count();
    voters.clone().find(|domain| {
        let share = voters.clone().filter(|it| it == domain).count();
        share > 1 && share * 2 >= all
    })
}

/// The failure domains of some nodes. Any other node is a domain of its own.
pub(crate) struct Domains {
    placed: SortedMap<NodeId, Domain>,
    /// Unlike [`Domain::machine`], this never divides a machine.
    physical: Machines,
}

/// The first node of each node's machine.
type Machines = SortedMap<NodeId, NodeId>;

impl Domains {
    /// The domains of the members that may vote. A host name identifies a machine, because a recorded boot ID may be stale.
    pub(crate) fn of_members(state: &MasterState, boot_ids: &SortedMap<NodeId, u128>) -> Self {
        let name = |id| state.hosts.get(&Reporter::Node(id));
        let locations = state.voting_nodes().map(|(id, node)| Location {
            node: id,
            address: &node.address,
            zone: &node.zone,
            identity: name(id).map(|it| it.report.name.as_str()),
            boot_id: boot_ids.get(&id).copied(),
        });
        Self::new(&Vec::from_iter(locations))
    }

    pub(crate) fn new(nodes: &[Location<'_>]) -> Self {
        let by_host = machines_by_host(nodes);
        let (physical, is_complete) = merge_by_boot_id(nodes, &by_host);
        let are_enough = |it: &&Machines| count(it) >= DOMAINS_MIN;
        // A partial merge would change with each heartbeat.
        let merged = is_complete.then_some(&physical);
        let machines = merged.into_iter().chain([&by_host]).find(are_enough);
        let machine = |node: NodeId| machines.map_or(node, |it| it[&node]);
        // Two hosts act as two zones, so that the loss of either leaves a replica to recover from.
        let has_two_hosts = count(&by_host) == 2;
        let host = |node: NodeId| match has_two_hosts {
            true => by_host[&node],
            false => machine(node),
        };
        // A machine is in the first zone that one of its nodes names.
        let (mut by_name, mut of_machine, mut of_host) =
            (SortedMap::new(), Machines::new(), Machines::new());
        for it in nodes.iter().filter(|it| !it.zone.is_empty()) {
            let first = || *by_name.entry(it.zone).or_insert(it.node);
            let zone = *of_machine.entry(machine(it.node)).or_insert_with(first);
            of_host.entry(host(it.node)).or_insert(zone);
        }
        let domain = |it: &Location<'_>| {
            let (machine, host) = (machine(it.node), host(it.node));
            let named = of_machine.get(&machine).or_else(|| of_host.get(&host));
            let zone = named.copied().unwrap_or(host);
            (it.node, Domain { zone, machine })
        };
        let placed = nodes.iter().map(domain).collect();
        Self { placed, physical }
    }

    pub(crate) fn of(&self, node: NodeId) -> Domain {
        self.placed.get(&node).copied().unwrap_or(Domain {
            zone: node,
            machine: node,
        })
    }

    /// The first node on a node's machine, however few machines there are.
    pub(crate) fn physical_machine(&self, node: NodeId) -> NodeId {
        self.physical.get(&node).copied().unwrap_or(node)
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

fn count(machines: &Machines) -> usize {
    let firsts = machines.iter().filter(|(node, first)| node == first);
    firsts.count()
}

fn machines_by_host<'a>(nodes: &[Location<'a>]) -> Machines {
    let (mut hosts, mut others) = (SortedMap::new(), SortedMap::new());
    let machine = |it: &Location<'a>| {
        let host = host_of(it.address);
        let (first, identity) = *hosts.entry(host).or_insert((it.node, it.identity));
        match it.identity.zip(identity).is_some_and(|(a, b)| a != b) {
            true => (
                it.node,
                *others.entry((host, it.identity)).or_insert(it.node),
            ),
            false => (it.node, first),
        }
    };
    nodes.iter().map(machine).collect()
}

/// Also returns whether the boot ID of every host is known.
fn merge_by_boot_id(nodes: &[Location<'_>], by_host: &Machines) -> (Machines, bool) {
    let known = nodes
        .iter()
        .filter_map(|it| Some((by_host[&it.node], it.boot_id?)));
    let (known, mut firsts) = (SortedMap::from_iter(known), SortedMap::new());
    let merge = |(node, host): (&NodeId, &NodeId)| match known.get(host) {
        Some(id) => (*node, *firsts.entry(id).or_insert(*node)),
        None => (*node, *host),
    };
    let merged = by_host.iter().map(merge).collect();
    (merged, known.len() == count(by_host))
}

/// The machines and zones that a set of nodes offers to a group.
#[derive(Clone, Debug)]
pub(crate) struct Topology {
    pub(crate) machines: usize,
    pub(crate) zones: usize,
    /// The most voters that fit on separate machines, with one, two or three in each zone.
    seats: [usize; 3],
}

impl Topology {
    pub(crate) fn new(nodes: impl Iterator<Item = Domain>) -> Self {
        let machines = Vec::from_iter(SortedSet::from_iter(nodes));
        let zones = || machines.chunk_by(|a, b| a.zone == b.zone);
        Self {
            machines: machines.len(),
            zones: zones().count(),
            seats: [1, 2, 3].map(|share| zones().map(|it| it.len().min(share)).sum()),
        }
    }

    /// Whether so many voters fit on separate machines in such a way that any zone may fail.
    pub(crate) fn survives_any_zone(&self, voters: usize) -> bool {
        let seats = (voters / 2)
            .checked_sub(1)
            .and_then(|it| self.seats.get(it));
        self.zones >= DOMAINS_MIN && seats.is_some_and(|it| *it >= voters)
    }

    /// Whether so many voters fit on separate machines, and survive each failure that three would.
    pub(crate) fn separates(&self, voters: usize) -> bool {
        let has_zones = self.zones >= DOMAINS_MIN;
        match has_zones && voters >= DOMAINS_MIN {
            true => self.survives_any_zone(voters),
            false => self.machines >= voters,
        }
    }

    /// The most voters up to `wanted` that it [separates](Self::separates). Three are never worse than one.
    pub(crate) fn voters_max(&self, wanted: usize) -> usize {
        let mut counts = (DOMAINS_MIN..=wanted).rev().filter(|it| it % 2 == 1);
        let most = counts.find(|it| self.separates(*it));
        most.unwrap_or(wanted.min(DOMAINS_MIN))
    }

    /// Whether one of a group's `replicas` may be placed with this crowding: they share a domain only if there are too few.
    pub(crate) fn allows(&self, replicas: usize, crowding: Crowding) -> bool {
        let zone_share = if self.zones >= replicas {
            1
        } else if self.survives_any_zone(replicas) {
            replicas / 2
        } else {
            replicas
        };
        (crowding.machine == 0 || self.machines < replicas) && crowding.zone < zone_share.max(1)
    }

    /// Whether a group depends on its zones more than it would in `other`.
    pub(crate) fn is_narrower_than(&self, other: &Self) -> bool {
        self.zones < other.zones.min(DOMAINS_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each node as its address, its zone and its boot ID.
    fn domains(nodes: &[(&'static str, &'static str, u128)]) -> Domains {
        let location =
            |((address, zone, boot_id), id): (&(&'static str, &'static str, u128), u64)| Location {
                node: NodeId(id),
                address,
                zone,
                identity: None,
                boot_id: Some(*boot_id),
            };
        Domains::new(&Vec::from_iter(nodes.iter().zip(1..).map(location)))
    }

    #[test]
    fn a_node_without_a_zone_is_in_that_of_its_machine() {
        let nodes = [
            ("a:1", "", 1),
            ("a:2", "x", 1),
            ("b:1", "y", 2),
            ("c:1", "", 3),
        ];
        for count in [3, 4] {
            let domains = domains(&nodes[..count]);
            let zones = [1, 2, 3].map(|id| domains.of(NodeId(id)).zone.0);
            assert_eq!(zones, [2, 2, 3], "{count} nodes");
            assert_eq!(domains.physical_machine(NodeId(2)), NodeId(1));
        }
    }

    #[test]
    fn more_voters_are_used_only_where_they_survive_more() {
        for (zones, most) in [
            (&[3, 1, 1][..], 3),
            (&[2, 2, 1], 5),
            (&[5, 2, 1], 5),
            (&[3, 3, 1], 7),
            (&[4, 1, 1, 1], 5),
            (&[4, 1], 5),
            (&[1, 1], 3),
        ] {
            let machines = (zones.iter().zip(0..)).flat_map(|(count, zone)| {
                (0..*count).map(move |it| Domain {
                    zone: NodeId(zone),
                    machine: NodeId(zone * 10 + it),
                })
            });
            // A second disk in each machine changes nothing.
            let topology = Topology::new(machines.clone().chain(machines));
            assert_eq!(topology.voters_max(7), most, "{zones:?}");
            assert_eq!(topology.voters_max(1), 1);
        }
    }
}
