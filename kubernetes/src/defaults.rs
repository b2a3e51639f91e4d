//! Makes deferred metadata the default of a cluster that the agents bootstrap. That happens once, before the first claim is
//! provisioned, so a later choice of the operator's stays.

use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_supervisor::command;
use polyfs_supervisor::host_dir::{Entry, HostDir};

const TIMEOUT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Call before the node may bootstrap.
pub(crate) fn request(dir: &HostDir) -> Result<()> {
    dir.write(Entry::NewCluster, "")
}

/// Call on a member, before other nodes can find it.
pub(crate) async fn apply(dir: &HostDir) -> Result<()> {
    if !is_pending(dir) {
        return Ok(());
    }
    let words = ["settings", "set", "default_metadata", "deferred"];
    let output = command::output(dir, &words, TIMEOUT).await;
    let result = output.and_then(command::checked);
    result.context("cannot set the new cluster's defaults")?;
    dir.remove(Entry::NewCluster)
}

/// Call when the node joins another node's cluster after all.
pub(crate) fn cancel(dir: &HostDir) -> Result<()> {
    dir.remove(Entry::NewCluster)
}

pub(crate) async fn until_applied(dir: &HostDir) {
    while is_pending(dir) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_pending(dir: &HostDir) -> bool {
    dir.path(Entry::NewCluster).exists()
}
