//! System calls through the mount itself, which make the kernel reload a file's attributes or lock its inode.
//!
//! No notification lowers the kernel's size, and the kernel may ignore any reply that would. A second stat, from the kernel's
//! cache, shows whether the first has worked.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use fuser::INodeNo;
use rustix::fs::{AtFlags, Mode, OFlags, Statx, StatxFlags};

/// The `struct file_handle` of a FUSE inode (`fuse_encode_fh`).
#[repr(C)]
struct FileHandle {
    bytes: u32,
    kind: i32,
    /// The high and low halves of the inode number, and the generation.
    words: [u32; 3],
}

const FILEID_INO64_GEN: i32 = 0x81;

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
    /// Without CAP_DAC_READ_SEARCH, the file must still be at the relative `path`.
    fn open(&self, number: INodeNo, path: &[u8]) -> rustix::io::Result<OwnedFd> {
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(&self.path, flags, Mode::empty())?;
        open_by_handle(&root, number).or_else(|_| {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            rustix::fs::openat(&root, OsStr::from_bytes(path), flags, Mode::empty())
        })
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
        let cached = stat(&file, AtFlags::STATX_DONT_SYNC)?;
        let device = format!("{}:{}", cached.stx_dev_major, cached.stx_dev_minor);
        if cached.stx_ino == number.0 && self.device == Some(device) {
            Ok(cached.stx_size)
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }
}

fn stat(file: &OwnedFd, flags: AtFlags) -> rustix::io::Result<Statx> {
    let flags = flags | AtFlags::EMPTY_PATH;
    rustix::fs::statx(file, "", flags, StatxFlags::BASIC_STATS)
}

#[expect(unsafe_code, reason = "open_by_handle_at(2) has no safe wrapper")]
fn open_by_handle(root: &OwnedFd, number: INodeNo) -> nix::Result<OwnedFd> {
    let half = |shift: u32| u32::try_from(number.0 >> shift & 0xffff_ffff).expect("it is masked");
    let handle = FileHandle {
        bytes: 12,
        kind: FILEID_INO64_GEN,
        words: [half(32), half(0), 0],
    };
    let (root, flags) = (root.as_raw_fd(), libc::O_PATH | libc::O_CLOEXEC);
    // SAFETY: the kernel only reads `handle`, which is as long as it says.
    let fd = unsafe { libc::syscall(libc::SYS_open_by_handle_at, root, &raw const handle, flags) };
    let fd = RawFd::try_from(nix::errno::Errno::result(fd)?).expect("it is a descriptor");
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
