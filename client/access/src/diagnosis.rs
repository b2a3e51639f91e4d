//! Collects the nodes' reports on their clocks, disks and links. It needs no master, and changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use polyfs_collections::CompactCollect as _;

use polyfs_schema::diagnosis::Diagnosis;
use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Timestamp;

use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};

use crate::Access;

/// For connecting and a few small requests.
pub const TIMEOUT: Duration = Duration::from_secs(3);

/// One node's response.
#[derive(Clone, Debug, Default)]
pub struct Response {
    /// `None` if the node refused the request.
    pub diagnosis: Option<Diagnosis>,
    /// The local wall clock when the request was sent.
    pub sent: Timestamp,
    /// The time until the response arrived.
    pub elapsed: Duration,
}

/// Asks `nodes` at once, and has each ping those in `probe`. Nodes that do not respond are left out.
pub async fn survey<R: Runtime>(
    access: &Access<R>,
    nodes: &[NodeId],
    probe: &[NodeId],
) -> BTreeMap<NodeId, Response> {
    survey_within(access, nodes, probe, TIMEOUT).await
}

pub(crate) async fn survey_within<R: Runtime>(
    access: &Access<R>,
    nodes: &[NodeId],
    probe: &[NodeId],
    timeout: Duration,
) -> BTreeMap<NodeId, Response> {
    let timeout = access.links().deadline(timeout) * if probe.is_empty() { 1 } else { 3 };
    let mut requests = Vec::new();
    for node in nodes.iter().copied() {
        requests.push(async move {
            Some((
                node,
                access
                    .in_time(timeout, ask(access, node, probe.to_vec()))
                    .await??,
            ))
        });
    }
    join_all(requests)
        .await
        .into_iter()
        .flatten()
        .compact_collect()
}

async fn ask<R: Runtime>(access: &Access<R>, node: NodeId, probe: Vec<NodeId>) -> Option<Response> {
    let mut sent = access.runtime().now();
    let reply = match access.here(node) {
        Some(here) => here.diagnose(probe).await,
        None => {
            let conn = access.links().reach(node).await?;
            sent = access.runtime().now();
            conn.call(Call::Diagnose { probe }, vec![]).await.ok()?.0
        }
    };
    Some(Response {
        diagnosis: match reply {
            Reply::Diagnosis(diagnosis) => Some(*diagnosis),
            _ => None,
        },
        sent: sent.wall,
        elapsed: access.runtime().now().mono.since(sent.mono),
    })
}
