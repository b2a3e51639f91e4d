//! Keeps programs from writing to the local directory below a permanent mount.
//!
//! The immutable flag stops root too, and survives a reboot. Where it cannot be set, a read-only tmpfs covers the
//! directory. All paths are real ones.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::libc;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{AUTOFS_SUPER_MAGIC, statfs};
use polyfs_host::mount_table::{Mount, mount_at};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// The source of the tmpfs in the mount table. contrib/mount/umount.sh knows it too.
const COVER: &str = "polyfs-guard";

/// The local directory at a mount point, even if a mount hides it.
pub(crate) struct BareDirectory {
    path: PathBuf,
    /// The copy of the parent's mount that `path` leads through.
    tree: Option<OwnedFd>,
}

impl BareDirectory {
    /// Needs `CAP_SYS_ADMIN` if the directory is hidden.
    pub(crate) fn open(point: &Path) -> io::Result<Self> {
        let hides = |it: Mount| it.is_fuse() || it.kind == "autofs" || is_cover(&it);
        let (path, tree) = match point.parent().zip(point.file_name()) {
            Some((parent, name)) if mount_at(point).is_some_and(hides) => {
                let tree = without_submounts(parent)?;
                let parent = PathBuf::from(format!("/proc/self/fd/{}", tree.as_raw_fd()));
                (parent.join(name), Some(tree))
            }
            _ => (point.into(), None),
        };
        Ok(Self { path, tree })
    }

    pub(crate) const fn is_hidden(&self) -> bool {
        self.tree.is_some()
    }

    pub(crate) fn is_empty(&self) -> io::Result<bool> {
        Ok(self.path.read_dir()?.next().is_none())
    }

    fn make_immutable(&self) -> io::Result<()> {
        let directory = File::open(&self.path)?;
        let flags = ioctl_getflags(&directory)?;
        if !flags.contains(IFlags::IMMUTABLE) {
            ioctl_setflags(&directory, flags | IFlags::IMMUTABLE)?;
            directory.sync_all()?;
        }
        Ok(())
    }
}

/// A detached bind mount of `directory`.
#[expect(unsafe_code, reason = "nix has no wrapper for open_tree(2)")]
fn without_submounts(directory: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(directory.as_os_str().as_bytes())?;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: the path is a zero-terminated string that outlives the call.
    let result =
        unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags) };
    match RawFd::try_from(result) {
        // SAFETY: the descriptor is new, and has no other owner.
        Ok(descriptor @ 0..) => Ok(unsafe { OwnedFd::from_raw_fd(descriptor) }),
        _ => Err(io::Error::last_os_error()),
    }
}

fn is_cover(mount: &Mount) -> bool {
    mount.kind == "tmpfs" && mount.source == COVER
}

/// Makes an empty mount point unwritable. A directory with files may have been named by mistake, and is left alone.
pub(crate) fn protect(point: &Path, may_cover: bool) -> io::Result<()> {
    // An automounter's directory holds no files.
    if mount_at(point).is_some_and(|it| is_cover(&it) || it.kind == "autofs") {
        return Ok(());
    }
    let bare = BareDirectory::open(point)?;
    if statfs(&bare.path)?.filesystem_type() == AUTOFS_SUPER_MAGIC || !bare.is_empty()? {
        return Ok(());
    }
    match bare.make_immutable() {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(()),
        Err(_) if may_cover && !bare.is_hidden() => {
            let (kind, options) = (Some("tmpfs"), Some("mode=0"));
            Ok(mount(
                Some(COVER),
                point,
                kind,
                MsFlags::MS_RDONLY,
                options,
            )?)
        }
        result => result,
    }
}

/// Removes the tmpfs of [`protect`], if it is the uppermost mount.
pub(crate) fn uncover(point: &Path) -> io::Result<()> {
    if mount_at(point).is_some_and(|it| is_cover(&it)) {
        umount2(point, MntFlags::MNT_DETACH)?;
    }
    Ok(())
}
