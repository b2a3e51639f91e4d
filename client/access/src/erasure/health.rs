//! Requests the state of sealed blocks from the master.

use polyfs_net::runtime::Runtime;
use polyfs_schema::shard_health::ErasureStatus;

use crate::Access;

/// The summary of all sealed blocks; `None` if the cluster is unavailable or has never used erasure coding.
pub async fn status<R: Runtime>(access: &Access<R>) -> Option<ErasureStatus> {
    crate::volume::erasure::status(access).await.ok()?
}
