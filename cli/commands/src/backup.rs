//! `polyfs backup` (docs/guides/backups.md): what its commands share.

mod bearers;
mod browse;
mod create;
mod group;
mod instants;
mod key;
mod maintain;
mod restore;
mod restore_all;
mod restore_stack;
mod schedule;
mod snapshots;
mod verify;

use std::ffi::OsStr;
use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use polyfs_backup::{Error, Repository, Summary};
use polyfs_briefcase::Passphrase;
use polyfs_cli_support::format::{bytes, utc};
use polyfs_cli_support::output::{self, usage};
use polyfs_cli_support::progress;
use polyfs_cli_support::signals::ShutdownSignals;
use polyfs_command_line::backup_flags::Bandwidth;
use polyfs_command_line::backup_options::{BackupCommand, Location, Restore};
use polyfs_mirror::Remote;
use polyfs_remotes::{Settings, Target};
use polyfs_schema::error::FsError;
use polyfs_schema::time::Timestamp;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::cluster;
use crate::terminal::outcome::{failure, report};
use crate::terminal::passphrase;
use crate::transfer::parse_path;

/// The time between two lines of progress, when there is no terminal for a bar.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// A command's result, as JSON and as text.
type Outcome = anyhow::Result<(Value, String)>;

/// Whether the command connects to a cluster.
pub(crate) const fn connects(command: &BackupCommand) -> bool {
    match command {
        BackupCommand::Create(_) | BackupCommand::Schedule(_) | BackupCommand::Forget { .. } => {
            true
        }
        BackupCommand::Restore(options) => options.to_dir.is_none(),
        BackupCommand::List { .. }
        | BackupCommand::Verify(_)
        | BackupCommand::Prune(_)
        | BackupCommand::Ls(_)
        | BackupCommand::Dump(_)
        | BackupCommand::Passphrase(_)
        | BackupCommand::Pin(_)
        | BackupCommand::Unpin(_) => false,
    }
}

pub(crate) fn run(command: &BackupCommand) -> anyhow::Result<()> {
    // A core dump would leave the key on this machine.
    nix::sys::prctl::set_dumpable(false)?;
    let (location, result) = match command {
        BackupCommand::Create(options) => (&options.location, create::run(options)),
        BackupCommand::Schedule(options) => return schedule::run(options),
        BackupCommand::List { location, volume } => {
            return maintain::list(location, volume.as_deref());
        }
        BackupCommand::Verify(options) => return verify::run(options),
        BackupCommand::Prune(options) => (&options.location, maintain::prune(options)),
        BackupCommand::Restore(it) if it.all => (&it.location, restore_all::run(it)),
        BackupCommand::Restore(
            it @ Restore {
                stack: Some(stack), ..
            },
        ) => (&it.location, restore_stack::run(it, stack)),
        BackupCommand::Restore(it) => (&it.location, restore::run(it)),
        BackupCommand::Ls(it) => return browse::ls(it),
        BackupCommand::Dump(it) => return browse::dump(it),
        BackupCommand::Passphrase(it) => (&it.location, key::change_passphrase(it)),
        BackupCommand::Pin(it) => (&it.location, maintain::pin(it, true)),
        BackupCommand::Unpin(it) => (&it.location, maintain::pin(it, false)),
        BackupCommand::Forget {
            volume,
            target,
            common,
        } => {
            let forgotten = cluster::block_on(create::forget(volume.as_deref(), target, common));
            return report(common, forgotten);
        }
    };
    report(&location.common, result)
}

/// A target and its passphrase. It must be dropped outside async code, after everything that it has opened.
struct Site {
    target: Target,
    remote: Arc<dyn Remote>,
    passphrase: String,
    bandwidth_limit: Option<NonZeroU64>,
}

impl Site {
    /// Does not connect yet.
    fn new(location: &Location) -> anyhow::Result<Self> {
        let target = parse_target(&location.target)?;
        let remote = target.open(&Settings::from_env());
        Ok(Self {
            remote: remote.map_err(|error| usage(output::explain(&error)))?,
            passphrase: passphrase::obtain(location.passphrase_file.as_deref()).map_err(
                |error| match output::is_usage(&error) {
                    true => error,
                    false => failure("refused", output::explain(&error)),
                },
            )?,
            target,
            bandwidth_limit: None,
        })
    }

    fn limited(mut self, bandwidth: Bandwidth) -> Self {
        self.bandwidth_limit = bandwidth.limit();
        self
    }

    /// What a thread needs to open the repository.
    fn credentials(&self) -> (Arc<dyn Remote>, Passphrase) {
        (Arc::clone(&self.remote), self.passphrase.clone().into())
    }

    fn open(&self) -> Result<Repository, Error> {
        let (remote, passphrase) = self.credentials();
        Repository::open(remote, &passphrase)
            .map(|it| it.with_bandwidth_limit(self.bandwidth_limit))
    }

    /// Describes a failure of `action`, which reads as in "cannot ACTION TARGET".
    fn failure(&self, action: &str, error: &Error) -> anyhow::Error {
        let (code, advice) = match error {
            error if error.is_damage() => ("damaged", ""),
            Error::NotARepository | Error::NoBackup(_) | Error::NoSuchPath(_) => ("not_found", ""),
            Error::Target(..) | Error::Source(..) | Error::PackWithdrawn(_) => ("unavailable", ""),
            Error::Destination(error) => match error.of_volume() {
                Some(FsError::Io) => ("unavailable", "; run `polyfs status` for the cause"),
                Some(FsError::NoSpace) => ("refused", "; `polyfs status` shows the free space"),
                _ => ("refused", ""),
            },
            _ => ("refused", ""),
        };
        let target = &self.target;
        failure(code, format!("cannot {action} {target}: {error}{advice}"))
    }
}

fn parse_target(text: &OsStr) -> anyhow::Result<Target> {
    let target = Target::parse(text).map_err(|error| usage(output::explain(&error)))?;
    match target.to_string().starts_with("ftp://") {
        true => Err(usage(
            "FTP cannot make a backup durable; use a directory, sftp:// or s3://",
        )),
        false => Ok(target),
    }
}

fn now() -> Timestamp {
    Timestamp::default() + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// A signal has ended the command.
#[derive(Debug)]
struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("interrupted; run the command again to continue")
    }
}

impl std::error::Error for Interrupted {}

/// Runs blocking work while this thread serves the cluster's connections. At a signal the work is abandoned, which is as
/// safe as a crash.
async fn on_thread<T: Send + 'static>(
    signals: &mut ShutdownSignals,
    work: impl FnOnce() -> T + Send + 'static,
) -> anyhow::Result<T> {
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("backup".into());
    thread.spawn(move || drop(sender.send(work())))?;
    tokio::select! {
        biased;
        () = signals.wait() => Err(Interrupted.into()),
        result = result => result.context("the backup's thread has ended"),
    }
}

/// Shows progress as a bar on a terminal, and otherwise as an occasional line.
struct Meter {
    action: &'static str,
    bar: ProgressBar,
    printed: Mutex<Instant>,
}

impl Meter {
    fn new(action: &'static str, is_json: bool) -> Self {
        Self {
            action,
            bar: progress::start(action, "{bytes}/{total_bytes} {prefix}", is_json),
            printed: Mutex::new(Instant::now()),
        }
    }

    fn show(&self, done: u64, total: u64, detail: &dyn Fn() -> String) {
        let total = total.max(done);
        if !self.bar.is_hidden() {
            self.bar.set_length(total);
            self.bar.set_position(done);
            self.bar.set_prefix(detail());
            return;
        }
        let mut printed = self.printed.lock();
        if printed.elapsed() >= PROGRESS_INTERVAL {
            *printed = Instant::now();
            let (action, done, total) = (self.action, bytes(done), bytes(total));
            output::notice(format!("{action}: {done} of {total} {}", detail()).trim_end());
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

fn to_json(summary: &Summary) -> Value {
    json!({
        "id": summary.id,
        "volume": summary.volume,
        "created": utc(summary.created),
        "entries": summary.entries,
        "bytes": summary.bytes,
        "added_bytes": summary.added_bytes,
    })
}
