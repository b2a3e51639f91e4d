//! Runs the installed `polyfs` binary with the host's secret and waypoints.

use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use tokio::process::Command;

use crate::host_dir::{Entry, HostDir};
use crate::settings::Settings;

/// A command that is killed when its handle is dropped.
pub fn polyfs(dir: &HostDir, settings: &Settings) -> Command {
    with_binary(&dir.path(Entry::Binary), dir, settings)
}

/// As [`polyfs`], with a binary that is not installed.
pub(crate) fn with_binary(binary: &Path, dir: &HostDir, settings: &Settings) -> Command {
    let mut command = Command::new(binary);
    command.env("POLYFS_SECRET_FILE", dir.path(Entry::Secret));
    command.env("POLYFS_WAYPOINT", settings.waypoints.join(","));
    // The report of a loss belongs to the containers that share the mount.
    command.env("POLYFS_SYNC_IGNORE_LOSSES", "1");
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Runs a command to completion, whatever its exit code.
pub async fn output(dir: &HostDir, arguments: &[&str], limit: Duration) -> Result<Output> {
    let mut command = polyfs(dir, &Settings::load(dir)?);
    let output = tokio::time::timeout(limit, command.args(arguments).output()).await;
    let output = output.map_err(|_| {
        anyhow!("no response from the cluster within {limit:?}; run `polyfs status` for the cause")
    })?;
    output.context("cannot run polyfs")
}

/// Returns the standard output of a successful command, or else its error message.
pub fn checked(output: Output) -> Result<Vec<u8>> {
    if output.status.success() {
        return Ok(output.stdout);
    }
    let text = String::from_utf8_lossy(&output.stderr);
    match first_error(&text) {
        Some(message) => bail!("{message}"),
        None => bail!("polyfs failed ({}): {}", output.status, text.trim()),
    }
}

/// The first error in `stderr` as one line, including the indented lines that list possible values or missing flags.
pub(crate) fn first_error(stderr: &str) -> Option<String> {
    let mut lines = stderr.lines();
    let first = lines.find_map(error_message)?;
    let details = lines.take_while(|line| line.starts_with(' '));
    Some(details.fold(first.to_owned(), |text, line| text + " " + line.trim()))
}

/// The message in a line of standard error, unless the line is a log event or usage help.
pub fn error_message(line: &str) -> Option<&str> {
    let mut prefixes = ["polyfs: ", "error: "].into_iter();
    prefixes.find_map(|prefix| line.strip_prefix(prefix))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn an_error_keeps_its_possible_values_and_drops_logs_and_usage() {
        let message = |stderr: &str| {
            let output = Output {
                status: ExitStatus::from_raw(2 << 8),
                stdout: Vec::new(),
                stderr: stderr.into(),
            };
            checked(output).unwrap_err().to_string()
        };
        assert_eq!(
            message(
                "error: invalid value 'web' for '--for <USE>'\n  [possible values: database]\n\nFor more information, try '--help'.\n"
            ),
            "invalid value 'web' for '--for <USE>' [possible values: database]"
        );
        assert_eq!(message("WARN a\npolyfs: refused\nWARN b\n"), "refused");
    }
}
