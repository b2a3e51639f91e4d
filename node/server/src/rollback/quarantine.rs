//! Takes diverged replicas out of service without deleting them, and deletes them when an operator asks.
//!
//! A replica is listed as [`SetAside`], durably, before it is retired. From there the master replaces it like any retired one.

use std::sync::Arc;

use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::retired::Marked;
use polyfs_raft::state::SetAside;
use polyfs_schema::ids::{GroupId, ReplicaId};

use crate::error::NodeError;
use crate::rollback::monitor::{Monitor, pool_of};

/// The replicas that are set aside, with the reasons. Updates the count that status shows.
pub(crate) fn load<R: Runtime>(monitor: &Monitor<R>) -> Result<Marked, NodeError> {
    let all = monitor.context.set_aside()?;
    monitor.count_set_aside(all.len());
    let mark = |it: SetAside| ((it.group, it.record.replica), it.reason);
    Ok(all.into_iter().map(mark).compact_collect())
}

/// Sets a running replica aside.
pub(crate) async fn set_aside<R: Runtime>(
    monitor: Arc<Monitor<R>>,
    group: GroupId,
    id: Option<ReplicaId>,
    reason: String,
) {
    let Some(replica) = monitor
        .groups
        .replica(group)
        .filter(|it| id.is_none_or(|id| id == it.id()))
    else {
        return;
    };
    replica.fall_silent();
    monitor.require_confirmation();
    match keep(&monitor, &replica, &reason).await {
        Ok(()) => monitor
            .context
            .health()
            .damaged((group, Some(replica.id())), reason),
        Err(error) => {
            tracing::warn!(%group, %error, "cannot set a diverged replica aside; it stays out of service")
        }
    }
}

/// To be called before a replica is destroyed. After a rollback the master may not know the group or member that has the lost writes.
pub(crate) async fn keep_if_unverified<R: Runtime>(
    monitor: &Monitor<R>,
    replica: &Replica<R>,
) -> Result<(), NodeError> {
    let is_empty = replica.state().record().applied.is_none() || replica.id().is_witness();
    // A forgotten pool can have a quorum of its own, so agreeing with a leader is not enough.
    let is_verified = match pool_of(replica) {
        Some(_) => !monitor.is_unconfirmed(replica),
        None => replica.fork_guard().is_verified(),
    };
    if is_empty || is_verified || !monitor.suspects_fork() {
        monitor.confirm(replica);
        return Ok(());
    }
    let reason = "it was removed after a rollback, before it could be compared with a leader";
    keep(monitor, replica, reason).await
}

async fn keep<R: Runtime>(
    monitor: &Monitor<R>,
    replica: &Replica<R>,
    reason: &str,
) -> Result<(), NodeError> {
    if replica.id().is_witness() {
        // It has nothing to salvage.
        return Ok(());
    }
    let (ground, group) = (monitor.context.replica_context(), replica.group());
    tracing::warn!(%group, replica = %replica.id(), reason, "setting a diverged replica aside; its data is kept, see `polyfs status`");
    let kept = SetAside {
        group,
        record: replica.state().record(),
        reason: reason.to_owned(),
    };
    kept.keep(&ground.state).await?;
    load(monitor)?;
    monitor.confirm(replica);
    let wanted = || !monitor.context.is_stopped();
    Ok(ground.state.checkpoint_in_time(&ground.log, wanted).await?)
}

/// Handles [`polyfs_access::rollback::release`] on the node.
pub(crate) async fn release_here<R: Runtime>(monitor: &Monitor<R>) -> Result<usize, NodeError> {
    let count = SetAside::release_all(monitor.context.state()).await?;
    load(monitor)?;
    monitor.context.checkpoint().await?;
    Ok(count)
}
