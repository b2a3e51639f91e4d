//! Runs the installed `polyfs` binary with the host's secret and waypoints.

use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use tokio::process::Command;

use crate::host_dir::{Entry, HostDir};
use crate::settings::Settings;

/// A command that is killed when its handle is dropped.
pub fn polyfs(dir: &HostDir, settings: &Settings) -> Command {
    let mut command = Command::new(dir.path(Entry::Binary));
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
    match text.lines().find_map(error_message) {
        Some(message) => bail!("{message}"),
        None => bail!("polyfs failed ({}): {}", output.status, text.trim()),
    }
}

/// The message in a line of standard error, unless the line is a log event or usage help.
pub fn error_message(line: &str) -> Option<&str> {
    let mut prefixes = ["polyfs: ", "error: "].into_iter();
    prefixes.find_map(|prefix| line.strip_prefix(prefix))
}
