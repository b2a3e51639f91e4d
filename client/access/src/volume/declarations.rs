//! The commands for the options that stack files declare for volumes.

use std::collections::BTreeMap;

use polyfs_master::volume::listing::PAGE_ROWS;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::volume::declaration::Declaration;
use polyfs_schema::volume::{VolumeChange, VolumeError, VolumeInfo, VolumeReply, VolumeRequest};

use super::admin;
use crate::Access;

/// The declarations of all volumes, removed ones included.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn list<R: Runtime>(
    access: &Access<R>,
) -> Result<BTreeMap<VolumeId, Declaration>, VolumeError> {
    let mut all = BTreeMap::new();
    loop {
        let after = all.keys().next_back().copied().unwrap_or(VolumeId(0));
        let page = page(access, after).await?;
        let is_last = page.len() < PAGE_ROWS;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}

/// The declaration of one volume.
///
/// # Errors
/// As [`list`].
pub async fn of<R: Runtime>(
    access: &Access<R>,
    id: VolumeId,
) -> Result<Option<Declaration>, VolumeError> {
    let before = VolumeId(id.0.saturating_sub(1));
    Ok(page(access, before).await?.remove(&id))
}

async fn page<R: Runtime>(
    access: &Access<R>,
    after: VolumeId,
) -> Result<BTreeMap<VolumeId, Declaration>, VolumeError> {
    match admin::request(access, VolumeRequest::Declarations(after)).await {
        Ok(VolumeReply::Declarations(page)) => Ok(page),
        _ => Err(VolumeError::Unavailable),
    }
}

/// Replaces a volume's declaration, unless that is newer.
///
/// # Errors
/// When the cluster is unavailable, the volume was removed, or the declaration is too large.
pub async fn set<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    declaration: Declaration,
) -> Result<VolumeInfo, VolumeError> {
    admin::change(access, volume, VolumeChange::Declare(declaration)).await
}
