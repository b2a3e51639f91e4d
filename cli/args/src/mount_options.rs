//! The flags shared by all commands that mount.

use std::path::PathBuf;
use std::time::Duration;

use polyfs_command_line::mount_options::{Timeout, parse};
pub use polyfs_command_line::mount_options::{cache_size, check_timeout};

/// How a mount behaves.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct MountOptions {
    /// Fail a system call on the mount with EIO after this long without progress, such as 5min, or `never`. Buffered
    /// writes are kept either way.
    #[arg(long, value_name = "DURATION|never", default_value = "30s", value_parser = parse)]
    timeout: Timeout,
    /// Make close() wait until the file is durable. Safer for programs that never call fsync, slower for small files.
    #[arg(long)]
    sync_on_close: bool,
}

impl MountOptions {
    /// `None` waits forever.
    pub const fn timeout(self) -> Option<Duration> {
        self.timeout.0
    }

    /// Whether `close()` waits until the file is durable.
    pub const fn sync_on_close(self) -> bool {
        self.sync_on_close
    }
}

/// The disk cache of `polyfs mount`.
#[derive(clap::Args, Debug)]
pub struct CacheOptions {
    /// Cache file data that is read in this local directory, across restarts. Several mounts may share it.
    #[arg(long, value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
    /// The most disk space for --cache-dir, such as 50GB [default: 10GiB].
    #[arg(long, value_name = "SIZE", requires = "cache_dir", allow_hyphen_values = true, value_parser = cache_size)]
    pub cache_size: Option<u64>,
}
