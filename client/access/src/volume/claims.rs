//! The commands for the Kubernetes claims of volumes, and for the snapshots that outlive a volume.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_master::volume::listing::PAGE_ROWS;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::volume::claim::Claim;
use polyfs_schema::volume::{VolumeChange, VolumeError, VolumeInfo, VolumeReply, VolumeRequest};

use super::admin;
use crate::Access;

/// The claims of all volumes, removed ones included.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn list<R: Runtime>(
    access: &Access<R>,
) -> Result<BTreeMap<VolumeId, Claim>, VolumeError> {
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

/// The claim of one volume.
///
/// # Errors
/// As [`list`].
pub async fn of<R: Runtime>(
    access: &Access<R>,
    id: VolumeId,
) -> Result<Option<Claim>, VolumeError> {
    Ok(page(access, VolumeId(id.0.saturating_sub(1)))
        .await?
        .remove(&id))
}

async fn page<R: Runtime>(
    access: &Access<R>,
    after: VolumeId,
) -> Result<BTreeMap<VolumeId, Claim>, VolumeError> {
    match admin::request(access, VolumeRequest::Claims(after)).await {
        Ok(VolumeReply::Claims(page)) => Ok(page),
        _ => Err(VolumeError::Unavailable),
    }
}

/// Replaces or removes a volume's claim.
///
/// # Errors
/// When the cluster is unavailable, or the volume has changed since it was read.
pub async fn set<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    claim: Option<Claim>,
) -> Result<VolumeInfo, VolumeError> {
    admin::change(access, volume, VolumeChange::Claim(claim)).await
}

/// The volumes that a snapshot keeps from being purged.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn retained<R: Runtime>(access: &Access<R>) -> Result<BTreeSet<VolumeId>, VolumeError> {
    match admin::request(access, VolumeRequest::Retained).await? {
        VolumeReply::Retained(all) => Ok(all),
        _ => Err(VolumeError::Unavailable),
    }
}
