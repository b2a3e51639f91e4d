//! The directories on which the supervisor mounts, and the files that were stranded in them.
//!
//! Docker binds whatever it finds at a path. So its mount points are on a *guard*: a read-only tmpfs. Where the
//! supervisor's mounts do not propagate, the path does not exist, and without its mount it is unwritable even for root.
//! The immutable attribute would need a capability that an installed plugin cannot get.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, Result};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use polyfs_host::mount_table::MountTable;

/// A guard's source in the mount table.
pub(crate) const GUARD: &str = "volume-guard";

/// A new directory with a unique name, which is detached and deleted on drop.
pub(crate) struct MountPoint {
    /// The entry of the root directory: the guard if there is one, or else `path`.
    entry: PathBuf,
    pub(crate) path: PathBuf,
}

impl MountPoint {
    pub(crate) fn create(root: &Path, has_guard: bool) -> Result<Self> {
        let name = crate::unique_id()?;
        let entry = root.join(&name);
        fs::create_dir(&entry).with_context(|| format!("cannot create {}", entry.display()))?;
        let mut point = Self {
            path: entry.clone(),
            entry,
        };
        if has_guard {
            point.path.push(name);
            point.guard().context("cannot protect the mount point")?;
        }
        Ok(point)
    }

    fn guard(&self) -> io::Result<()> {
        let options = Some("size=4k,mode=755");
        let tmpfs = |flags| mount(Some(GUARD), &self.entry, Some("tmpfs"), flags, options);
        tmpfs(MsFlags::empty())?;
        fs::create_dir(&self.path)?;
        // This changes the superblock, so it covers the copies in other namespaces.
        Ok(tmpfs(MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY)?)
    }
}

impl Drop for MountPoint {
    fn drop(&mut self) {
        remove(&self.entry);
    }
}

/// Detaches an entry of the root directory, and deletes it unless it has files.
pub(crate) fn remove(entry: &Path) {
    let _not_mounted = umount2(entry, MntFlags::MNT_DETACH);
    if let Err(error) = fs::remove_dir(entry) {
        tracing::warn!(path = %entry.display(), %error, "cannot delete a mount point");
    }
}

/// The sorted names of the mount points in `root` that have files on the local disk.
///
/// # Errors
/// If `root` or the mount table is unreadable.
pub fn stranded(root: &Path) -> Result<Vec<OsString>> {
    let (root, mut names) = (root.canonicalize()?, Vec::new());
    let entries = fs::read_dir(&root)?.collect::<io::Result<Vec<_>>>()?;
    let (table, disk) = (MountTable::read()?, root.metadata()?.dev());
    for entry in entries {
        let path = entry.path();
        // A mount may hang, or have appeared since the table was read.
        let first_file = || fs::read_dir(&path).ok()?.next()?.ok()?.metadata().ok();
        if table.at(&path).is_none() && first_file().is_some_and(|file| file.dev() == disk) {
            names.push(entry.file_name());
        }
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_with_local_files_is_kept_and_reported() {
        let root = tempfile::tempdir().unwrap();
        let points = [(); 2].map(|()| MountPoint::create(root.path(), false).unwrap());
        let [written, empty] = points.each_ref().map(|it| it.path.clone());
        fs::write(written.join("orders"), "1").unwrap();
        let names = stranded(root.path()).unwrap();
        assert_eq!(names, [written.file_name().unwrap()]);
        drop(points);
        assert!(written.join("orders").exists() && !empty.exists());
    }
}
