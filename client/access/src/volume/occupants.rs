//! Releases the absent mounts that keep a volume in use.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::{SESSION_RENEWAL, SESSION_TERM};
use polyfs_schema::volume::{ReleaseScope, VolumeError, VolumeInfo, VolumeReply, VolumeRequest};

use super::admin;
use crate::Access;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Releases the mounts in `scope` whose terms are over now, and returns their hosts.
///
/// # Errors
/// When the cluster is unavailable or below feature level 11.
pub async fn release_expired<R: Runtime>(
    access: &Access<R>,
    id: VolumeId,
    scope: ReleaseScope,
) -> Result<Vec<String>, VolumeError> {
    match admin::request(access, VolumeRequest::Release(id, scope)).await? {
        VolumeReply::Released(hosts) => Ok(hosts),
        _ => Err(VolumeError::Unavailable),
    }
}

/// Releases every mount that does not renew its session within a term. Returns their hosts, and the volume afterwards.
///
/// # Errors
/// As [`release_expired`], and when the volume is purged meanwhile.
pub async fn release<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
) -> Result<(BTreeSet<String>, VolumeInfo), VolumeError> {
    let now = || access.runtime().now().mono;
    let (deadline, mut hosts) = (now() + SESSION_TERM + SESSION_RENEWAL, BTreeSet::new());
    loop {
        let is_last = now() >= deadline;
        hosts.extend(release_expired(access, volume.id, ReleaseScope::AllHosts).await?);
        let all = admin::list(access).await?;
        // A command that was waiting for the release may have renamed or removed the volume already.
        let current = all.into_iter().find(|it| it.id == volume.id);
        let current = current.ok_or_else(|| VolumeError::NotFound(volume.record.name.clone()))?;
        if current.mounts.is_empty() || is_last {
            return Ok((hosts, current));
        }
        access.runtime().sleep(POLL_INTERVAL).await;
    }
}
