//! Binds a supervisor's mount to a workload's path, and removes it again. These calls may block.
//!
//! A mount is first bound to a private staging directory and checked there. So a target never shows a local directory,
//! and its flags are set before it propagates, which a later remount would not.

use std::fs::{self, DirBuilder, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use polyfs_host::mount_table::{Mount, MountTable};

use crate::capability::MOUNT_FLAGS;

/// Set-group-ID, and full access for the owner and the group, as kubelet sets them for `fsGroup`.
const GROUP_MODE: u32 = 0o2770;
/// A bare target is not immutable, because kubelet and a driver of an earlier release must be able to delete it.
const TARGET_MODE: u32 = 0o500;
/// Holds the staging directories. It is in the driver's container, so they end with it.
const STAGING_ROOT: &str = "/run/polyfs-staging";

/// A verified bind mount that only this process sees. It is removed on drop.
pub(crate) struct Staged(PathBuf);

impl Staged {
    /// Fails unless `source` is the PolyFS mount with this device number.
    pub(crate) fn new(source: &Path, device: &str, flags: MsFlags) -> Result<Self> {
        let staged = Self(Path::new(STAGING_ROOT).join(polyfs_supervisor::unique_id()?));
        fs::create_dir_all(&staged.0).context("cannot create a staging directory")?;
        bind(source, &staged.0)?;
        let table = MountTable::read()?;
        let entry = table.at(&staged.0).filter(|entry| entry.device == device);
        let entry = entry.with_context(|| {
            let source = source.display();
            format!("the mount at {source} has ended, or does not propagate to the driver")
        })?;
        let flags = flags | flags_of(entry);
        if flags != flags_of(entry) {
            let flags = flags | MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
            mount(None::<&str>, &staged.0, None::<&str>, flags, None::<&str>)
                .context("cannot set the mount options")?;
        }
        Ok(staged)
    }

    pub(crate) fn is_staging(path: &Path) -> bool {
        path.starts_with(STAGING_ROOT)
    }

    /// Lets the group write to the root. New files inherit the group, and existing ones are left alone.
    pub(crate) fn grant(&self, group: u32) -> Result<()> {
        let grant = || {
            let root = fs::metadata(&self.0)?;
            if root.gid() != group {
                chown(&self.0, None, Some(group))?;
            }
            match root.mode() & GROUP_MODE {
                GROUP_MODE => Ok(()),
                _ => fs::set_permissions(&self.0, Permissions::from_mode(root.mode() | GROUP_MODE)),
            }
        };
        grant().with_context(|| format!("cannot give the volume's root to group {group}"))
    }

    /// Creates `target` if necessary, and binds the mount there.
    pub(crate) fn publish(&self, table: &MountTable, target: &Path) -> Result<()> {
        // Otherwise only this process would see the mount, and the workload would get the empty directory.
        ensure!(
            table
                .containing(target)
                .is_some_and(|entry| { entry.shared.is_some() && entry.point != Path::new("/") }),
            "mounts at {} do not reach the host; give the driver that directory with bidirectional propagation",
            target.display()
        );
        match DirBuilder::new().mode(TARGET_MODE).create(target) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                return Err(error).with_context(|| format!("cannot create {}", target.display()));
            }
            _ => {}
        }
        let is_directory = fs::symlink_metadata(target)?.is_dir();
        ensure!(is_directory, "{} is not a directory", target.display());
        bind(&self.0, target)
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        let _not_mounted = umount2(&self.0, MntFlags::MNT_DETACH);
        let _absent = fs::remove_dir(&self.0);
    }
}

fn bind(source: &Path, target: &Path) -> Result<()> {
    let flags = MsFlags::MS_BIND;
    mount(Some(source), target, None::<&str>, flags, None::<&str>)
        .with_context(|| format!("cannot bind {} to {}", source.display(), target.display()))
}

pub(crate) fn flags_of(entry: &Mount) -> MsFlags {
    let is_set = |(name, _): &(&str, MsFlags)| entry.options.contains_key(*name);
    let flags = MOUNT_FLAGS.into_iter().filter(is_set);
    flags.map(|(_, flag)| flag).collect()
}

/// Unmounts `target` and deletes the empty directory. It never touches the mount, which may be dead, or any file.
pub(crate) fn unpublish(target: &Path) -> Result<()> {
    while MountTable::read()?.at(target).is_some_and(Mount::is_polyfs) {
        umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)
            .with_context(|| format!("cannot unmount {}", target.display()))?;
    }
    match fs::remove_dir(target) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot delete {}", target.display()))
        }
        _ => Ok(()),
    }
}
