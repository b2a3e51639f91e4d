//! Released items that the product no longer uses. Their modules re-export them.

use futures::future::LocalBoxFuture;
use polyfs_access::fsck::{self, FsckError, Report};

use crate::cluster::ClusterAccess;

/// Checks that the shards of all sealed blocks are present, and fails if a region does not respond.
pub fn probe_shards(access: ClusterAccess) -> LocalBoxFuture<'static, Result<Report, FsckError>> {
    Box::pin(fsck::probe_shards(access))
}
