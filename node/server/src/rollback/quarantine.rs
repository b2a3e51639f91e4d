//! Takes diverged replicas out of service without deleting them, and deletes them when an operator asks.
//!
//! A replica is listed as [`SetAside`], durably, before it is retired. From there the master replaces it like any retired one.

use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::retired::Marked;
use polyfs_raft::state::SetAside;
use polyfs_schema::ids::{GroupId, ReplicaId};

use crate::node::{Node, NodeError};

/// The replicas that are set aside, with the reasons. Updates the count that status shows.
pub(crate) fn load<R: Runtime>(node: &Node<R>) -> Result<Marked, NodeError> {
    let all = node.set_aside()?;
    node.rollback().count_set_aside(all.len());
    let mark = |it: SetAside| ((it.group, it.record.replica), it.reason);
    Ok(all.into_iter().map(mark).collect())
}

/// Sets a running replica aside.
pub(crate) async fn set_aside<R: Runtime>(
    node: Node<R>,
    group: GroupId,
    id: Option<ReplicaId>,
    reason: String,
) {
    let Some(replica) = node
        .replica(group)
        .filter(|it| id.is_none_or(|id| id == it.id()))
    else {
        return;
    };
    replica.fall_silent();
    match keep(&node, &replica, &reason).await {
        Ok(()) => node.health().damaged((group, Some(replica.id())), reason),
        Err(error) => {
            tracing::warn!(%group, %error, "cannot set a diverged replica aside; it stays out of service")
        }
    }
}

/// To be called before a replica is destroyed. After a rollback the master may not know the group or member that has the lost writes.
pub(crate) async fn keep_if_unverified<R: Runtime>(
    node: &Node<R>,
    replica: &Replica<R>,
) -> Result<(), NodeError> {
    let is_empty = replica.state().record().applied.is_none();
    if is_empty || replica.fork_guard().is_verified() || !node.rollback().suspects_fork() {
        return Ok(());
    }
    let reason = "it was removed after a rollback, before it could be compared with a leader";
    keep(node, replica, reason).await
}

async fn keep<R: Runtime>(
    node: &Node<R>,
    replica: &Replica<R>,
    reason: &str,
) -> Result<(), NodeError> {
    let (ground, group) = (node.replica_context(), replica.group());
    tracing::warn!(%group, replica = %replica.id(), reason, "setting a diverged replica aside; its data is kept, see `polyfs status`");
    let kept = SetAside {
        group,
        record: replica.state().record(),
        reason: reason.to_owned(),
    };
    kept.keep(&ground.state).await?;
    load(node)?;
    let wanted = || !node.is_stopped();
    Ok(ground.state.checkpoint_in_time(&ground.log, wanted).await?)
}

/// Handles [`polyfs_access::rollback::release`] on the node.
pub(crate) async fn release_here<R: Runtime>(node: &Node<R>) -> Result<usize, NodeError> {
    let count = SetAside::release_all(&node.replica_context().state).await?;
    load(node)?;
    node.checkpoint().await?;
    Ok(count)
}
