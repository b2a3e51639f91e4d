//! Snapshots by the names that users give.
//!
//! A restore gives a volume's name to a new volume, while the snapshots stay with the old one. The name still covers them,
//! until the old volume is removed.

use polyfs_net::runtime::Runtime;
use polyfs_schema::snapshot::{SnapshotError, SnapshotInfo};
use polyfs_schema::volume::{Phase, VolumeInfo};

use super::admin;
use super::clones::{self, CloneError};
use crate::Access;
use crate::snapshot;

/// A snapshot, and the volume that holds it.
#[derive(Clone, Debug)]
pub struct Found {
    /// The volume's current name, or its label if it is removed.
    pub volume: String,
    /// The snapshot.
    pub snapshot: SnapshotInfo,
}

/// The named snapshots of one volume, oldest first.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn own<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
) -> Result<Vec<Found>, CloneError> {
    let all = snapshot::list(access, volume.id).await?.into_iter();
    Ok(all
        .filter(|it| !it.is_temporary)
        .map(|snapshot| Found {
            volume: volume.record.label(volume.id),
            snapshot,
        })
        .collect())
}

/// The same, after those of the volumes that it has replaced.
///
/// # Errors
/// As [`own`].
pub async fn list<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
) -> Result<Vec<Found>, CloneError> {
    let records = clones::records(access).await?;
    let first = |it: &VolumeInfo| {
        records
            .get(&it.id)
            .and_then(|record| record.restores)
            .unwrap_or(it.id)
    };
    let mut found = Vec::new();
    if first(volume) != volume.id {
        for other in admin::list(access).await? {
            if other.id < volume.id
                && first(&other) == first(volume)
                && other.record.phase == Phase::Ready
            {
                found.extend(own(access, &other).await?);
            }
        }
    }
    found.extend(own(access, volume).await?);
    Ok(found)
}

/// The newest snapshot of that name in [`list`].
///
/// # Errors
/// As [`own`], and when there is none.
pub async fn find<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    name: &str,
) -> Result<Found, CloneError> {
    let found = list(access, volume)
        .await?
        .into_iter()
        .rfind(|it| it.snapshot.name == name);
    found.ok_or_else(|| SnapshotError::NotFound(name.into()).into())
}
