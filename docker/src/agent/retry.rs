//! Starts a container that a failed restart has left stopped. Docker applies no restart policy to it.

use std::time::{Duration, Instant};

use anyhow::Result;
use bollard::Docker;
use polyfs_supervisor::volumes;

use crate::control::{self, Request};
use crate::engine::found;
use crate::host_dir::HostDir;

const INTERVAL: Duration = Duration::from_secs(2);
/// A start fails while the plugin is restarting or the cluster is unavailable.
const RETRY_TIME: Duration = Duration::from_secs(30 * 60);
/// Longer than a dead mount keeps an exclusive volume, even after a change of master.
const SUCCESSOR_TIME: Duration = Duration::from_secs(45);

/// The restart of one container.
pub(super) struct Restart {
    pub(super) id: String,
    /// The start time of the run that it ends.
    pub(super) started_at: Option<String>,
    pub(super) volumes: Vec<String>,
}

enum Attempt {
    /// The container has been started or removed.
    Finished,
    /// One of its exclusive volumes has a writer.
    Held,
    Unfinished,
}

impl Restart {
    /// Gives up if the container has a successor, from which a later start could take an exclusive volume.
    pub(super) async fn retry(self, docker: Docker, dir: HostDir) {
        let (container, deadline) = (&self.id, Instant::now() + RETRY_TIME);
        let mut held_since = None;
        while Instant::now() < deadline {
            tokio::time::sleep(INTERVAL).await;
            match self.attempt(&docker, &dir).await {
                Ok(Attempt::Finished) => return,
                Ok(Attempt::Held) => {
                    if held_since.get_or_insert_with(Instant::now).elapsed() > SUCCESSOR_TIME {
                        return tracing::warn!(
                            container,
                            "its exclusive volume has another writer; leaving the container stopped"
                        );
                    }
                    continue;
                }
                Ok(Attempt::Unfinished) => {}
                Err(error) => {
                    tracing::debug!(container, "cannot start the container yet: {error:#}");
                }
            }
            held_since = None;
        }
        tracing::warn!(
            container,
            "the container has not restarted; start it by hand"
        );
    }

    async fn attempt(&self, docker: &Docker, dir: &HostDir) -> Result<Attempt> {
        control::call(dir, &Request::default()).await?;
        let details = found(docker.inspect_container(&self.id, None).await)?;
        let state = details.and_then(|details| details.state);
        let Some(state) = state.filter(|state| state.started_at == self.started_at) else {
            return Ok(Attempt::Finished);
        };
        if state.running == Some(true) {
            return Ok(Attempt::Unfinished);
        }
        for name in &self.volumes {
            let volume = volumes::find(dir, name).await?;
            if volume.is_some_and(|volume| volume.writer.is_some()) {
                return Ok(Attempt::Held);
            }
        }
        found(docker.start_container(&self.id, None).await)?;
        Ok(Attempt::Finished)
    }
}
