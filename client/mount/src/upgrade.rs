//! The keeper's part of an upgrade, up to the point where either worker could still serve.

use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::time::timeout;

use crate::channel::{Attached, Command, Failure, Report};
use crate::process::WorkerProcess;

/// For the new worker to reach the cluster. The old one serves meanwhile.
const CONNECT_LIMIT: Duration = Duration::from_secs(30);
/// The old worker gives up sooner, unless it hangs.
const SUSPEND_LIMIT: Duration = Duration::from_secs(75);
/// For the new worker to accept the record. Calls wait meanwhile.
const ADOPT_LIMIT: Duration = Duration::from_secs(10);

/// Passes the state of `old` to `new`. Afterwards, also if this fails or is cancelled, one must be killed and the other sent
/// [`Command::Serve`].
pub(crate) async fn transfer(
    old: &mut WorkerProcess,
    new: &mut WorkerProcess,
    attempt: u64,
) -> anyhow::Result<()> {
    tokio::select! {
        connected = timeout(CONNECT_LIMIT, progress(new)) => connected.ok().context("the new worker did not start in time")??,
        Err(ended) = suspended(old, attempt) => return Err(ended),
    }
    old.send(&Command::Suspend { attempt }, &[]);
    let state = timeout(SUSPEND_LIMIT, suspended(old, attempt)).await;
    let state = state
        .ok()
        .context("the running worker does not respond")??
        .pair()?;
    new.send(&Command::Adopt, &state.each_ref().map(AsFd::as_fd));
    timeout(ADOPT_LIMIT, progress(new))
        .await
        .ok()
        .context("the new worker did not accept the mount in time")?
}

/// Waits until a starting worker has completed its next step.
pub(crate) async fn progress(worker: &mut WorkerProcess) -> anyhow::Result<()> {
    loop {
        match worker.receive().await {
            Some((Report::Connected | Report::Ready, _)) => return Ok(()),
            Some((Report::Finished(failure), _)) => Failure::check(failure)?,
            Some(_) => {}
            None => bail!(
                "the new worker ended ({}); check that the installed binary runs and has the `reload` command",
                worker.kill().await
            ),
        }
    }
}

/// Leaves any other report for the keeper's main loop.
async fn suspended(worker: &mut WorkerProcess, wanted: u64) -> anyhow::Result<Attached> {
    while let Some(Report::Suspended { .. }) = worker.peek().await {
        if let Some((Report::Suspended { attempt, failure }, state)) = worker.receive().await
            && attempt == wanted
        {
            return Failure::check(failure).map(|()| state);
        }
    }
    bail!("the running worker has ended")
}
