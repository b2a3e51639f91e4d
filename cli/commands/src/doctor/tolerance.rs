//! Which nodes, machines and zones may fail now, with every group keeping its quorum and every sealed block readable.

use std::collections::BTreeMap;

use polyfs_master::tolerance::broken_quorums;
use polyfs_schema::diagnosis::Quorum;
use polyfs_schema::ids::NodeId;
use serde_json::{Value, json};

use super::facts::{Facts, Node};
use super::finding::list;

/// Running nodes that fail together.
pub(super) struct Domain {
    pub(super) name: String,
    pub(super) nodes: Vec<NodeId>,
    /// Whether it may fail while all others keep running.
    pub(super) may_fail: bool,
}

pub(crate) struct Tolerance {
    nodes: Vec<Domain>,
    pub(super) machines: Vec<Domain>,
    pub(super) zones: Vec<Domain>,
    /// How many machines may fail at once, whichever they are.
    failures: usize,
    is_estimate: bool,
}

impl Tolerance {
    pub(crate) fn of(facts: &Facts) -> Self {
        // The master takes seconds to notice a failure, so only nodes that have just responded count.
        let running: Vec<&Node> = facts
            .nodes
            .iter()
            .filter(|it| it.response.is_some())
            .collect();
        let ids: Vec<NodeId> = running.iter().map(|it| it.id).collect();
        let is_available = facts.is_available();
        let survives = |quorum: &Quorum, lost: usize| {
            is_available && votes(quorum, &ids) >= quorum.needed + lost
        };
        let domains = |key_and_name: &dyn Fn(&Node) -> (String, String)| {
            let mut all = BTreeMap::new();
            for node in &running {
                let (key, name) = key_and_name(node);
                all.entry(key).or_insert((name, Vec::new())).1.push(node.id);
            }
            let domain = |(name, nodes): (String, Vec<NodeId>)| Domain {
                may_fail: is_available
                    && broken_quorums(&facts.quorums, &ids, &nodes)
                        .next()
                        .is_none(),
                name,
                nodes,
            };
            let mut all: Vec<_> = all.into_values().map(domain).collect();
            all.sort_by_key(|it| it.nodes[0]);
            all
        };
        let machines = domains(&|node| machine(node, &running));
        let failures = facts.quorums.iter().map(|quorum| {
            let mut shares: Vec<_> = machines.iter().map(|it| votes(quorum, &it.nodes)).collect();
            shares.sort_unstable();
            let worst_loss = |count| shares.iter().rev().take(count).sum();
            (1..=shares.len())
                .take_while(|count| survives(quorum, worst_loss(*count)))
                .count()
        });
        let mut zones = domains(&|node| (node.zone.clone(), node.zone.clone()));
        zones.retain(|zone| !zone.name.is_empty());
        Self {
            failures: failures.min().unwrap_or(0),
            nodes: domains(&|node| (node.id.to_string(), node.id.to_string())),
            machines,
            zones,
            is_estimate: facts.is_estimate,
        }
    }

    /// Whether the domain is critical although none of its nodes is.
    pub(super) fn is_concentrated(&self, domain: &Domain) -> bool {
        let mut inside = self
            .nodes
            .iter()
            .filter(|it| domain.nodes.contains(&it.nodes[0]));
        !domain.may_fail && inside.all(|it| it.may_fail)
    }

    pub(super) fn summary(&self) -> String {
        let names = |all: &[Domain], may_fail: bool| {
            // Cloned virtual machines often share a host name.
            let label =
                |domain: &Domain| match all.iter().filter(|it| it.name == domain.name).count() {
                    1 => domain.name.clone(),
                    _ => format!("{} ({})", domain.name, list(&domain.nodes)),
                };
            let names = all.iter().filter(|it| it.may_fail == may_fail).map(label);
            names.collect::<Vec<_>>().join(", ")
        };
        let (spare, critical) = (names(&self.machines, true), names(&self.machines, false));
        let mut text = match self.failures {
            1 => "Any one machine may fail now.".into(),
            count @ 2.. => format!("Any {count} machines may fail now."),
            0 if !spare.is_empty() => format!("One machine may fail now, but not {critical}."),
            0 if !self.nodes.is_empty() && self.nodes.iter().all(|it| it.may_fail) => {
                "Any one node may fail now, but no whole machine.".into()
            }
            0 => return "No machine may fail now.".into(),
        };
        let critical = names(&self.zones, false);
        if !critical.is_empty() {
            text += &format!(" Zones that must not fail: {critical}.");
        } else if !self.zones.is_empty() && self.failures > 0 {
            text += " So may any one zone instead.";
        }
        if self.is_estimate {
            text += " This assumes that all replicas are caught up.";
        }
        text
    }

    pub(crate) fn to_json(&self) -> Value {
        let node = |it: &Domain| json!({ "id": it.nodes[0].0, "may_fail": it.may_fail });
        let domain = |it: &Domain| {
            let nodes: Value = it.nodes.iter().map(|node| node.0).collect();
            json!({ "name": it.name, "nodes": nodes, "may_fail": it.may_fail })
        };
        json!({
            "summary": self.summary(),
            "failures": self.failures,
            "exact": !self.is_estimate,
            "nodes": self.nodes.iter().map(node).collect::<Value>(),
            "machines": self.machines.iter().map(domain).collect::<Value>(),
            "zones": self.zones.iter().map(domain).collect::<Value>(),
        })
    }
}

fn votes(quorum: &Quorum, nodes: &[NodeId]) -> usize {
    quorum.voters.iter().filter(|it| nodes.contains(it)).count()
}

/// All loopback addresses are one host.
fn host_of(node: &Node) -> &str {
    let (host, _) = node.host_and_port();
    match host.parse::<std::net::IpAddr>() {
        Ok(address) if address.is_loopback() => "localhost",
        _ => host,
    }
}

/// The key and name of a node's machine. A node that reports none shares that of a node with the same host address.
fn machine(node: &Node, all: &[&Node]) -> (String, String) {
    let host = host_of(node);
    let reported = |node: &Node| {
        let diagnosis = node.diagnosis()?;
        Some((
            diagnosis.machine?.to_string(),
            diagnosis.host.as_deref().unwrap_or(host).to_owned(),
        ))
    };
    let mut neighbours = all.iter().filter(|it| host_of(it) == host);
    let found = reported(node).or_else(|| neighbours.find_map(|it| reported(it)));
    found.unwrap_or_else(|| (host.into(), host.into()))
}
