//! Checks the links between nodes, as the nodes measure them, and those to the waypoints.

use std::time::Duration;

use polyfs_access::tolerance::RoundTrips;
use polyfs_net::waypoint;
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_schema::relay::Routes;
use serde_json::{Value, json};

use super::facts::Facts;
use super::finding::{Check, Finding, list, shell_word};
use super::health::port_test;
use super::problem::Problem;
use crate::advice::Remedy;

const ROUND_TRIP_MAX: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Links {
    pub(super) round_trips: RoundTrips,
    /// Those of this process.
    pub(super) routes: Routes,
}

impl Links {
    pub(super) fn check(&self, facts: &Facts) -> Vec<Finding> {
        let (mut found, mut unmeasured) = (Vec::new(), 0);
        let running = || facts.nodes.iter().filter(|it| it.response.is_some());
        for node in running() {
            let (mut broken, mut slow, mut worst) = (Vec::new(), Vec::new(), Duration::ZERO);
            for peer in running().filter(|it| it.id < node.id) {
                match self.round_trips.get(&(peer.id, node.id)) {
                    None => unmeasured += 1,
                    Some(None) => broken.push(peer.id),
                    Some(Some(time)) => {
                        slow.extend((*time > ROUND_TRIP_MAX).then_some(peer.id));
                        worst = worst.max(*time);
                    }
                }
            }
            if !broken.is_empty() {
                found.push(Problem::LinkDown.error(
                    format!("{} cannot reach {} at {}", list(&broken), node.id, node.address),
                    ("Correct the firewall, routes or host names between them. Test from there with:", port_test(node).as_str()),
                ));
            }
            if !slow.is_empty() {
                found.push(Problem::LinkSlow.warning(
                    format!("a round trip from {} to {} takes up to {worst:.0?}, which can delay every commit", list(&slow), node.id),
                    ("Keep the nodes at one site, and use a mirror for distant ones. To find the slow hop:", format!("tracepath {}", shell_word(node.host_and_port().0, "HOST")).as_str()),
                ));
            }
        }
        if let Some(worst) = self.round_trips.values().flatten().max() {
            Check::RoundTrip.conclude(&mut found, &format!("at most {worst:.1?} between nodes"));
        }
        if unmeasured > 0 {
            found.push(Check::RoundTrip.skipped(&format!(
                "{unmeasured} links were not measured, because neither end responded"
            )));
        } else if found.is_empty() {
            found.push(Check::RoundTrip.skipped("needs two running nodes"));
        }
        let own = self.routes.relayed.iter().map(|(node, relay)| {
            format!("this machine has no working direct link to {node}; {relay} relays its traffic")
        });
        for warning in own.chain(crate::status::relays::warnings(&facts.tolerance)) {
            found.push(Problem::LinkRelayed.warning(
                warning,
                ("Unless that is intended, correct the firewall, routes, host names or MTU between them. To list all such links:", "polyfs status --json"),
            ));
        }
        found
    }

    pub(super) fn to_json(&self) -> Vec<Value> {
        let links = self.round_trips.iter().map(|((a, b), time)| {
            let seconds = time.map(|it| it.as_secs_f64());
            json!({ "nodes": [a.0, b.0], "round_trip_seconds": seconds })
        });
        links.collect()
    }
}

pub(super) async fn waypoints(addresses: &[String]) -> Vec<Finding> {
    let (runtime, mut found) = (TokioRuntime::new(), Vec::new());
    for address in addresses {
        if let Err(error) = waypoint::probe(&runtime, address).await {
            found.push(Problem::WaypointUnreachable.warning(
                format!("waypoint {address} is unreachable: {error}"),
                Remedy::StartWaypoint,
            ));
        }
    }
    found
}
