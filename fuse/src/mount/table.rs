//! Questions about this process's mount table. None touches a mounted filesystem.

use std::path::{Path, PathBuf};

use polyfs_host::mount_table::MountTable;

/// Whether a filesystem with this `major:minor` number is on a block device.
pub(crate) fn is_block_device(device: &str) -> bool {
    !device.starts_with("0:")
}

/// What is mounted on the last mount at exactly `path`.
pub(crate) fn mount_inside(path: &Path) -> Option<PathBuf> {
    let table = MountTable::read().ok()?;
    let holder = table.at(path)?.id;
    let inside = table.entries().iter().rfind(|it| it.parent == holder)?;
    Some(inside.point.clone())
}

/// Where the filesystem is mounted that holds `path`, a real one, if it is one of PolyFS.
#[must_use]
pub fn polyfs_around(path: &Path) -> Option<PathBuf> {
    let table = MountTable::read().ok()?;
    let mount = table.around(path).filter(|it| it.is_polyfs())?;
    Some(mount.point.clone())
}
