//! Logs: `tracing` events as lines on stderr, or in a file.
//!
//! Owns where they go, and that a warning which repeats itself is not all that can be read: see [`rate_limit`].

mod escaping;
mod rate_limit;

use std::fs::File;
use std::path::Path;
use std::sync::Mutex;

use anyhow::Context as _;
use tracing_subscriber::EnvFilter;

use rate_limit::LogRateLimiter;

/// What is logged unless asked otherwise. A change of voters that the next leader has to finish is no error, nor is it one
/// that a replica which has ended applies no more; why a living one doesn't, openraft's core says once more.
const DEFAULT: &str = "warn,polyfs_docker=info,openraft=error,openraft::raft::api::management=off,openraft::core::sm::worker=off";

/// `filter` without fuser's warnings about unsupported requests, which contain file names.
pub(crate) fn without_fuse_requests(filter: Option<&str>) -> String {
    format!("fuser=error,{}", or_default(filter))
}

fn or_default(filter: Option<&str>) -> &str {
    filter
        .filter(|filter| !filter.trim().is_empty())
        .unwrap_or(DEFAULT)
}

/// Starts logging. An empty filter is none: a variable of the environment may be set to nothing.
pub(crate) fn start(filter: Option<&str>, file: Option<&Path>) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(polyfs_net::log_filter::expand(or_default(filter)))?;
    // What can't be written is not said: stderr may be a terminal that has gone, or a file on a full disk, and to say so there
    // would end the process.
    let lines = tracing_subscriber::fmt()
        .fmt_fields(escaping::EscapedFields)
        .with_ansi(false)
        .with_env_filter(filter)
        .log_internal_errors(false);
    let format = LogRateLimiter::new(tracing_subscriber::fmt::format());
    match file {
        None => lines
            .event_format(format)
            .with_writer(std::io::stderr)
            .init(),
        Some(path) => {
            let opened = File::options().create(true).append(true).open(path);
            let opened =
                opened.with_context(|| format!("cannot open the log file {}", path.display()))?;
            lines
                .event_format(format)
                .with_writer(Mutex::new(opened))
                .init();
        }
    }
    Ok(())
}
