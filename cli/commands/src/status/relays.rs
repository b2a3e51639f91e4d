//! The pairs that reach each other only through a relay, in `polyfs status --json`.

use std::collections::BTreeSet;

use polyfs_master::tolerance::{RelayedPair, Tolerance};
use polyfs_schema::ids::NodeId;
use polyfs_schema::relay::Endpoint;
use serde::Serialize;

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
