//! The flags shared by all commands that mount.

use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::{units, values};

const TIMEOUT_MIN: Duration = Duration::from_secs(1);
const CACHE_BYTES_MIN: u64 = 64 << 20;

/// How a mount behaves.
#[derive(Args, Clone, Copy, Debug)]
pub struct MountOptions {
    #[command(flatten)]
    timeout: ExplicitTimeout,
    /// Make close() wait until the file is durable, whatever the volume's metadata mode.
    #[arg(long)]
    sync_on_close: bool,
    /// Raise inotify events for the changes of other mounts, even if the volume has --notify=false.
    #[arg(long)]
    notify: bool,
}

impl MountOptions {
    /// `None` leaves it to the volume.
    pub const fn timeout(self) -> Option<Timeout> {
        self.timeout.0
    }

    /// Whether the mount raises events for other mounts' changes, whatever the volume's option.
    pub const fn notify(self) -> bool {
        self.notify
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

#[derive(Args)]
struct TimeoutFlag {
    /// Fail a system call on the mount with EIO after this long without progress, such as 5min, or `never`. Buffered
    /// writes are kept either way. The volume's timeout replaces the default.
    #[arg(long, value_name = "DURATION|never", default_value = "never", value_parser = parse)]
    timeout: Timeout,
}

/// `--timeout`, unless it has its default value because it was omitted.
#[derive(Clone, Copy, Debug)]
struct ExplicitTimeout(Option<Timeout>);

impl Args for ExplicitTimeout {
    fn augment_args(command: Command) -> Command {
        TimeoutFlag::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ExplicitTimeout {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_explicit = matches.value_source("timeout") != Some(ValueSource::DefaultValue);
        let flag = TimeoutFlag::from_arg_matches(matches)?;
        Ok(Self(is_explicit.then_some(flag.timeout)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|timeout| *self = timeout)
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
    fn only_an_explicit_timeout_overrides_the_volumes() {
        let timeout = |line: &str| {
            let command = MountOptions::augment_args(Command::new("mount"));
            let matches = command.get_matches_from(line.split(' '));
            MountOptions::from_arg_matches(&matches).unwrap().timeout()
        };
        assert_eq!(timeout("mount"), None);
        let explicit = timeout("mount --timeout 30s");
        assert_eq!(explicit, Some(Timeout(Some(CALL_DEADLINE))));
    }

    #[test]
    fn a_timeout_is_a_duration_of_a_second_or_more_or_never() {
        assert_eq!(parse("30s"), Ok(Timeout(Some(CALL_DEADLINE))));
        assert_eq!(parse("never"), Ok(Timeout(None)));
        for bad in ["0", "999ms", "-1", "soon", ""] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
