//! Decides which nodes, machines and zones may stop now.
//!
//! Everything that must stay available is a [`Quorum`]: each Raft group, each stripe of sealed blocks, and the waypoints.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;

use polyfs_collections::{CompactCollect as _, CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::diagnosis::{Diagnosis, Quorum};
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::{Name, RefusalReason};
use polyfs_schema::relay::{Endpoint, Routes};

use crate::controller::abridged;
use crate::domains::{Domains, Location, host_of};

/// A node that has just responded. The master's view is not enough, since it takes seconds to notice a failure.
#[derive(Clone, Debug)]
pub struct RunningNode {
    /// Its ID.
    pub id: NodeId,
    /// Its advertised address.
    pub address: String,
    zone: String,
    boot_id: Option<u128>,
    host_name: Option<String>,
}

impl RunningNode {
    /// A node may have sent no diagnosis.
    #[must_use]
    pub fn new(id: NodeId, address: &str, zone: &str, diagnosis: Option<&Diagnosis>) -> Self {
        Self {
            id,
            address: address.into(),
            zone: zone.into(),
            boot_id: diagnosis.and_then(|it| it.machine),
            host_name: diagnosis.and_then(|it| it.host.clone()),
        }
    }
}

/// Running nodes that fail together.
#[derive(Clone, Debug)]
pub struct FailureDomain {
    /// The node's ID, the machine's host name, or the zone.
    pub name: String,
    /// Its nodes; at least one.
    pub nodes: Vec<NodeId>,
    /// Whether it may stop while all others keep running.
    pub may_fail: bool,
}

/// Two processes that reach each other only through a relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayedPair {
    /// One end; of two nodes, that with the lower ID.
    pub node: NodeId,
    /// The other end.
    pub peer: Endpoint,
    /// The relay in use.
    pub relay: NodeId,
    /// The nodes that are directly connected to both ends, including that one.
    pub relays: BTreeSet<NodeId>,
}

impl RelayedPair {
    fn has_end_in(&self, nodes: &[NodeId]) -> bool {
        let is_end = |it: &NodeId| *it == self.node || self.peer == Endpoint::Node(*it);
        nodes.iter().any(is_end)
    }
}

/// What a cluster depends on at one moment. By default nothing is known, and nothing may stop.
#[derive(Clone, Debug, Default)]
pub struct Tolerance {
    running: Vec<RunningNode>,
    /// With only the running nodes as voters.
    quorums: Vec<Quorum>,
    /// The address of one waypoint, and the nodes on the hosts of all.
    waypoints: Option<(String, Quorum)>,
    cut_links: Vec<(NodeId, NodeId)>,
    relayed: Vec<RelayedPair>,
    /// The volumes with one replica, and the running nodes that each depends on.
    unreplicated: Vec<(String, Vec<NodeId>)>,
    is_estimate: bool,
}

impl Tolerance {
    /// `quorums` are empty if the cluster is unavailable. They are an estimate if they may include lagging voters.
    #[must_use]
    pub fn new(running: Vec<RunningNode>, mut quorums: Vec<Quorum>, is_estimate: bool) -> Self {
        let ids = SortedSet::from_iter(running.iter().map(|it| it.id));
        for quorum in &mut quorums {
            quorum.voters.retain(|it| ids.contains(it));
        }
        Self {
            running,
            quorums,
            waypoints: None,
            cut_links: Vec::new(),
            relayed: Vec::new(),
            unreplicated: Vec::new(),
            is_estimate,
        }
    }

    /// Records that two nodes cannot reach each other, so that only one of them counts towards a quorum.
    pub fn cut_link(&mut self, one: NodeId, other: NodeId) {
        self.cut_links.push((one, other));
    }

    /// Records how each running node is connected to its peers.
    pub fn set_routes(&mut self, routes: &BTreeMap<NodeId, Routes>) {
        let mut pairs = SortedMap::new();
        for (node, report) in routes {
            for (peer, relay) in &report.relayed {
                let ends = match peer {
                    Endpoint::Node(peer) => (*node.min(peer), Endpoint::Node(*node.max(peer))),
                    Endpoint::Client(_) => (*node, peer.clone()),
                };
                pairs.entry(ends).or_insert(*relay);
            }
        }
        let pair = |((node, peer), relay): ((NodeId, Endpoint), NodeId)| {
            let reaches_both = |report: &Routes| {
                report.direct.contains(&Endpoint::Node(node)) && report.direct.contains(&peer)
            };
            let able = routes.iter().filter(|(_, report)| reaches_both(report));
            RelayedPair {
                relays: able.map(|(id, _)| *id).chain([relay]).compact_collect(),
                node,
                peer,
                relay,
            }
        };
        self.relayed = pairs.into_iter().map(pair).collect();
    }

    /// The pairs that depend on a relay.
    #[must_use]
    pub fn relayed(&self) -> &[RelayedPair] {
        &self.relayed
    }

    fn check_relays(&self, stopping: &[NodeId]) -> Result<(), RefusalReason> {
        let is_cut = |pair: &&RelayedPair| {
            !pair.has_end_in(stopping) && pair.relays.iter().all(|it| stopping.contains(it))
        };
        self.relayed.iter().find(is_cut).map_or(Ok(()), |pair| {
            let node = pair.node;
            Err(match pair.peer {
                Endpoint::Node(peer) => RefusalReason::StopsSoleRelay { node, peer },
                Endpoint::Client(_) => RefusalReason::StopsSoleClientRelay { node },
            })
        })
    }

    /// Records the nodes that have the only replica of some of a volume's data.
    pub fn add_unreplicated(&mut self, volume: String, nodes: &BTreeSet<NodeId>) {
        let running = Vec::from_iter(
            nodes
                .iter()
                .copied()
                .filter(|id| self.running.iter().any(|it| it.id == *id)),
        );
        if !running.is_empty() {
            self.unreplicated.push((volume, running));
        }
    }

    /// The volumes with one replica, and the running nodes that each depends on.
    #[must_use]
    pub fn unreplicated(&self) -> &[(String, Vec<NodeId>)] {
        &self.unreplicated
    }

    fn check_unreplicated(&self, stopping: &[NodeId]) -> Result<(), RefusalReason> {
        let affected = self
            .unreplicated
            .iter()
            .filter(|(_, nodes)| nodes.iter().any(|it| stopping.contains(it)));
        let volumes = abridged(affected.map(|(name, _)| Name(name.clone())).collect());
        match volumes.named.is_empty() {
            true => Ok(()),
            false => Err(RefusalReason::StopsSoleReplica { volumes }),
        }
    }

    /// The voters that remain, and that all reach each other.
    fn remaining(&self, quorum: &Quorum, stopping: &[NodeId]) -> Quorum {
        let mut rest = quorum.clone();
        rest.voters.retain(|it| !stopping.contains(it));
        for (one, other) in &self.cut_links {
            if rest.voters.contains(one) {
                rest.voters.remove(other);
            }
        }
        rest
    }

    /// Records the waypoints that respond, each with the nodes on its host. It is assumed to stop with the last of them.
    pub fn set_waypoints(&mut self, waypoints: &[(String, Vec<NodeId>)]) {
        let are_beside_nodes = waypoints.iter().all(|(_, nodes)| !nodes.is_empty());
        let voters = waypoints
            .iter()
            .flat_map(|it| &it.1)
            .copied()
            .compact_collect();
        let last = waypoints.last().filter(|_| are_beside_nodes);
        self.waypoints = last.map(|it| (it.0.clone(), Quorum { voters, needed: 1 }));
    }

    /// The nodes that have responded.
    #[must_use]
    pub fn running(&self) -> &[RunningNode] {
        &self.running
    }

    /// Whether the master is too old to say which voters are caught up.
    #[must_use]
    pub const fn is_estimate(&self) -> bool {
        self.is_estimate
    }

    /// Checks that these nodes may stop together.
    ///
    /// # Errors
    /// The first obstacle. An estimate never suffices.
    pub fn check(&self, stopping: &[NodeId]) -> Result<(), RefusalReason> {
        if self.is_estimate || !self.keeps_quorums(&[]) {
            Err(RefusalReason::StateUnknown)
        } else if !self.keeps_quorums(stopping) {
            Err(RefusalReason::StopLosesQuorum)
        } else {
            self.check_relays(stopping)?;
            self.check_unreplicated(stopping)?;
            self.check_waypoints(stopping)
        }
    }

    /// The part of [`Self::check`] that concerns the waypoints.
    ///
    /// # Errors
    /// If none would remain.
    pub fn check_waypoints(&self, stopping: &[NodeId]) -> Result<(), RefusalReason> {
        match &self.waypoints {
            Some((address, quorum)) if !survives(quorum, votes(quorum, stopping)) => {
                let address = address.clone();
                Err(RefusalReason::LastWaypoint { address })
            }
            _ => Ok(()),
        }
    }

    /// Whether all groups and sealed blocks stay available without these nodes, except for volumes with one replica.
    #[must_use]
    pub fn keeps_quorums(&self, stopping: &[NodeId]) -> bool {
        let is_kept = |quorum| survives(&self.remaining(quorum, stopping), 0);
        !self.quorums.is_empty() && self.quorums.iter().all(is_kept)
    }

    /// Whether data depends on the domain, although it depends on none of its nodes.
    #[must_use]
    pub fn is_concentrated(&self, domain: &FailureDomain) -> bool {
        let mut nodes = domain.nodes.iter();
        !self.keeps_quorums(&domain.nodes) && nodes.all(|it| self.keeps_quorums(&[*it]))
    }

    /// How many machines may fail at once, whichever they are. Volumes with one replica do not count.
    #[must_use]
    pub fn failures(&self) -> usize {
        let machines = self.machines();
        let spare = |quorum: &Quorum| {
            let mut shares = Vec::from_iter(machines.iter().map(|it| votes(quorum, &it.nodes)));
            shares.compact_sort();
            let worst_loss = |count| shares.iter().rev().take(count).sum();
            (1..=shares.len())
                .take_while(|count| survives(quorum, worst_loss(*count)))
                .count()
        };
        let of_data = self
            .quorums
            .iter()
            .map(|it| spare(&self.remaining(it, &[])))
            .min()
            .unwrap_or(0);
        // A relay on the machine of an end fails only together with that end.
        let spare_relays = |pair: &RelayedPair| {
            let (voters, needed) = (pair.relays.clone(), 1);
            let relays = Quorum { voters, needed };
            let mut ends = machines.iter().filter(|it| pair.has_end_in(&it.nodes));
            ends.all(|it| votes(&relays, &it.nodes) == 0)
                .then(|| spare(&relays))
        };
        let of_waypoints = self.waypoints.as_ref().map(|it| spare(&it.1));
        let of_relays = self.relayed.iter().filter_map(spare_relays);
        of_relays.chain(of_waypoints).fold(of_data, usize::min)
    }

    /// Each running node.
    #[must_use]
    pub fn nodes(&self) -> Vec<FailureDomain> {
        self.group(&|node| node, &|first| Some(first.id.to_string()))
    }

    /// The machines of the running nodes. A node without a boot ID has that of another node at its host address.
    #[must_use]
    pub fn machines(&self) -> Vec<FailureDomain> {
        let domains = self.domains();
        self.group(&|node| domains.physical_machine(node), &|first| {
            let name = first
                .host_name
                .as_deref()
                .filter(|_| first.boot_id.is_some());
            Some(name.unwrap_or(host_of(&first.address)).into())
        })
    }

    /// The named zones of the running nodes. A node without a zone is in that of its machine.
    #[must_use]
    pub fn zones(&self) -> Vec<FailureDomain> {
        let domains = self.domains();
        self.group(&|node| domains.of(node).zone, &|first| {
            Some(first.zone.clone()).filter(|it| !it.is_empty())
        })
    }

    /// These boot IDs are current, so they also identify the machines.
    fn domains(&self) -> Domains {
        let identities = self.running.iter().map(|it| Some(it.boot_id?.to_string()));
        let identities = Vec::from_iter(identities);
        let locations = (self.running.iter().zip(&identities)).map(|(it, identity)| Location {
            node: it.id,
            address: &it.address,
            zone: &it.zone,
            identity: identity.as_deref(),
            boot_id: it.boot_id,
        });
        Domains::new(&Vec::from_iter(locations))
    }

    /// Groups the running nodes by the node that stands for their domain. A domain without a name is left out.
    fn group(
        &self,
        first_of: &dyn Fn(NodeId) -> NodeId,
        name_of: &dyn Fn(&RunningNode) -> Option<String>,
    ) -> Vec<FailureDomain> {
        let mut members = SortedMap::<_, Vec<_>>::new();
        for node in &self.running {
            members.entry(first_of(node.id)).or_default().push(node.id);
        }
        let all = (self.running.iter()).filter_map(|it| {
            let nodes = members.remove(&it.id)?;
            Some((name_of(it)?, nodes))
        });
        let domain = |(name, nodes): (String, Vec<NodeId>)| FailureDomain {
            may_fail: self.keeps_quorums(&nodes)
                && self.check_relays(&nodes).is_ok()
                && self.check_waypoints(&nodes).is_ok()
                && self.check_unreplicated(&nodes).is_ok(),
            name,
            nodes,
        };
        all.map(domain).collect()
    }
}

fn votes(quorum: &Quorum, nodes: &[NodeId]) -> usize {
    quorum.voters.iter().filter(|it| nodes.contains(it)).count()
}

fn survives(quorum: &Quorum, lost_votes: usize) -> bool {
    quorum.voters.len() >= quorum.needed + lost_votes
}

#[cfg(test)]
mod tests {
    use alloc::{format, vec};

    use super::*;

    fn three_machines() -> Tolerance {
        let ids = [1, 2, 3].map(NodeId);
        let running = ids.map(|id| RunningNode::new(id, &format!("{id}:1"), "", None));
        let (voters, needed) = (ids.into(), 2);
        Tolerance::new(running.into(), vec![Quorum { voters, needed }], false)
    }

    fn may_fail(tolerance: &Tolerance) -> Vec<bool> {
        let machines = tolerance.machines();
        for machine in &machines {
            assert_eq!(machine.may_fail, tolerance.check(&machine.nodes).is_ok());
        }
        assert_eq!(
            tolerance.failures() > 0,
            machines.iter().all(|it| it.may_fail)
        );
        machines.iter().map(|it| it.may_fail).collect()
    }

    #[test]
    fn the_host_of_the_last_waypoint_must_stay() {
        let mut tolerance = three_machines();
        let beside = |nodes: &[u64]| (String::new(), nodes.iter().copied().map(NodeId).collect());
        tolerance.set_waypoints(&[beside(&[2])]);
        assert_eq!(may_fail(&tolerance), [true, false, true]);
        for second in [beside(&[3]), beside(&[])] {
            tolerance.set_waypoints(&[beside(&[2]), second]);
            assert_eq!(may_fail(&tolerance), [true; 3]);
        }
    }

    #[test]
    fn the_node_between_the_ends_of_a_broken_link_must_stay() {
        let mut tolerance = three_machines();
        tolerance.cut_link(NodeId(2), NodeId(3));
        assert_eq!(may_fail(&tolerance), [false, true, true]);
    }

    #[test]
    fn a_relay_must_stay_unless_another_node_reaches_both_ends() {
        let [n1, n2, n3] = [1, 2, 3].map(NodeId);
        let client = Endpoint::Client("10.0.0.9".into());
        let mut routes = BTreeMap::from([n1, n2, n3].map(|id| (id, Routes::default())));
        let mut tolerance = three_machines();
        routes.get_mut(&n1).unwrap().relayed = [(client.clone(), n2)].into();
        tolerance.set_routes(&routes);
        assert_eq!(may_fail(&tolerance), [true, false, true]);
        let refusal = RefusalReason::StopsSoleClientRelay { node: n1 };
        assert_eq!(tolerance.check(&[n2]), Err(refusal));

        routes.get_mut(&n3).unwrap().direct = [client, Endpoint::Node(n1)].into();
        tolerance.set_routes(&routes);
        assert_eq!(may_fail(&tolerance), [true; 3]);

        // Both ends report the same pair.
        routes.get_mut(&n1).unwrap().relayed = [(Endpoint::Node(n2), n3)].into();
        routes.get_mut(&n2).unwrap().relayed = [(Endpoint::Node(n1), n3)].into();
        tolerance.set_routes(&routes);
        assert_eq!(tolerance.relayed().len(), 1);
        assert_eq!(may_fail(&tolerance), [true, true, false]);
    }

    #[test]
    fn a_volume_with_one_replica_is_named_unless_more_is_at_stake() {
        let mut tolerance = three_machines();
        tolerance.add_unreplicated("scratch".into(), &[NodeId(2), NodeId(4)].into());
        let volumes = abridged(vec![Name("scratch".into())]);
        assert_eq!(
            tolerance.check(&[NodeId(2)]),
            Err(RefusalReason::StopsSoleReplica { volumes })
        );
        assert_eq!(
            tolerance.check(&[NodeId(1), NodeId(2)]),
            Err(RefusalReason::StopLosesQuorum)
        );
        assert_eq!(tolerance.check(&[NodeId(1), NodeId(4)]), Ok(()));
        assert!(!tolerance.nodes()[1].may_fail);
    }

    #[test]
    fn a_zone_includes_all_disks_of_its_machines() {
        let nodes = [("a:1", ""), ("a:2", "x"), ("b:1", "y"), ("c:1", "z")];
        let running = (nodes.iter().zip(1..))
            .map(|((address, zone), id)| RunningNode::new(NodeId(id), address, zone, None));
        let (voters, needed) = ([1, 2, 3].map(NodeId).into(), 2);
        let tolerance = Tolerance::new(running.collect(), vec![Quorum { voters, needed }], false);
        let zones = tolerance.zones();
        let zones = Vec::from_iter(zones.iter().map(|it| (it.name.as_str(), it.may_fail)));
        assert_eq!(zones, [("x", false), ("y", true), ("z", true)]);
    }

    #[test]
    fn nothing_may_stop_without_exact_quorums() {
        let mut estimate = three_machines();
        estimate.is_estimate = true;
        for tolerance in [estimate, Tolerance::default()] {
            assert_eq!(
                tolerance.check(&[NodeId(1)]),
                Err(RefusalReason::StateUnknown)
            );
        }
    }
}
