//! Fetches the ended sessions from the master for a node's new region leaders, and for followers that serve tokens (P18).

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use polyfs_master::session_ends;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::session_ends::SessionSet;

use crate::master::leader::MasterLeader;

/// The time between attempts. They overlap, because the master may have failed together with the region's leader.
const RETRY: Duration = Duration::from_millis(50);
/// After this many attempts for one ticket, they slow down.
const QUICK_ATTEMPTS: u64 = 60;
const SLOW_RETRY: Duration = Duration::from_millis(250);

/// Confirms the tickets of the node's session fence until the node stops.
pub(super) async fn run<R: Runtime>(master: Arc<MasterLeader<R>>) {
    let (context, fence) = (master.context(), master.groups.fence());
    let (mut latest, mut attempts, mut relays) = (None, 0, false);
    while !context.is_stopped() {
        let Some(ticket) = fence.unconfirmed() else {
            relays = false;
            fence.issued().await;
            continue;
        };
        attempts = match latest.replace(ticket) == Some(ticket) {
            true => attempts + 1,
            false => 0,
        };
        // Every other attempt goes through a peer, in case only the link to the master is down.
        let relay = relays.then(|| master.client().guess_master()).flatten();
        relays = !relays;
        let owned = Arc::clone(&master);
        context.spawn(async move {
            let ended = match relay {
                Some(node) => ask(&owned, node, true).await,
                None => fetch(&owned, true).await,
            };
            if let Some(ended) = ended {
                owned.groups.fence().confirm(ticket, &ended);
            }
        });
        let is_saturated = context.replica_context().lull.is_saturated();
        let pause = if attempts < QUICK_ATTEMPTS && !is_saturated {
            RETRY
        } else {
            SLOW_RETRY
        };
        context.runtime().sleep(pause).await;
    }
}

/// Renews the lease for reads of tokens while any are in use, until the node stops.
pub(super) async fn renew_lease<R: Runtime>(master: Arc<MasterLeader<R>>) {
    let (context, fence) = (master.context(), master.groups.fence());
    while !context.is_stopped() {
        fence.lease_wanted(context.runtime().now().mono).await;
        let sent = context.runtime().now().mono;
        if let Some(ended) = fetch(&master, true).await {
            fence.renew_lease(sent, &ended);
        }
        context
            .runtime()
            .sleep(session_ends::TOKEN_READ_LEASE / 4)
            .await;
    }
}

/// Serves [`Call::EndedSessions`].
pub(crate) async fn respond<R: Runtime>(master: Arc<MasterLeader<R>>, may_forward: bool) -> Reply {
    let ended = fetch(&master, may_forward).await;
    ended.map_or(Reply::NotMaster { leader: None }, Reply::EndedSessions)
}

/// A set that includes every session that was forgotten before the call without an entry in every region.
async fn fetch<R: Runtime>(master: &MasterLeader<R>, may_forward: bool) -> Option<SessionSet> {
    let node = master.client().master_node()?;
    if node == master.context.identity().node {
        master.read_index().await?;
        Some(session_ends::ended(&*master.state()?))
    } else if may_forward {
        ask(master, node, false).await
    } else {
        None
    }
}

async fn ask<R: Runtime>(
    master: &MasterLeader<R>,
    node: NodeId,
    may_forward: bool,
) -> Option<SessionSet> {
    let conn = master.context.links().reach(node).await?;
    let call = Call::EndedSessions { may_forward };
    let deadline = master.context.links().deadline(REQUEST_DEADLINE);
    let response = R::Async::timeout(deadline, conn.call(call, vec![])).await;
    match response.ok()?.ok()?.0 {
        Reply::EndedSessions(ended) => Some(ended),
        _ => None,
    }
}
