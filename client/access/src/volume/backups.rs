//! Reads and updates the master's record of each volume's last backup.

use polyfs_net::runtime::Runtime;
use polyfs_schema::volume::backup::{BackupEntry, BackupInfo};
use polyfs_schema::volume::{VolumeError, VolumeReply, VolumeRequest};

use super::admin;
use crate::Access;

/// The last backups of all volumes.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn list<R: Runtime>(access: &Access<R>) -> Result<Vec<BackupInfo>, VolumeError> {
    Ok(request(access, None).await?.unwrap_or_default())
}

/// Records an attempt, or forgets a series. Returns false if the master cannot store it.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn report<R: Runtime>(
    access: &Access<R>,
    entry: BackupEntry,
) -> Result<bool, VolumeError> {
    Ok(request(access, Some(entry)).await?.is_some())
}

async fn request<R: Runtime>(
    access: &Access<R>,
    entry: Option<BackupEntry>,
) -> Result<Option<Vec<BackupInfo>>, VolumeError> {
    match admin::request(access, VolumeRequest::Backups(entry)).await {
        Ok(VolumeReply::Backups(all)) => Ok(all),
        _ => Err(VolumeError::Unavailable),
    }
}
