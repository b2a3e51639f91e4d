//! What the reporters and the collectors of metrics share.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::NodeId;
use tokio::time::timeout;

use crate::cluster::ClusterAccess;

/// How long connecting to a node may take, and then its response.
const NODE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The clock that times requests and filesystem operations.
#[inline(never)]
pub fn clock() -> polyfs_schema::time::Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    polyfs_schema::time::Instant::default() + START.elapsed()
}

/// Sends `call` to `node`. Resolves to `None` if the node is unreachable, slow, or too old to support metrics.
#[inline(never)]
pub fn request(
    access: ClusterAccess,
    node: NodeId,
    call: Call,
) -> BoxFuture<'static, Option<Reply>> {
    Box::pin(async move {
        let conn = timeout(NODE_TIMEOUT, access.links().reach(node))
            .await
            .ok()??;
        Some(
            timeout(NODE_TIMEOUT, conn.call(call, vec![]))
                .await
                .ok()?
                .ok()?
                .0,
        )
    })
}
