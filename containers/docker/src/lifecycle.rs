//! Enables and restarts the plugin, one caller at a time.
//!
//! Docker does not serialise these requests. It unmounts the plugin's propagated mount when one of two concurrent enables
//! fails, and also just after it has responded to a disable. A plugin that starts at that moment runs, but the engine
//! never sees its mounts.

use std::fs::{File, TryLockError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::time::sleep;

use crate::engine::{Docker, found};
use crate::host_dir::{Entry, HostDir};

const LOCK_INTERVAL: Duration = Duration::from_millis(200);
const LOCK_TIME: Duration = Duration::from_secs(300);
/// How long a restart tries to enable the plugin.
const ENABLE_TIME: Duration = Duration::from_secs(60);
/// Lets Docker finish a disable, or an enable that an operator or an earlier agent has requested.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The right to enable and disable the plugin.
pub(crate) struct Lifecycle<'a> {
    docker: &'a Docker,
    _lock: Option<File>,
}

impl<'a> Lifecycle<'a> {
    /// Waits for the other holder. Without the host directory, it excludes nobody.
    pub(crate) async fn lock(docker: &'a Docker, dir: Option<&HostDir>) -> Result<Self> {
        let _lock = match dir {
            Some(dir) => Some(lock(dir).await.context("cannot lock the plugin")?),
            None => None,
        };
        Ok(Self { docker, _lock })
    }

    pub(crate) async fn enable(&self) -> Result<()> {
        let enabled = self.docker.enable_plugin().await;
        enabled.context("cannot enable the plugin")
    }

    /// Enables a plugin that may just have been disabled.
    pub(crate) async fn enable_again(&self) -> Result<()> {
        sleep(SETTLE_TIME).await;
        match self.docker.plugin().await?.enabled {
            true => Ok(()),
            false => self.enable().await,
        }
    }

    /// Ends all mounts and starts the plugin again, if it is installed.
    pub(crate) async fn restart(&self) -> Result<()> {
        let Some(plugin) = found(self.docker.plugin().await)? else {
            return Ok(());
        };
        if plugin.enabled {
            let disabled = self.docker.disable_plugin().await;
            disabled.context("cannot disable the plugin")?;
        }
        let deadline = Instant::now() + ENABLE_TIME;
        loop {
            let result = self.enable_again().await;
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
        }
    }
}

async fn lock(dir: &HostDir) -> Result<File> {
    let file = File::create(dir.path(Entry::PluginLock))?;
    let deadline = Instant::now() + LOCK_TIME;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => sleep(LOCK_INTERVAL).await,
            Err(TryLockError::Error(error)) => return Err(error.into()),
        }
        ensure!(
            Instant::now() < deadline,
            "the agent or a command has been restarting it for {LOCK_TIME:?}"
        );
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn two_tasks_of_one_process_take_turns() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir::new(temporary.path());
        let first = lock(&dir).await.unwrap();
        assert!(lock(&dir).now_or_never().is_none());
        drop(first);
        lock(&dir).await.unwrap();
    }
}
