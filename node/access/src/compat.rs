//! Released items that the product no longer uses. Their modules re-export them.

use polyfs_net::runtime::Runtime;
use polyfs_schema::place::Place;

use crate::Access;
use crate::fsck::{FsckError, Report, probe_available_shards};
pub use crate::status::ClusterView as Known;

/// As [`probe_available_shards`], for a cluster whose regions all respond.
///
/// # Errors
/// When the master or a data region is unavailable.
pub async fn probe_shards<R: Runtime>(access: Access<R>) -> Result<Report, FsckError> {
    let (report, skipped) = probe_available_shards(access).await?;
    skipped.first().map_or(Ok(report), |line| {
        let (space, place) = (line.space, Place(line.places.start));
        Err(FsckError::NoAnswer { space, place })
    })
}
