//! Detects what the filesystem under a data directory supports, and warns about what it lacks.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, fstatfs, statfs};
use polyfs_host::mount_table::{Mount, MountTable, mount_id};
use polyfs_schema::diagnosis::FilesystemFlaw;
use polyfs_store::disk::Space;

use crate::disk::{PUNCH_HOLE, fallocate, space_at};
use crate::nocow;

/// Filesystems on which every overwrite needs free space, by their statfs(2) magic number.
const COPY_ON_WRITE: [(i128, &str); 3] = [
    (0x2fc1_2fc1, "ZFS"),
    (0xca45_1a4e, "bcachefs"),
    (0x3434, "NILFS"),
];
/// Where no space can be reserved, the disk counts as full with this much left, or an eighth of it if that is less.
const MARGIN_BYTES_MAX: u64 = 1 << 30;
/// The free space assumed on a filesystem that reports no size.
const UNKNOWN_SIZE_BYTES: u64 = 16 << 30;

/// The limitations of a filesystem. The default is none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Limitations {
    pub(crate) no_hole_punching: bool,
    copy_on_write: bool,
    pub(crate) flaws: Vec<FilesystemFlaw>,
}

impl Limitations {
    /// Prepares the locked data directory `dir`, which holds the files `names`.
    pub(crate) fn prepare(dir: &Path, names: &[String]) -> Self {
        let data = dir.display();
        let copy_on_write = avoid_copy_on_write(dir, names).inspect_err(|cause| {
            tracing::warn!(%data, "cannot reserve space: {cause}. The node refuses writes before the disk is full, but may stop if another program fills it");
        });
        if space_at(dir).is_ok_and(|space| space.total == 0) {
            tracing::warn!(%data, "cannot reserve space: the filesystem reports no size. Set --capacity, or the node may stop when the disk is full");
        }
        let no_fallocate = lacks_fallocate(dir, 0);
        if no_fallocate {
            tracing::warn!(%data, "the filesystem does not support fallocate; reserving space by writing zeros, which is slower, and gives no reserve if the filesystem compresses them");
        }
        let no_hole_punching = lacks_fallocate(dir, PUNCH_HOLE);
        if no_hole_punching {
            tracing::warn!(%data, "the filesystem cannot punch holes; the node reuses the space of deleted files, but cannot return it to other programs");
        }
        let mount = File::open(dir).ok().as_ref().and_then(mount_of);
        Self {
            flaws: flaws(
                mount,
                copy_on_write.is_err(),
                no_fallocate || no_hole_punching,
            ),
            no_hole_punching,
            copy_on_write: copy_on_write.is_err(),
        }
    }

    /// The part of the reported space that the store may count on.
    pub(crate) fn usable(&self, mut space: Space) -> Space {
        if space.total == 0 {
            (space.free, space.total) = (UNKNOWN_SIZE_BYTES, UNKNOWN_SIZE_BYTES);
        } else {
            space.free = space.free.saturating_sub(self.margin_bytes(space.total));
        }
        space
    }

    /// The free space that [`Self::usable`] hides on a filesystem of this size.
    pub(crate) fn margin_bytes(&self, total_bytes: u64) -> u64 {
        match self.copy_on_write {
            true => MARGIN_BYTES_MAX.min(total_bytes / 8),
            false => 0,
        }
    }
}

/// The flaws that a node would report for the filesystem of `scratch`, an empty temporary file.
#[must_use]
pub fn filesystem_flaws(scratch: &File) -> Vec<FilesystemFlaw> {
    let kind = fstatfs(scratch).map(|it| i128::from(it.filesystem_type().0));
    let lacks = |mode| {
        fallocate(scratch.as_raw_fd(), mode, 0, 4096).is_err_and(|error| is_unsupported(&error))
    };
    let copy_on_write = COPY_ON_WRITE.iter().any(|(magic, _)| kind == Ok(*magic));
    flaws(
        mount_of(scratch),
        copy_on_write,
        lacks(0) || lacks(PUNCH_HOLE),
    )
}

pub(crate) fn mount_of(file: &File) -> Option<Mount> {
    let id = mount_id(file).ok()??;
    // A node in a container reaches its host's disks through the first process. Mount IDs are unique across namespaces.
    ["self", "1"].into_iter().find_map(|process| {
        let mounts = MountTable::of(process).ok()?.into_entries();
        mounts.into_iter().find(|it| it.id == id)
    })
}

fn flaws(mount: Option<Mount>, copy_on_write: bool, no_fallocate: bool) -> Vec<FilesystemFlaw> {
    let mut flaws = Vec::new();
    if let Some(Mount {
        kind,
        super_options,
        ..
    }) = mount
    {
        match kind.split('.').next().unwrap_or_default() {
            "tmpfs" | "ramfs" | "devtmpfs" | "rootfs" => flaws.push(FilesystemFlaw::Volatile(kind)),
            "overlay" => flaws.push(FilesystemFlaw::Overlay),
            "nfs" | "nfs4" | "cifs" | "smb3" | "9p" | "ceph" | "virtiofs" | "vboxsf" | "fuse"
            | "fuseblk" => flaws.push(FilesystemFlaw::Remote(kind)),
            _ => {}
        }
        for option in [
            "nobarrier",
            "volatile",
            "fsync=volatile",
            "fsync_mode=nobarrier",
        ] {
            let (key, value) = option.split_once('=').unzip();
            if super_options
                .get(key.unwrap_or(option))
                .is_some_and(|it| it.as_deref() == value)
            {
                flaws.push(FilesystemFlaw::UnsafeOption(option.into()));
            }
        }
    }
    flaws.extend(copy_on_write.then_some(FilesystemFlaw::CopyOnWrite));
    flaws.extend(no_fallocate.then_some(FilesystemFlaw::NoFallocate));
    flaws
}

/// Turns off copy-on-write where the filesystem has it; the error says why it remains.
fn avoid_copy_on_write(dir: &Path, names: &[String]) -> Result<(), String> {
    let kind = statfs(dir)
        .map_err(|error| error.to_string())?
        .filesystem_type();
    if kind == BTRFS_SUPER_MAGIC {
        return nocow::disable_cow(dir, names)
            .map_err(|error| format!("some files on btrfs are still copy-on-write ({error})"));
    }
    match COPY_ON_WRITE
        .iter()
        .find(|(magic, _)| *magic == i128::from(kind.0))
    {
        Some((_, name)) => Err(format!("{name} is a copy-on-write filesystem")),
        None => Ok(()),
    }
}

/// Tries a mode of fallocate(2) on a scratch file. Other failures, such as a full disk, are left for the store to report.
fn lacks_fallocate(dir: &Path, mode: libc::c_int) -> bool {
    let path = dir.join(".probe");
    let _ = fs::remove_file(&path);
    let tried = File::create_new(&path).and_then(|file| fallocate(file.as_raw_fd(), mode, 0, 4096));
    let _ = fs::remove_file(&path);
    tried.is_err_and(|error| is_unsupported(&error))
}

/// Whether fallocate(2), called with a valid range, failed because the filesystem or kernel lacks it.
pub(crate) fn is_unsupported(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_on_write_keeps_a_margin_and_an_unknown_size_is_not_full() {
        let usable_mib = |copy_on_write, free: u64, total: u64| {
            let limitations = Limitations {
                copy_on_write,
                ..Limitations::default()
            };
            limitations
                .usable(Space {
                    free: free << 20,
                    total: total << 20,
                })
                .free
                >> 20
        };
        assert_eq!(usable_mib(false, 300, 800), 300);
        assert_eq!(usable_mib(true, 300, 800), 200);
        assert_eq!(usable_mib(true, 1000, 100_000), 0);
        assert_eq!(usable_mib(true, 1030, 100_000), 6);
        assert!(usable_mib(false, 0, 0) > 1024);
    }
}
