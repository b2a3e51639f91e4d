//! System calls through the mount itself, which make the kernel show or reload a file's attributes, or lock its inode.
//!
//! No notification lowers the kernel's size, and the kernel may ignore any reply that would. A second stat, from the kernel's
//! cache, shows whether the first has worked.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fuser::INodeNo;
use polyfs_host::mount_table::MountTable;
use rustix::fs::{AtFlags, Mode, OFlags, Statx, StatxFlags};

use crate::mount::block::unshare_directory;

/// The `struct file_handle` of a FUSE inode (`fuse_encode_fh`).
#[repr(C)]
struct FileHandle {
    bytes: u32,
    kind: i32,
    /// The high and low halves of the inode number, and the generation.
    words: [u32; 3],
}

const FILEID_INO64_GEN: i32 = 0x81;

/// The descriptor of a measurement keeps the mount busy, so it ends after this many intervals.
const MEASURE_POLLS: u32 = 20;
const MEASURE_INTERVAL: Duration = Duration::from_micros(50);

/// No file has this extended attribute. The kernel checks no permission for names in `system.`.
pub(crate) const LOCK_XATTR: &str = "system.polyfs_inode_lock";

/// Where this process reaches its own mount.
#[derive(Clone, Debug)]
pub(crate) struct OwnMount {
    pub(crate) path: PathBuf,
    /// `major:minor`, if the mount table had it.
    pub(crate) device: Option<String>,
}

impl OwnMount {
    fn contains(&self, cached: &Statx) -> bool {
        let device = format!("{}:{}", cached.stx_dev_major, cached.stx_dev_minor);
        self.device.as_ref().is_none_or(|own| *own == device)
    }

    /// The root as an O_PATH descriptor, also if the mount has been moved or is covered at its first mount point. No
    /// descriptor is kept, because it would delay unmounting.
    pub(crate) fn root(&self) -> io::Result<OwnedFd> {
        let open = |path: &Path| {
            let root =
                rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
            let cached = stat(&root, AtFlags::STATX_DONT_SYNC).ok()?;
            self.contains(&cached).then_some(root)
        };
        if let Some(root) = open(&self.path) {
            return Ok(root);
        }
        let table = MountTable::read()?;
        let mut own = (table.entries().iter())
            .filter(|it| self.device.as_ref() == Some(&it.device) && it.root == Path::new("/"));
        own.find_map(|it| open(&it.point))
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Without CAP_DAC_READ_SEARCH, the file must still be at the relative `path`.
    fn open(&self, number: INodeNo, path: &[u8]) -> io::Result<OwnedFd> {
        let root = self.root()?;
        let file = open_by_handle(&root, number).or_else(|_| {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            rustix::fs::openat(&root, OsStr::from_bytes(path), flags, Mode::empty())
        })?;
        let cached = stat(&file, AtFlags::STATX_DONT_SYNC)?;
        let is_same = cached.stx_ino == number.0 && self.contains(&cached);
        is_same
            .then_some(file)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Makes the kernel send a REMOVEXATTR of [`LOCK_XATTR`], during which it holds the inode's lock (`vfs_removexattr`).
    pub(crate) fn lock_inode(&self, number: INodeNo, path: &[u8]) -> io::Result<()> {
        let file = self.open(number, path)?;
        // fremovexattr(2) refuses an O_PATH descriptor.
        let link = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
        match rustix::fs::removexattr(link, LOCK_XATTR) {
            Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
            result => Ok(result?),
        }
    }

    /// Returns the kernel's size afterwards.
    pub(crate) fn refresh(&self, number: INodeNo, path: &[u8]) -> io::Result<u64> {
        let file = self.open(number, path)?;
        stat(&file, AtFlags::STATX_FORCE_SYNC)?;
        Ok(stat(&file, AtFlags::STATX_DONT_SYNC)?.stx_size)
    }

    /// Returns the kernel's size as soon as it is `expected`, or after [`MEASURE_POLLS`].
    pub(crate) fn measure(&self, number: INodeNo, path: &[u8], expected: u64) -> io::Result<u64> {
        let file = self.open(number, path)?;
        let size = || Ok(stat(&file, AtFlags::STATX_DONT_SYNC)?.stx_size);
        for _ in 0..MEASURE_POLLS {
            if size()? == expected {
                return Ok(expected);
            }
            std::thread::sleep(MEASURE_INTERVAL);
        }
        size()
    }
}

fn stat(file: &OwnedFd, flags: AtFlags) -> rustix::io::Result<Statx> {
    let flags = flags | AtFlags::EMPTY_PATH;
    rustix::fs::statx(file, "", flags, StatxFlags::BASIC_STATS)
}

#[expect(unsafe_code, reason = "open_by_handle_at(2) has no safe wrapper")]
fn open_by_handle(root: &OwnedFd, number: INodeNo) -> io::Result<OwnedFd> {
    let half = |shift: u32| u32::try_from(number.0 >> shift & 0xffff_ffff).expect("it is masked");
    let handle = FileHandle {
        bytes: 12,
        kind: FILEID_INO64_GEN,
        words: [half(32), half(0), 0],
    };
    // The call refuses an O_PATH descriptor, and opening the root would cost two requests.
    unshare_directory()?;
    nix::unistd::fchdir(root)?;
    let (root, flags) = (libc::AT_FDCWD, libc::O_PATH | libc::O_CLOEXEC);
    // SAFETY: the kernel only reads `handle`, which is as long as it says.
    let fd = unsafe { libc::syscall(libc::SYS_open_by_handle_at, root, &raw const handle, flags) };
    let fd = nix::errno::Errno::result(fd);
    nix::unistd::chdir("/")?;
    let fd = RawFd::try_from(fd?).expect("it is a descriptor");
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
