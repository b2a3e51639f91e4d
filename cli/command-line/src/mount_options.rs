//! The flags shared by all commands that mount.

use std::path::PathBuf;
use std::time::Duration;

use super::{units, values};

const TIMEOUT_MIN: Duration = Duration::from_secs(1);
const CACHE_BYTES_MIN: u64 = 64 << 20;

/// How a mount behaves.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct MountOptions {
    /// Fail a system call on the mount with EIO after this long without progress, such as 5min, or `never`. Buffered
    /// writes are kept either way [default: the volume's timeout, or 30s].
    #[arg(long, value_name = "DURATION|never", value_parser = parse)]
    timeout: Option<Timeout>,
    /// Make close() wait until the file is durable. Safer for programs that never call fsync, slower for small files.
    #[arg(long)]
    sync_on_close: bool,
}

impl MountOptions {
    /// `None` leaves it to the volume.
    pub const fn timeout(self) -> Option<Timeout> {
        self.timeout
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

/// The size of a disk cache, in bytes.
pub fn cache_size(text: &str) -> Result<u64, String> {
    match units::size(text)? {
        ..CACHE_BYTES_MIN => Err("the cache needs at least 64MiB; write a size such as 10G".into()),
        bytes => Ok(bytes),
    }
}

/// A timeout that was typed; `None` waits forever.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeout(pub Option<Duration>);

/// Validates a value that is passed on as `--timeout`.
pub fn check_timeout(text: &str) -> Result<(), String> {
    parse(text).map(drop)
}

pub fn parse(text: &str) -> Result<Timeout, String> {
    match values::duration_or_never(text)? {
        Some(timeout) if timeout < TIMEOUT_MIN => {
            Err("the timeout must be at least 1s; use `never` to wait forever".into())
        }
        timeout => Ok(Timeout(timeout)),
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::limits::CALL_DEADLINE;

    use super::*;

    #[test]
    fn a_timeout_is_a_duration_of_a_second_or_more_or_never() {
        assert_eq!(parse("30s"), Ok(Timeout(Some(CALL_DEADLINE))));
        assert_eq!(parse("never"), Ok(Timeout(None)));
        for bad in ["0", "999ms", "-1", "soon", ""] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
