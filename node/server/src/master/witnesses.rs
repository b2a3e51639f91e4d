//! Verifies a status of `ok` against the logs of the regions that have a witness (P25).
//!
//! A leader goes on alone after a second, and the heartbeat that shows it may come later than the status.

use futures::future::join_all;
use polyfs_collections::SortedMap;
use polyfs_master::witnesses::{self, LogEnds};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::messages::HealthReason;
use polyfs_schema::stale::{StaleReply, StaleRequest};
use polyfs_schema::status::Verdict;
use polyfs_schema::typed_reasons::TypedStatus;

use super::leader::MasterLeader;
use crate::stale::last_entries;

/// Degrades `status` unless both storage replicas have all that was acknowledged before this call. `None` if this node is
/// not the master.
pub(super) async fn verify<R: Runtime>(
    master: &MasterLeader<R>,
    status: &mut TypedStatus,
) -> Option<()> {
    if status.status.health != Verdict::Ok {
        return Some(());
    }
    let (state, mut ends) = (master.state()?, LogEnds::new());
    // The witnesses come first, so that a storage replica that keeps up is never behind them.
    for of_witnesses in [true, false] {
        let wanted: SortedMap<_, _> = witnesses::holders(&state, of_witnesses);
        let calls = wanted
            .iter()
            .map(|(node, groups)| log_ends(master, *node, groups));
        for (node, response) in wanted.keys().zip(join_all(calls).await) {
            let Some(response) = response else {
                let (node, address) = (*node, state.nodes.get(node)?.address.clone());
                let reason = HealthReason::NodeUnreachable { node, address };
                status.add_reason(Verdict::Degraded, reason);
                return Some(());
            };
            ends.extend(response);
        }
    }
    for reason in witnesses::check_log_ends(&state, &ends) {
        status.add_reason(Verdict::Degraded, reason);
    }
    Some(())
}

async fn log_ends<R: Runtime>(
    master: &MasterLeader<R>,
    node: NodeId,
    groups: &[GroupId],
) -> Option<LogEnds> {
    if node == master.context.identity().node {
        return Some(last_entries(&master.groups, groups).into_iter().collect());
    }
    let call = Call::Stale(Box::new(StaleRequest::LastEntries(groups.to_vec())));
    let Reply::Stale(reply) = master.client().ask_node(node, call).await? else {
        return None;
    };
    let StaleReply::LastEntries(entries) = *reply else {
        return None;
    };
    Some(entries.into_iter().collect())
}
