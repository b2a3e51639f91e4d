//! Collects the nodes' reports on their clocks, disks and links. It needs no master, and changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use openraft_rt::AsyncRuntime as _;
use polyfs_schema::diagnosis::Diagnosis;
use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Level;
use polyfs_schema::time::Timestamp;
use polyfs_store::disk::Dir as _;

use crate::access::Access;
use crate::node::Node;
use crate::runtime::{Net as _, Runtime};
use crate::wire::{Call, Reply};

/// For connecting and a few small requests.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The fastest of this many pings counts, since queueing only adds time.
const PINGS: usize = 3;

/// One node's response.
#[derive(Clone, Debug, Default)]
pub struct Response {
    /// `None` from a node below feature level 6.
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
    let timeout = access.links().deadline(TIMEOUT) * if probe.is_empty() { 1 } else { 3 };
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
    join_all(requests).await.into_iter().flatten().collect()
}

async fn ask<R: Runtime>(access: &Access<R>, node: NodeId, probe: Vec<NodeId>) -> Option<Response> {
    let mut sent = access.runtime().now();
    let reply = match access.here(node) {
        Some(here) => respond(here.clone(), probe).await,
        None => {
            let conn = access.links().reach(node).await?;
            let call = match conn.peer_knows(Level::SNAPSHOTS) {
                true => Call::Diagnose { probe },
                false => Call::Members,
            };
            sent = access.runtime().now();
            conn.call(call, vec![]).await.ok()?.0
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

pub(crate) async fn respond<R: Runtime>(node: Node<R>, probe: Vec<NodeId>) -> Reply {
    let mut pings = Vec::new();
    for peer in node.links().addresses().into_keys() {
        if peer != node.identity().node && probe.contains(&peer) {
            pings.push(ping(&node, peer));
        }
    }
    let round_trips = join_all(pings).await.into_iter().collect();
    let quorums = node.master_service().and_then(|master| {
        // Only the master decodes the state.
        master.steering(|_, _| ())?;
        let state = master.state()?;
        let mut all =
            master.steering(|steering, now| steering.controller.quorums(now.mono, &state))?;
        all.extend(crate::shard_health::service::quorums(&master)?);
        Some(all)
    });
    Reply::Diagnosis(Box::new(Diagnosis {
        clock: node.runtime().now().wall,
        machine: node.runtime().net().machine_id(),
        host: node.runtime().net().host_name(),
        sync_time: node.log_write_time(),
        flaws: node.dir().flaws(),
        round_trips,
        quorums: quorums.unwrap_or_default(),
    }))
}

async fn ping<R: Runtime>(node: &Node<R>, peer: NodeId) -> (NodeId, Option<Duration>) {
    let mut times = Vec::new();
    let pings = async {
        let conn = node.links().reach(peer).await?;
        for _ in 0..PINGS {
            let sent = node.runtime().now().mono;
            conn.call(Call::Members, vec![]).await.ok()?;
            times.push(node.runtime().now().mono.since(sent));
        }
        Some(())
    };
    // Any response counts, even if later pings time out.
    let _ = R::Async::timeout(node.links().deadline(TIMEOUT), pings).await;
    (peer, times.into_iter().min())
}
