//! The client side of releasing replicas that were set aside after a rollback.

use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::NodeId;

use crate::Access;

/// A release waits for a checkpoint.
const RELEASE_DEADLINE: Duration = Duration::from_secs(30);

/// Has a node delete its set-aside replicas; returns how many there were. Safe to repeat.
///
/// # Errors
/// The reason, if the node is unreachable or its disk fails.
pub async fn release<R: Runtime>(access: &Access<R>, node: NodeId) -> Result<usize, String> {
    match access
        .call(node, Call::ReleaseSetAside, vec![], RELEASE_DEADLINE)
        .await
    {
        Some((Reply::Released(result), _)) => result,
        _ => Err("it is unreachable, or runs a release without this command".into()),
    }
}
