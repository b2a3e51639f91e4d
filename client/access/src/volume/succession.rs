//! Replaces a volume by a copy that the caller makes, unless a writer has mounted it in between.

use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::volume::{CloneEntry, CloneRecord, VolumeError, VolumeInfo};

use super::clones::{CloneError, propose, records};
use crate::Access;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Registers `new` as the successor of `old`, and returns `old` for [`finish`]. Copy a snapshot that is taken afterwards.
///
/// # Errors
/// When `old` is mounted, or the cluster is unavailable.
pub async fn begin<R: Runtime>(
    access: &Access<R>,
    old: VolumeId,
    new: VolumeId,
) -> Result<VolumeInfo, CloneError> {
    let deadline = access.runtime().now().mono + SESSION_TERM * 2;
    while access.runtime().now().mono < deadline {
        match propose(access, CloneEntry::Succeed { old, new }).await {
            // The regions have yet to record the end of a session.
            Err(CloneError::Mounted(_, hosts)) if hosts.is_empty() => {}
            result => return result,
        }
        access.runtime().sleep(POLL_INTERVAL).await;
    }
    Err(VolumeError::Unavailable.into())
}

/// Gives `new` the name, options and tokens of `original`, which gets its
/// [`original_name`](polyfs_master::volume::original_name).
///
/// # Errors
/// [`VolumeError::Conflict`] if the original has had a writer or new options, and [`CloneError::Mounted`] while either
/// volume has a session.
pub async fn finish<R: Runtime>(
    access: &Access<R>,
    original: &VolumeInfo,
    new: VolumeId,
) -> Result<VolumeInfo, CloneError> {
    let (old, revision) = (original.id, original.record.revision);
    propose(access, CloneEntry::Replace { old, revision, new }).await
}

/// The volume whose history `id` continues through copies, or else `id` itself.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn first_of<R: Runtime>(
    access: &Access<R>,
    id: VolumeId,
) -> Result<VolumeId, CloneError> {
    // Every copy has a pool.
    if id.pool().is_none() {
        return Ok(id);
    }
    let all = records(access).await?;
    Ok(all.get(&id).and_then(CloneRecord::continues).unwrap_or(id))
}
