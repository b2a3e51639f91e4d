//! The capabilities and limits that INIT negotiates with the kernel.

use fuser::{InitFlags, KernelConfig};

/// The kernel writes at most this much in one request.
pub(crate) const WRITE_BYTES_MAX: u32 = 1 << 20;
/// Requests the kernel may have in the background (read-ahead, asynchronous I/O).
pub(crate) const BACKGROUND_MAX: u16 = 64;
/// Threads that read requests from the kernel.
pub(crate) const READER_THREADS: usize = 2;

/// The kernel passes sync(2) and syncfs(2) on without a block device (protocol 7.47). It offers this only to root.
pub(crate) const HAS_SYNCFS: InitFlags = InitFlags::from_bits_retain(1 << 43);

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
}

pub(crate) fn negotiate(config: &mut KernelConfig) -> Features {
    let wanted = [
        InitFlags::FUSE_ASYNC_READ,
        InitFlags::FUSE_BIG_WRITES,
        InitFlags::FUSE_MAX_PAGES,
        InitFlags::FUSE_PARALLEL_DIROPS,
        InitFlags::FUSE_DO_READDIRPLUS,
        InitFlags::FUSE_READDIRPLUS_AUTO,
        InitFlags::FUSE_ATOMIC_O_TRUNC,
        InitFlags::FUSE_AUTO_INVAL_DATA,
        InitFlags::FUSE_ASYNC_DIO,
        InitFlags::FUSE_POSIX_LOCKS,
        InitFlags::FUSE_FLOCK_LOCKS,
        InitFlags::FUSE_CACHE_SYMLINKS,
        InitFlags::FUSE_EXPORT_SUPPORT,
        // Also below feature level 4, which may be raised while this is mounted.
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
    let _ = config.add_capabilities(HAS_SYNCFS);
    // What the kernel refuses it replaces by the nearest it accepts.
    if let Err(nearest) = config.set_max_write(WRITE_BYTES_MAX) {
        let _ = config.set_max_write(nearest);
    }
    if let Err(nearest) = config.set_max_background(BACKGROUND_MAX) {
        let _ = config.set_max_background(nearest);
    }
    Features {
        maps_direct_files: maps.is_ok(),
        awaits_write_back: config.kernel_abi().1 >= 46,
        write_back_zeroes: config.kernel_abi().1 >= 44,
        has_parallel_writes: config.kernel_abi().1 >= 44,
        marks_unprivileged: config
            .capabilities()
            .contains(InitFlags::FUSE_HANDLE_KILLPRIV_V2),
    }
}
