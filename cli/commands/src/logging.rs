//! Writes `tracing` events to stderr or a file. Repeated warnings are limited by [`rate_limit`].

mod escaping;
mod rate_limit;
pub(crate) mod syslog;

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Mutex;

use anyhow::Context as _;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;

use rate_limit::LogRateLimiter;

/// The default filter. It disables three openraft targets that log expected events as errors: a membership change that the
/// next leader has to finish, a stopped replica that no longer applies entries, and a call that reaches a replica as it
/// stops. openraft's core also logs why a running replica stops.
const DEFAULT: &str = "warn,polyfs_csi=info,polyfs_docker=info,polyfs_kubernetes=info,polyfs_supervisor=info,openraft=error,openraft::raft::api::management=off,openraft::core::sm::worker=off,openraft::raft::raft_inner=off";

fn or_default(filter: Option<&str>) -> &str {
    filter
        .filter(|filter| !filter.trim().is_empty())
        .unwrap_or(DEFAULT)
}

/// Starts logging. An empty filter, as from an empty environment variable, selects the default.
pub(crate) fn start(filter: Option<&str>, file: Option<&Path>) -> anyhow::Result<()> {
    let filter = parse(or_default(filter))?;
    // Ignore write errors: stderr may be a closed terminal or a file on a full disk, and reporting the error there would
    // panic.
    let lines = tracing_subscriber::fmt()
        .fmt_fields(escaping::EscapedFields)
        .with_ansi(false)
        .with_env_filter(filter)
        .log_internal_errors(false);
    let format = LogRateLimiter::new(tracing_subscriber::fmt::format());
    let writer = match file {
        None => BoxMakeWriter::new(|| syslog::StderrAndSyslog),
        Some(path) => {
            let opened = open(path)
                .with_context(|| format!("cannot open the log file {}", path.display()))?;
            BoxMakeWriter::new(Mutex::new(opened))
        }
    };
    // In some builds `init` would also forward the `log` crate's records, in which libraries print names and passwords.
    let subscriber = lines.event_format(format).with_writer(writer).finish();
    Ok(tracing::subscriber::set_global_default(subscriber)?)
}

/// A new file is private, because messages name files that other users may not see.
fn open(path: &Path) -> std::io::Result<File> {
    File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
}

/// `EnvFilter::try_new` would print a warning about the levels above tracing's static limit, which `polyfs_log` ignores.
fn parse(filter: &str) -> anyhow::Result<EnvFilter> {
    let mut directives = filter.split(',').filter(|it| !it.is_empty());
    directives.try_fold(EnvFilter::default(), |all, it| {
        Ok(all.add_directive(it.parse()?))
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn a_new_log_file_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let file = super::open(&dir.path().join("log")).unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
    }
}
