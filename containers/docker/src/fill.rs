//! The state of a volume's first fill, in which Docker copies an image's directory into it.
//!
//! A host takes the cluster-wide fill lock, and puts a marker on the empty root. It removes the marker when the copy is
//! complete and durable. So a marker that the next holder of the lock finds is that of an interrupted fill.

pub(crate) mod repair;

use std::fs::{self, File, FileTimes};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::errno::Errno;
use polyfs_schema::fill::{IOCTL_COMMIT, IOCTL_LOCK, IOCTL_UNLOCK};
use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};

/// Its value is the root's access time before the copy. Docker sets that time before it copies the first entry.
/// An engine in a user namespace could not use `trusted.`.
const MARKER: &str = "user.polyfs.fill";

/// The root of a mounted volume. All calls block during an outage. Dropping it releases the fill lock.
pub(crate) struct Root {
    path: PathBuf,
    directory: File,
    may_have_lock: bool,
}

impl Root {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            path: path.into(),
            directory: File::open(path)?,
            may_have_lock: false,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn is_empty(&self) -> io::Result<bool> {
        Ok(fs::read_dir(&self.path)?.next().transpose()?.is_none())
    }

    /// Fails with `Unsupported` if the mount is of a release without the lock.
    pub(crate) fn try_lock(&mut self) -> io::Result<bool> {
        self.may_have_lock = true;
        match self.ioctl(IOCTL_LOCK) {
            Ok(()) => Ok(true),
            Err(Errno::EAGAIN) => Ok(false),
            Err(Errno::ENOTTY | Errno::ENOSYS) => Err(io::ErrorKind::Unsupported.into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the mount's changes durable. Fails if any of its calls has failed under the lock.
    pub(crate) fn commit(&self) -> io::Result<()> {
        Ok(self.ioctl(IOCTL_COMMIT)?)
    }

    pub(crate) fn mark(&self) -> io::Result<()> {
        // An earlier copy of an empty directory may have left the image's time.
        let now = FileTimes::new().set_accessed(SystemTime::now());
        self.directory.set_times(now)?;
        fsetxattr(
            &self.directory,
            MARKER,
            &self.access_time()?,
            XattrFlags::empty(),
        )?;
        self.directory.sync_all()
    }

    pub(crate) fn unmark(&self) -> io::Result<()> {
        match fremovexattr(&self.directory, MARKER) {
            Ok(()) => self.directory.sync_all(),
            Err(rustix::io::Errno::NODATA) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn is_marked(&self) -> io::Result<bool> {
        Ok(self.marker()?.is_some())
    }

    /// Whether the root is marked, and Docker has begun to copy since.
    pub(crate) fn has_copy_begun(&self) -> io::Result<bool> {
        let Some(before) = self.marker()? else {
            return Ok(false);
        };
        Ok(before != self.access_time()?)
    }

    fn marker(&self) -> io::Result<Option<Vec<u8>>> {
        let mut value = [0; 64];
        match fgetxattr(&self.directory, MARKER, &mut value) {
            Ok(length) => Ok(Some(value[..length].to_vec())),
            Err(rustix::io::Errno::NODATA) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn access_time(&self) -> io::Result<Vec<u8>> {
        let stat = rustix::fs::fstat(&self.directory)?;
        Ok(format!("{}.{:09}", stat.st_atime, stat.st_atime_nsec).into())
    }

    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    fn ioctl(&self, command: u16) -> nix::Result<()> {
        // SAFETY: the descriptor is open, and these requests have no argument.
        let result = unsafe { nix::libc::ioctl(self.directory.as_raw_fd(), command.into(), 0) };
        Errno::result(result).map(drop)
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        if self.may_have_lock {
            let _ends_with_the_mount = self.ioctl(IOCTL_UNLOCK);
        }
    }
}
