//! The capabilities and limits that INIT negotiates with the kernel.

use fuser::{InitFlags, KernelConfig};

/// The kernel writes at most this much in one request.
pub(crate) const WRITE_BYTES_MAX: u32 = 1 << 20;
/// The background requests (read-ahead, write-back, asynchronous I/O) that every connection allows.
const BACKGROUND_MIN: u16 = 64;
/// The mount holds a copy of each, of up to [`WRITE_BYTES_MAX`].
const BACKGROUND_MAX: u16 = 256;
/// Beyond this many, the kernel starts no read-ahead or write-back that can wait.
const CONGESTION_THRESHOLD: u16 = 48;
/// Threads that read requests from the kernel.
pub(crate) const READER_THREADS: usize = 2;

/// Whether `POLYFS_MOUNT_SYNC` has this value. `none` uses no loop device, and `page` the method for kernels before 6.18.
///
/// A supervisor of 0.4.0 starts the mounts of this release during an upgrade, and would not find one of the type `fuseblk`. It
/// sets only their label.
pub(crate) fn sync_method_is(name: &str) -> bool {
    let label = std::env::var_os("POLYFS_MOUNT_LABEL");
    match std::env::var_os("POLYFS_MOUNT_SYNC") {
        Some(method) => method == name,
        None => name == "none" && label.is_some_and(|it| it == "docker" || it == "kubernetes"),
    }
}

/// What differs between kernels.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Features {
    /// A file that bypasses the page cache can still be mapped (Linux 6.6).
    pub(crate) maps_direct_files: bool,
    /// The kernel marks the requests of callers without CAP_FSETID (Linux 5.11).
    pub(crate) marks_unprivileged: bool,
    /// An invalidation waits for write-back that is under way. Older kernels write from a copy of the page.
    pub(crate) awaits_write_back: bool,
    /// A write-back zeroes the cached bytes beyond the kernel's size (Linux 6.17, which has the protocol version of 6.16).
    pub(crate) write_back_zeroes: bool,
    /// Direct writes can safely share the inode's lock (Linux 6.16). On earlier kernels, two that meet a mapping's
    /// write-back both call `fuse_set_nowrite`, and the second hits a `BUG_ON`.
    pub(crate) has_parallel_writes: bool,
    /// The connection allows at least this many background requests.
    pub(crate) background_max: u16,
}

/// See [`Features::write_back_zeroes`].
pub(crate) const fn write_back_zeroes(protocol_minor: u32) -> bool {
    protocol_minor >= 44
}

/// The most background requests that the kernel grants to any user, and that the mount has memory for.
fn background_max() -> u16 {
    let limit = std::fs::read_to_string("/sys/module/fuse/parameters/max_user_bgreq");
    let limit = limit.ok().and_then(|text| text.trim().parse().ok());
    limit.unwrap_or(0).clamp(BACKGROUND_MIN, BACKGROUND_MAX)
}

/// `is_inherited`: an earlier worker has negotiated the capabilities that `config` offers.
///
/// `FUSE_ATOMIC_O_TRUNC` is not wanted. With it, an open sets the kernel's size to 0 again later, without a request, and so
/// makes the kernel forget a concurrent write. Only a connection from release 0.4.0 has it.
pub(crate) fn negotiate(config: &mut KernelConfig, is_inherited: bool) -> Features {
    let wanted = [
        InitFlags::FUSE_ASYNC_READ,
        InitFlags::FUSE_BIG_WRITES,
        InitFlags::FUSE_MAX_PAGES,
        InitFlags::FUSE_PARALLEL_DIROPS,
        InitFlags::FUSE_DO_READDIRPLUS,
        InitFlags::FUSE_READDIRPLUS_AUTO,
        InitFlags::FUSE_AUTO_INVAL_DATA,
        InitFlags::FUSE_ASYNC_DIO,
        InitFlags::FUSE_POSIX_LOCKS,
        InitFlags::FUSE_FLOCK_LOCKS,
        InitFlags::FUSE_CACHE_SYMLINKS,
        InitFlags::FUSE_EXPORT_SUPPORT,
        InitFlags::FUSE_POSIX_ACL,
        InitFlags::FUSE_DONT_MASK,
        // Regions drop privileges with every change of content or owner; without it each write asks for an xattr.
        InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    ];
    for flag in wanted {
        if config.add_capabilities(flag).is_err() {
            tracing::info!(?flag, "kernel lacks a FUSE capability");
        }
    }
    let maps = config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
    // Needs Linux 6.12, and a mount that all users may use.
    let _ = config.add_capabilities(InitFlags::FUSE_ALLOW_IDMAP);
    // The kernel then passes sync(2) and syncfs(2) on without a block device. It offers this only to root.
    let _ = config.add_capabilities(InitFlags::FUSE_HAS_SYNCFS);
    // It changes the layout of SETXATTR, and nothing here needs it.
    config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
    // What the kernel refuses it replaces by the nearest it accepts.
    if let Err(nearest) = config.set_max_write(WRITE_BYTES_MAX) {
        let _ = config.set_max_write(nearest);
    }
    let truncates_at_open = config
        .capabilities()
        .contains(InitFlags::FUSE_ATOMIC_O_TRUNC);
    let background_max = match is_inherited && truncates_at_open {
        true => BACKGROUND_MIN,
        false => background_max(),
    };
    // Only 0 is refused.
    let _ = config.set_max_background(background_max);
    let _ = config.set_congestion_threshold(CONGESTION_THRESHOLD);
    Features {
        background_max,
        maps_direct_files: maps.is_ok(),
        awaits_write_back: config.kernel_abi().1 >= 46,
        write_back_zeroes: write_back_zeroes(config.kernel_abi().1),
        has_parallel_writes: config.kernel_abi().1 >= 44,
        marks_unprivileged: config
            .capabilities()
            .contains(InitFlags::FUSE_HANDLE_KILLPRIV_V2),
    }
}
