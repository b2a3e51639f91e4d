//! Checks that the nodes and waypoints respond, and the links between nodes, as the nodes measure them.

use std::time::Duration;

use polyfs_cli_support::format::counted;
use polyfs_master::status::NodeState;
use polyfs_schema::relay::Endpoint;

use super::code::{Check, Code};
use super::{Finding, Severity};
use crate::advice::{FIX_RELAYED_LINK, Remedy, shell_word};
use crate::status::facts::{Facts, Node};

const ROUND_TRIP_MAX: Duration = Duration::from_millis(50);

pub(super) fn waypoints(facts: &Facts) -> Vec<Finding> {
    let (severity, effect) = match facts.waypoints.iter().all(|(_, it)| it.is_err()) {
        true => (Severity::Error, "new mounts and commands fail, because "),
        false => (Severity::Warning, ""),
    };
    let findings = facts.waypoints.iter().filter_map(|(address, response)| {
        let error = response.as_ref().err()?;
        let text = format!("{effect}waypoint {address} is unreachable: {error}");
        let remedy = Remedy::StartWaypoint(address.clone());
        let finding = Code::WaypointUnreachable.finding(severity, text, remedy);
        Some(finding.detail(address))
    });
    findings.collect()
}

pub(super) fn links(facts: &Facts) -> Vec<Finding> {
    let missing = facts
        .nodes
        .iter()
        .filter(|it| it.response.is_none() && !(facts.is_quick && it.is_up));
    let mut found = Vec::from_iter(missing.map(|node| unreachable(facts, node).node(node.id)));
    Check::Reachability.conclude(&mut found, "this machine reaches every node");
    let (hosts, mut unmeasured) = (&facts.hosts, 0);
    let running = || facts.nodes.iter().filter(|it| it.response.is_some());
    for node in running() {
        let (mut broken, mut slow, mut worst) = (Vec::new(), Vec::new(), Duration::ZERO);
        for peer in running().filter(|it| it.id < node.id) {
            match facts.round_trips.get(&(peer.id, node.id)) {
                None => unmeasured += 1,
                Some(None) => broken.push(peer.id),
                Some(Some(time)) => {
                    slow.extend((*time > ROUND_TRIP_MAX).then_some(peer.id));
                    worst = worst.max(*time);
                }
            }
        }
        let name = hosts.label(node.id);
        if !broken.is_empty() {
            found.push(Code::LinkDown.error(
                format!("{} cannot reach {name} at {}", hosts.labels(&broken), node.address),
                ("Correct the firewall, routes or host names between them. Test from there with:", port_test(node).as_str()),
            ).node(node.id));
        }
        if !slow.is_empty() {
            found.push(Code::LinkSlow.warning(
                format!("a round trip from {} to {name} takes up to {worst:.0?}, which can delay every commit", hosts.labels(&slow)),
                ("Keep the nodes at one site, and use a mirror for distant ones. To find the slow hop:", format!("tracepath {}", host_and_port(node).0).as_str()),
            ).node(node.id));
        }
    }
    match (unmeasured, facts.round_trips.values().flatten().max()) {
        (0, None) => found.push(Check::RoundTrip.skipped("needs two running nodes")),
        (0, Some(worst)) => {
            Check::RoundTrip.conclude(&mut found, &format!("at most {worst:.1?} between nodes"));
        }
        _ => found.push(Check::RoundTrip.skipped(&format!(
            "{} not measured, because neither end responded",
            counted(unmeasured, "link was", "links were")
        ))),
    }
    for pair in facts.tolerance.relayed() {
        let sole = match pair.relays.len() {
            1 => ", and no other node is connected to both",
            _ => "",
        };
        let text = |node: &str, peer: &str, relay: &str| {
            format!(
                "{node} and {peer} have no working direct link; {relay} relays their traffic{sole}"
            )
        };
        let (id, peer) = (pair.node.to_string(), pair.peer.to_string());
        let peer_name = match pair.peer {
            Endpoint::Node(peer) => hosts.label(peer),
            Endpoint::Client(_) => peer.clone(),
        };
        let message = text(
            &hosts.label(pair.node),
            &peer_name,
            &hosts.label(pair.relay),
        );
        let finding = Code::LinkRelayed.warning(message, FIX_RELAYED_LINK);
        let released = text(&id, &peer, &pair.relay.to_string());
        found.push(finding.node(pair.node).detail(&peer).released_as(released));
    }
    found
}

fn unreachable(facts: &Facts, node: &Node) -> Finding {
    let (id, name) = (node.id, facts.hosts.label(node.id));
    let text = format!("node {name} at {} is unreachable", node.address);
    let (remove, mut more) = (format!("polyfs node remove {id}"), String::new());
    if let Some(status) = facts.master() {
        if node.is_up {
            return Code::NodeNotDialable.error(
                format!("{text} from {}, but the master had a recent heartbeat", facts.observer_name()),
                ("Unless it has just stopped or is short of CPU time, correct its advertised address or open its port in the firewall. Test with:", port_test(node).as_str()),
            );
        }
        let mut lines = status.nodes.iter();
        if lines.any(|it| it.id == id && it.state == NodeState::Dead && it.replicas == 0)
            && facts.blocks.shards_on(id).unwrap_or(0) == 0
        {
            let fix = ("Start it again, or remove it.", remove.as_str());
            return Code::NodeUnreachable.warning(format!("{text} and holds no data"), fix);
        }
        more = format!(" If it is lost for good, add a node and then run `{remove}`.");
    }
    let finding = Code::NodeUnreachable.error(text, Remedy::StartNode(more));
    finding.on(facts.hosts.site(id))
}

/// As words of a command.
fn host_and_port(node: &Node) -> (&str, &str) {
    let (host, port) = node.address.rsplit_once(':').unwrap_or((&node.address, ""));
    let host = host.trim_matches(['[', ']']);
    (shell_word(host, "HOST"), shell_word(port, "PORT"))
}

fn port_test(node: &Node) -> String {
    let (host, port) = host_and_port(node);
    format!("nc -vz {host} {port}")
}
