//! Runs the commands for the snapshots of a CSI driver.
//!
//! The ID of a snapshot that the driver has taken is its name, which is unique in the cluster and so survives the removal
//! or replacement of its volume. The ID of any other is `VOLUME@SNAPSHOT`.

use polyfs_schema::volume::check_name;
use polyfs_schema::volume::claim::RETAINED_PREFIX;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::host_dir::HostDir;
use crate::volumes::{Failure, run};

/// A snapshot as `polyfs kubernetes snapshots` prints it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SnapshotInfo {
    pub id: String,
    /// The name of its volume, which may be removed.
    pub volume: String,
    /// The argument by which commands find it now.
    pub reference: String,
    /// Seconds since the Unix epoch.
    pub created: i64,
    /// The volume's quota, in bytes.
    pub size: Option<u64>,
}

/// The ID for the name that an orchestrator gives, unless that is invalid.
pub fn id_for(name: &str) -> Option<String> {
    Some(format!("{RETAINED_PREFIX}{name}")).filter(|id| check_name(id).is_ok())
}

/// All snapshots that a driver has taken.
pub async fn list(dir: &HostDir) -> Result<Vec<SnapshotInfo>, Failure> {
    run(dir, &["kubernetes", "snapshots", "--json"]).await
}

/// `None` if no snapshot has the ID, or can have it.
pub async fn find(dir: &HostDir, id: &str) -> Result<Option<SnapshotInfo>, Failure> {
    if id.splitn(2, '@').any(|part| check_name(part).is_err()) {
        return Ok(None);
    }
    let mut found: Vec<SnapshotInfo> = run(dir, &["kubernetes", "snapshots", "--json", id]).await?;
    Ok(found.pop())
}

/// Takes the snapshot with an ID from [`id_for`].
pub async fn create(dir: &HostDir, volume: &str, id: &str) -> Result<(), Failure> {
    let words = ["snapshot", "create", "--json", "--", volume, id];
    run::<IgnoredAny>(dir, &words).await.map(drop)
}

/// Fails if the snapshot is gone, or its volume was renamed or removed since it was found.
pub async fn remove(dir: &HostDir, snapshot: &SnapshotInfo) -> Result<(), Failure> {
    let words = ["snapshot", "remove", "--json", "--", &snapshot.reference];
    run::<IgnoredAny>(dir, &words).await.map(drop)
}
