//! The commands that report on used space, and limit that of a volume's snapshots.

use std::collections::BTreeMap;

use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::Era;
use polyfs_schema::volume::space::{SnapshotSpace, SpaceStatus};
use polyfs_schema::volume::{VolumeChange, VolumeError, VolumeInfo, VolumeReply, VolumeRequest};

use super::admin;
use crate::Access;

/// The division of the cluster's used space.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn status<R: Runtime>(access: &Access<R>) -> Result<SpaceStatus, VolumeError> {
    match admin::request(access, VolumeRequest::Space).await {
        Ok(VolumeReply::Space(status)) => Ok(status),
        _ => Err(VolumeError::Unavailable),
    }
}

/// The space of each snapshot of a volume.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn of_snapshots<R: Runtime>(
    access: &Access<R>,
    volume: VolumeId,
) -> Result<BTreeMap<Era, SnapshotSpace>, VolumeError> {
    match admin::request(access, VolumeRequest::SnapshotSpace(volume)).await {
        Ok(VolumeReply::SnapshotSpace(all)) => Ok(all),
        _ => Err(VolumeError::Unavailable),
    }
}

/// Limits the space of a volume's snapshots; `None` removes the limit.
///
/// # Errors
/// When the cluster is unavailable, or the volume has changed since it was read.
pub async fn set_snapshot_limit<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    bytes: Option<u64>,
) -> Result<VolumeInfo, VolumeError> {
    admin::change(access, volume, VolumeChange::SnapshotLimit(bytes)).await
}
