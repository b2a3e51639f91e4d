//! The pairs that reach each other only through a relay, for status and doctor.

use std::collections::BTreeSet;

use polyfs_master::tolerance::{RelayedPair, Tolerance};
use polyfs_schema::ids::NodeId;
use polyfs_schema::relay::Endpoint;
use serde::Serialize;

/// The code of the warnings.
pub(crate) const CODE: &str = "link_relayed";
/// The most pairs that get a warning of their own.
const NAMED_MAX: usize = 8;

/// An element of the JSON key `relayed`. It has either `peer` or `client`.
#[derive(Clone, Serialize)]
pub(crate) struct RelayedRow {
    node: NodeId,
    peer: Option<NodeId>,
    client: Option<String>,
    relay: NodeId,
    possible_relays: BTreeSet<NodeId>,
}

pub(super) fn rows(tolerance: &Tolerance) -> Vec<RelayedRow> {
    let row = |pair: &RelayedPair| {
        let (peer, client) = match &pair.peer {
            Endpoint::Node(peer) => (Some(*peer), None),
            Endpoint::Client(host) => (None, Some(host.clone())),
        };
        RelayedRow {
            node: pair.node,
            peer,
            client,
            relay: pair.relay,
            possible_relays: pair.relays.clone(),
        }
    };
    tolerance.relayed().iter().map(row).collect()
}

pub(crate) fn warnings(tolerance: &Tolerance) -> Vec<String> {
    let warning = |pair: &RelayedPair| {
        let (node, peer, relay) = (pair.node, &pair.peer, pair.relay);
        let sole = match pair.relays.len() {
            1 => ", and no other node is connected to both",
            _ => "",
        };
        format!("{node} and {peer} have no working direct link; {relay} relays their traffic{sole}")
    };
    let pairs = tolerance.relayed();
    let more = (pairs.len() > NAMED_MAX).then(|| {
        let count = pairs.len() - NAMED_MAX;
        format!("{count} more links are relayed; `polyfs status --json` lists them")
    });
    let named = pairs.iter().take(NAMED_MAX).map(warning);
    named.chain(more).collect()
}
