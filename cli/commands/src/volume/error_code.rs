//! The `code` of a failed volume command in `--json`.

use polyfs_access::volume::clones::CloneError;
use polyfs_access::volume::erasure::ErasureError;
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::volume::VolumeError;

use crate::transfer::Failure;

pub(crate) fn code(error: &anyhow::Error) -> &'static str {
    if let Some(failure) = error.downcast_ref::<Failure>() {
        return failure.code;
    }
    match error.downcast_ref() {
        Some(ErasureError::Volume(error)) => return volume_code(Some(error)),
        Some(_) => return "refused",
        None => {}
    }
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(CloneError::Snapshot(error)), _) | (_, Some(error)) => snapshot_code(error),
        (Some(CloneError::Volume(error)), _) => volume_code(Some(error)),
        (Some(CloneError::Mounted(..)), _) => "mounted",
        (Some(CloneError::Exists(_)), _) => "exists",
        (Some(CloneError::Stalled(_)) | None, None) => volume_code(error.downcast_ref()),
    }
}

const fn snapshot_code(error: &SnapshotError) -> &'static str {
    match error {
        SnapshotError::NotFound(_) | SnapshotError::NoVolume => "not_found",
        SnapshotError::InUse { .. } => "mounted",
        SnapshotError::Exists(_) => "exists",
        SnapshotError::Unavailable | SnapshotError::Unresponsive(_) => "unavailable",
        _ => "refused",
    }
}

const fn volume_code(error: Option<&VolumeError>) -> &'static str {
    match error {
        Some(VolumeError::NotFound(_)) => "not_found",
        Some(VolumeError::Mounted { .. } | VolumeError::SeveralWriters { .. }) => "mounted",
        Some(VolumeError::Exists(_) | VolumeError::NameTaken(_)) => "exists",
        Some(VolumeError::Unavailable) | None => "unavailable",
        Some(_) => "refused",
    }
}
