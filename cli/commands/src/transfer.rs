//! The parts that `polyfs volume import`, `export` and `copy` share, partly with backups: the session, the copying thread, and their errors.

pub(crate) mod margin;
pub(crate) mod outage;
pub(crate) mod problems;
pub(crate) mod reader;
pub(crate) mod volume_options;

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::Context as _;
use indicatif::ProgressBar;
use polyfs_cli_support::format::bytes;
use polyfs_cli_support::output::usage;
use polyfs_cli_support::progress;
use polyfs_cli_support::signals::ShutdownSignals;
use polyfs_client::ClientConfig;
use polyfs_connect::client::Opening;
use polyfs_driver::ClientHandle;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::WRITE_BACK_BYTES_MAX;
use polyfs_schema::place::Ino;
use polyfs_transfer::{EntryPath, Sink, Source, Totals};
use tokio::sync::oneshot;

use crate::terminal::outcome::failure;

/// Covers an election.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// After this, a session that cannot be closed is left to expire.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A path in a volume, as `--path` gives it.
pub(crate) fn parse_path(text: &std::ffi::OsStr) -> anyhow::Result<EntryPath> {
    let path = EntryPath::parse(text.as_encoded_bytes());
    path.map_err(|error| usage(format!("invalid path {}: {error}", text.display())))
}

/// An error about the local source or destination.
pub(crate) fn local_failure(
    action: &str,
    path: &std::path::Path,
    error: &std::io::Error,
) -> anyhow::Error {
    let code = match error.kind() {
        ErrorKind::NotFound => "not_found",
        ErrorKind::AlreadyExists | ErrorKind::DirectoryNotEmpty => "exists",
        _ => "refused",
    };
    failure(code, format!("cannot {action} {}: {error}", path.display()))
}

/// A client's session on a volume or snapshot.
pub(crate) struct Session {
    pub(crate) client: ClientHandle,
    pub(crate) root: Ino,
}

impl Session {
    pub(crate) fn config(volume: &str, read_only: bool) -> ClientConfig {
        ClientConfig {
            volume: volume.into(),
            read_only,
            write_back_bytes_max: WRITE_BACK_BYTES_MAX,
        }
    }

    pub(crate) async fn open(opening: Opening) -> anyhow::Result<Self> {
        let opened = tokio::time::timeout(OPEN_TIMEOUT, opening).await.ok();
        let (client, root) =
            opened.context("cannot reach the master; run `polyfs status` for the cause")??;
        Ok(Self { client, root })
    }

    pub(crate) async fn close(self) {
        let (sender, closed) = oneshot::channel::<()>();
        self.client.unmount(Box::new(move || drop(sender)));
        drop(tokio::time::timeout(CLOSE_TIMEOUT, closed).await);
    }
}

/// Runs blocking work while this thread serves the client. At a signal the work is abandoned, since it may be waiting
/// for a pipe.
pub(crate) async fn on_thread<T: Send + 'static>(
    signals: &mut ShutdownSignals,
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("copy".into());
    thread.spawn(move || drop(sender.send(work())))?;
    tokio::select! {
        biased;
        () = signals.wait() => Err(failure("refused", "interrupted; run the command again to start over")),
        result = result => result?,
    }
}

pub(crate) fn progress_bar(message: &'static str, hidden: bool) -> ProgressBar {
    progress::start(message, "{prefix} {bytes} {bytes_per_sec}", hidden)
}

pub(crate) fn copy(
    source: &mut dyn Source,
    sink: &mut dyn Sink,
    bar: &ProgressBar,
) -> anyhow::Result<Totals> {
    let show = |totals: Totals| {
        if !bar.is_hidden() {
            bar.set_prefix(format!("{} entries,", totals.entries));
            bar.set_position(totals.bytes);
        }
    };
    polyfs_transfer::copy(source, sink, &show).map_err(|error| copy_failure(&error))
}

pub(crate) fn copy_failure(error: &polyfs_transfer::Error) -> anyhow::Error {
    let (code, advice) = match error.of_volume() {
        Some(FsError::Io) => ("unavailable", "; run `polyfs status` for the cause"),
        Some(FsError::QuotaExceeded) => ("refused", "; raise --size or --files"),
        Some(FsError::NoSpace) => ("refused", "; `polyfs status` shows the free space"),
        _ => ("refused", ""),
    };
    failure(code, format!("{error}{advice}"))
}

pub(crate) fn describe(totals: Totals) -> String {
    format!("{} entries with {}", totals.entries, bytes(totals.bytes))
}
