//! The cluster-wide checks of `polyfs fsck` and `polyfs scrub`, whose work grows with the size of the filesystem.

use futures::future::LocalBoxFuture;
use polyfs_access::fsck::{self, AuditError, Coverage, FsckError, Progress, Report, Scratch};
use polyfs_access::scrub::{self, Comparison};
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::status::ClusterStatus;

use crate::cluster::ClusterAccess;

/// Checks the structure of all available regions.
#[inline(never)]
pub fn fsck(
    access: ClusterAccess,
    progress: &(dyn Fn(Progress) + Sync),
) -> LocalBoxFuture<'_, Result<(Report, Coverage), FsckError>> {
    Box::pin(fsck::run_available(access, progress))
}

/// As [`fsck()`], in bounded memory.
#[inline(never)]
pub fn fsck_spilling(
    access: ClusterAccess,
    scratch: Scratch,
    progress: &(dyn Fn(Progress) + Sync),
) -> LocalBoxFuture<'_, Result<(Report, Coverage), AuditError>> {
    Box::pin(fsck::run_spilling(access, scratch, progress))
}

/// Checks that the shards of all sealed blocks are present. Also returns the regions that did not respond.
#[inline(never)]
pub fn probe_available_shards(
    access: ClusterAccess,
) -> LocalBoxFuture<'static, Result<(Report, Vec<RegionLine>), FsckError>> {
    Box::pin(fsck::probe_available_shards(access))
}

/// Compares the replicas of each group.
#[inline(never)]
pub fn compare_replicas<'a>(
    access: &'a ClusterAccess,
    status: &'a ClusterStatus,
    progress: &'a (dyn Fn(usize) + Sync),
) -> LocalBoxFuture<'a, Comparison> {
    Box::pin(scrub::compare_with_progress(access, status, progress))
}
