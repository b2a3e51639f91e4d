//! Reports on this node's clock, disk and links.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft_rt::AsyncRuntime as _;
use polyfs_access::diagnosis::TIMEOUT;
use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::{Net as _, Runtime};
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::diagnosis::{Diagnosis, Quorum};
use polyfs_schema::ids::NodeId;
use polyfs_store::disk::Dir as _;

use crate::context::Context;
use crate::master::leader::MasterLeader;

/// The fastest of this many pings counts, since queueing only adds time.
const PINGS: usize = 3;

pub(crate) async fn respond<R: Runtime>(
    context: Arc<Context<R>>,
    master: Arc<MasterLeader<R>>,
    probe: Vec<NodeId>,
) -> Reply {
    let mut pings = Vec::new();
    for peer in context.links().addresses().into_keys() {
        if peer != context.identity().node && probe.contains(&peer) {
            pings.push(ping(&context, peer));
        }
    }
    let round_trips = join_all(pings).await.into_iter().compact_collect();
    // Callers take the quorums from a call without probes, and they cost a survey of all regions.
    let quorums = probe.is_empty().then(|| quorums(&master)).flatten();
    Reply::Diagnosis(Box::new(Diagnosis {
        clock: context.runtime().now().wall,
        machine: context.runtime().net().machine_id(),
        host: context.runtime().net().host_name(),
        sync_time: context.log().recent_sync_time(),
        flaws: context.dir().flaws(),
        round_trips,
        quorums: quorums.unwrap_or_default(),
    }))
}

async fn ping<R: Runtime>(context: &Context<R>, peer: NodeId) -> (NodeId, Option<Duration>) {
    let mut times = Vec::new();
    let pings = async {
        let conn = context.links().reach(peer).await?;
        for _ in 0..PINGS {
            let sent = context.runtime().now().mono;
            // Every release serves this call, at a cost that does not grow with its regions.
            conn.call(Call::Scrub { begin: false }, vec![]).await.ok()?;
            times.push(context.runtime().now().mono.since(sent));
        }
        Some(())
    };
    // Any response counts, even if later pings time out.
    let _ = R::Async::timeout(context.links().deadline(TIMEOUT), pings).await;
    (peer, times.into_iter().min())
}

/// The quorums of all groups and stripes; `None` unless this node is the master.
fn quorums<R: Runtime>(master: &MasterLeader<R>) -> Option<BTreeSet<Quorum>> {
    // Only the master decodes the state.
    master.with_term(|_, _| ())?;
    let state = master.state()?;
    let mut all =
        master.with_term(|term_state, now| term_state.controller.quorums(now.mono, &state))?;
    all.extend(crate::master::erasure::quorums(master)?);
    Some(all)
}
