//! The commands that set and list the volumes' schedules of snapshots.

use std::collections::BTreeMap;

use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::schedule::Schedule;
use polyfs_schema::volume::{
    Phase, VolumeChange, VolumeError, VolumeInfo, VolumeReply, VolumeRequest,
};

use super::admin;
use super::clones::CloneError;
use crate::Access;

/// The schedules of all volumes that have one.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn list<R: Runtime>(
    access: &Access<R>,
) -> Result<BTreeMap<VolumeId, Schedule>, CloneError> {
    match admin::request(access, VolumeRequest::Schedules).await? {
        VolumeReply::Schedules(all) => Ok(all),
        _ => Err(VolumeError::Unavailable.into()),
    }
}

/// Replaces a volume's schedule, which must pass [`Schedule::check`].
///
/// # Errors
/// As [`list`], and when the volume has changed since it was read.
pub async fn set<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    schedule: &Schedule,
) -> Result<VolumeInfo, CloneError> {
    let change = VolumeChange::Schedule(schedule.clone());
    let mut result = admin::change(access, volume, change.clone()).await;
    // The master may have finished creating it meanwhile.
    if matches!(result, Err(VolumeError::Conflict(_))) && volume.record.phase == Phase::Creating {
        let mut ready = volume.clone();
        ready.record.revision += 1;
        result = admin::change(access, &ready, change).await;
    }
    Ok(result?)
}
