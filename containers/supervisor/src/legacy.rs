//! Keeps an agent from installing its release over a running cluster below feature level 10.
//!
//! The host's node would exit at its next start, and its mounts could not connect.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use polyfs_schema::level::{Level, Levels};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::command;
use crate::health::Status;
use crate::host_dir::HostDir;
use crate::settings::Settings;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Fails unless `binary`, whose checksum is `release`, may replace the installed one.
pub(crate) async fn check_upgrade(binary: &Path, dir: &HostDir, release: &str) -> Result<()> {
    let Some(settings) = Settings::load(dir).ok().filter(|it| it.release != release) else {
        return Ok(());
    };
    if let Some(level) = Status::fetch(dir).await.ok().and_then(|it| it.level()) {
        return Ok(Levels::BUILD.check(level.min(Level::BASE))?);
    }
    let Some(node) = settings.node_address() else {
        return Ok(());
    };
    if let Ok(Err(_)) = timeout(TIMEOUT, TcpStream::connect(&node)).await {
        return Ok(());
    }
    // No master responds, but the node runs. It accepts the new binary only from level 10 on.
    let mut status = command::with_binary(binary, dir, &settings);
    let output = status.args(["status", "--json", "--node", &node]).output();
    let stdout = timeout(TIMEOUT, output).await.ok().transpose()?;
    let status = stdout.and_then(|it| serde_json::from_slice::<Status>(&it.stdout).ok());
    ensure!(
        status.is_some_and(|it| it.has_nodes()),
        "this host's node may be below feature level 10, and no master responds: either upgrade to release 0.4.0 first, and wait for level 10; or stop the nodes of all hosts, and then deploy this release"
    );
    Ok(())
}

#[cfg(test)]
mod tests;
