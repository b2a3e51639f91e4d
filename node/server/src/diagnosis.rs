//! Reports on this node's clock, disk and links.

use std::time::Duration;

use futures::future::join_all;
use openraft_rt::AsyncRuntime as _;
use polyfs_access::diagnosis::TIMEOUT;
use polyfs_net::runtime::{Net as _, Runtime};
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::diagnosis::Diagnosis;
use polyfs_schema::ids::NodeId;
use polyfs_store::disk::Dir as _;

use crate::node::Node;

/// The fastest of this many pings counts, since queueing only adds time.
const PINGS: usize = 3;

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
