//! Carries the master's seal plans to the nodes, and their shard reports back.
//!
//! The rules are in [`polyfs_master::shards`].

pub(crate) mod exchange;
pub(crate) mod service;

use polyfs_schema::shard_health::ErasureStatus;

pub use self::exchange::SealExchange;
use crate::access::Access;
use crate::runtime::Runtime;

/// The summary of all sealed blocks; `None` if the cluster is unavailable or has never used erasure coding.
pub async fn status<R: Runtime>(access: &Access<R>) -> Option<ErasureStatus> {
    crate::volume::erasure::status(access).await.ok()?
}
