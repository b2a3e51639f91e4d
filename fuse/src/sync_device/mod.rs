//! The loop device through which the kernel passes sync(2), syncfs(2) and umount(2) to a mount (docs/design/caching.md#sync-syncfs-and-umount).

mod dirty_page;
mod loop_device;

use std::fs::File;
use std::io::{self, PipeWriter, Read as _};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use nix::sys::memfd::{MFdFlags, memfd_create};

use self::dirty_page::DirtyPage;
use crate::mount::{block, detached};
use crate::protocol::capabilities::sync_method_is;

/// `fuseblk` gets SYNCFS from this version of the protocol (Linux 6.18).
const BLOCK_SYNCFS_MINOR: u32 = 45;

/// A loop device without content. The kernel frees it once this is dropped and its filesystem is unmounted.
pub struct SyncDevice {
    device: Arc<File>,
    page: Option<DirtyPage>,
}

impl SyncDevice {
    /// Returns `None` if the kernel needs no such device, or this process cannot have one.
    ///
    /// On older kernels, another thread calls `on_sync` for each sync. It must get the pipe to [`Mounted::sync_for`].
    ///
    /// [`Mounted::sync_for`]: crate::Mounted::sync_for
    pub fn open(on_sync: impl Fn(PipeWriter) + Send + 'static) -> Option<Self> {
        if !nix::unistd::geteuid().is_root() || sync_method_is("none") {
            return None;
        }
        Self::try_open(on_sync).unwrap_or_else(|error| {
            tracing::info!(%error, "cannot set up a loop device; sync(2) and syncfs(2) will not wait for this mount");
            None
        })
    }

    fn try_open(on_sync: impl Fn(PipeWriter) + Send + 'static) -> io::Result<Option<Self>> {
        let (minor, capabilities) = kernel_offer()?;
        let needs_page = minor < BLOCK_SYNCFS_MINOR || sync_method_is("page");
        if capabilities & fuser::InitFlags::FUSE_HAS_SYNCFS.bits() != 0 && !needs_page {
            return Ok(None);
        }
        std::mem::forget(block::hold_namespace()?);
        let (device, page) = if needs_page {
            let (device, page) = DirtyPage::attach(on_sync)?;
            (device, Some(page))
        } else {
            let empty = memfd_create(c"polyfs-sync", MFdFlags::MFD_CLOEXEC)?;
            (Arc::new(loop_device::attach(&empty.into(), false)?), None)
        };
        Ok(Some(Self { device, page }))
    }

    /// Call it once the filesystem is mounted with this device number. Returns `None` if that is another device.
    #[must_use]
    pub fn activate(self, mounted: Option<&str>) -> Option<Self> {
        mounted.filter(|it| crate::mount::table::is_block_device(it))?;
        self.page.iter().for_each(DirtyPage::dirty);
        Some(self)
    }
}

impl AsFd for SyncDevice {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }
}

/// The minor version and the flags of the kernel's INIT, from a connection that is made for this purpose.
#[expect(clippy::host_endian_bytes, reason = "FUSE uses the host's byte order")]
fn kernel_offer() -> io::Result<(u32, u64)> {
    let (mut connection, _root) = detached::fuse_file()?;
    // The kernel refuses a smaller buffer. The fields that it does not know stay zero.
    let mut init = [0; 8192];
    let _length = connection.read(&mut init)?;
    let word = |index: usize| u32::from_ne_bytes(init.as_chunks().0[index]);
    // The header has ten words.
    let (minor, low, high) = (word(11), word(13), word(14));
    Ok((minor, u64::from(low) | u64::from(high) << 32))
}
