//! Gives a filled volume the name, options and tokens of another in one step. The other is removed, and so kept for a day.

use polyfs_access::volume::{self, succession};
use polyfs_master::volume::original_name;
use polyfs_schema::volume::VolumeInfo;

use crate::cluster::ClusterAccess;

/// `old` comes from [`succession::begin`]. Returns the name under which `polyfs volume restore` finds the old volume.
pub(crate) async fn finish(
    access: &ClusterAccess,
    old: &VolumeInfo,
    new: &VolumeInfo,
) -> anyhow::Result<String> {
    succession::finish(access, old, new.id).await?;
    let previous = original_name(&old.record.name, old.id);
    volume::remove(access, &previous, false).await?;
    Ok(previous)
}
