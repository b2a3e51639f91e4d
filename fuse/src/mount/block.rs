//! Mounting with the type `fuseblk`, on a block device (docs/design/caching.md#sync-syncfs-and-umount).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Dev, FileType, Mode, OFlags};

use crate::mount::flags::MountFlags;
use crate::mount::{detached, mountpoint};

/// A private directory for device files. A container's /dev lacks the loop devices that appear after its start.
pub(crate) struct DeviceFiles(OwnedFd);

impl DeviceFiles {
    pub(crate) fn new() -> io::Result<Self> {
        detached::mount(c"tmpfs", &[]).map(Self)
    }

    pub(crate) fn add(&self, name: &str, kind: FileType, device: Dev) -> io::Result<()> {
        if name.contains('/') {
            return Err(io::ErrorKind::InvalidFilename.into());
        }
        let mode = Mode::RUSR | Mode::WUSR;
        Ok(rustix::fs::mknodat(&self.0, name, kind, mode, device)?)
    }

    pub(crate) fn open(&self, name: &str, access: OFlags) -> io::Result<File> {
        let flags = access | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.0, name, flags, Mode::empty())?.into())
    }
}

/// Detaches a new mount unless it is forgotten.
pub(crate) struct Undo(PathBuf);

impl Drop for Undo {
    fn drop(&mut self) {
        let _ = mountpoint::abort_and_detach(&self.0);
    }
}

/// Mounts for all users, and returns the connection with its INIT unread.
pub(crate) fn mount(
    device: BorrowedFd<'_>,
    path: &Path,
    flags: &MountFlags,
) -> io::Result<(OwnedFd, Undo)> {
    let connection = File::options().read(true).write(true).open("/dev/fuse")?;
    // The mount table shows the source as it is given. So it is a relative path, in the directory of a thread of its own.
    let (files, source) = (DeviceFiles::new()?, flags.source().to_owned());
    let number = rustix::fs::fstat(device)?.st_rdev;
    files.add(&source, FileType::BlockDevice, number)?;
    let options = format!(
        "fd={},rootmode=40000,user_id=0,group_id={},blksize={},default_permissions,allow_other",
        connection.as_raw_fd(),
        nix::unistd::getgid(),
        procfs::page_size(),
    );
    let (target, kind, bits) = (path.to_owned(), flags.block_type(), flags.to_bits());
    let mounting = polyfs_threads::spawn("polyfs-mount", move || {
        unshare_directory()?;
        nix::unistd::fchdir(&files.0)?;
        nix::mount::mount(Some(&*source), &target, Some(kind), bits, Some(&*options))
    })?;
    mounting.join().expect("system calls do not panic")?;
    Ok((connection.into(), Undo(path.to_owned())))
}

/// Gives this thread a working directory of its own.
#[expect(unsafe_code, reason = "nix has unshare(2) only with another feature")]
pub(crate) fn unshare_directory() -> nix::Result<()> {
    // SAFETY: it takes no pointer.
    nix::Error::result(unsafe { libc::unshare(libc::CLONE_FS) }).map(drop)
}

/// Every descriptor table with a FUSE connection needs this descriptor too.
///
/// The last task to leave a mount namespace unmounts it *before* it releases its files, and unmounting `fuseblk` waits for
/// a reply on that connection. With this descriptor the namespace ends after the other files are released.
pub(crate) fn hold_namespace() -> io::Result<OwnedFd> {
    // Without CLOEXEC: a worker is sent the connection before it runs.
    let (path, flags) = ("/proc/thread-self/ns/mnt", OFlags::RDONLY);
    Ok(rustix::fs::open(path, flags, Mode::empty())?)
}
