//! Restarts containers whose mount has died. They would otherwise stay "Up" and get ENOTCONN forever.
//!
//! A container whose mount was fenced is stopped instead: its successor runs elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use bollard::Docker;
use futures::future::join_all;

use crate::control::{self, Container, Request, Response};
use crate::engine::{self, found};
use crate::host_dir::HostDir;

const INTERVAL: Duration = Duration::from_secs(2);
/// How many rounds follow a mount's death. A container that was starting at that moment is listed only later.
const ROUNDS: u32 = 5;
/// How long a restart is retried. Its start fails while the plugin is restarting or the cluster is unavailable.
const RETRY_TIME: Duration = Duration::from_secs(30 * 60);
const TASK_LABEL: &str = "com.docker.swarm.task.id";

pub(super) async fn watch(docker: Docker, dir: HostDir) {
    let (mut epoch, mut rounds_left) = (String::new(), 0);
    let mut unfinished = UnfinishedRestarts::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Ok(response) = control::call(&dir, &Request::default()).await else {
            continue;
        };
        unfinished.retry(&docker).await;
        if response.mount_epoch != epoch {
            (epoch, rounds_left) = (response.mount_epoch, ROUNDS);
        }
        if rounds_left > 0 {
            match restart_disconnected(&docker, &dir, &mut unfinished).await {
                Ok(()) => rounds_left -= 1,
                Err(error) => {
                    tracing::warn!("cannot restart containers with dead mounts: {error:#}")
                }
            }
        }
    }
}

/// Containers that a restart may have stopped without starting them. Docker applies no restart policy to those.
#[derive(Default)]
struct UnfinishedRestarts(BTreeMap<String, Restart>);

struct Restart {
    /// The start time of the run that it ends.
    started_at: Option<String>,
    deadline: Instant,
}

impl UnfinishedRestarts {
    fn begin(&mut self, id: &str, started_at: Option<String>) {
        let deadline = Instant::now() + RETRY_TIME;
        let restart = Restart {
            started_at,
            deadline,
        };
        self.0.insert(id.to_owned(), restart);
    }

    async fn retry(&mut self, docker: &Docker) {
        let attempts = std::mem::take(&mut self.0)
            .into_iter()
            .map(async |(id, restart)| {
                let is_finished = restart.finish(docker, &id).await.unwrap_or_else(|error| {
                    tracing::debug!(container = id, "cannot start the container yet: {error:#}");
                    false
                });
                let is_overdue = !is_finished && Instant::now() >= restart.deadline;
                if is_overdue {
                    tracing::warn!(
                        container = id,
                        "the container has not restarted; start it by hand"
                    );
                }
                (!is_finished && !is_overdue).then_some((id, restart))
            });
        self.0 = join_all(attempts).await.into_iter().flatten().collect();
    }
}

impl Restart {
    /// Starts the container, unless it has been started or removed since. Returns whether nothing is left to do.
    async fn finish(&self, docker: &Docker, id: &str) -> Result<bool> {
        let details = found(docker.inspect_container(id, None).await)?;
        let state = details.and_then(|details| details.state);
        let Some(state) = state.filter(|state| state.started_at == self.started_at) else {
            return Ok(true);
        };
        if state.running == Some(true) {
            return Ok(false);
        }
        found(docker.start_container(id, None).await)?;
        Ok(true)
    }
}

async fn restart_disconnected(
    docker: &Docker,
    dir: &HostDir,
    unfinished: &mut UnfinishedRestarts,
) -> Result<()> {
    let mut start_times = BTreeMap::new();
    let (mut request, mut tasks) = (Request::default(), BTreeSet::new());
    for container in docker.list_containers(None).await? {
        let volumes = engine::volumes_of(&container);
        let Some(id) = container.id.filter(|_| !volumes.is_empty()) else {
            continue;
        };
        if container
            .labels
            .is_some_and(|labels| labels.contains_key(TASK_LABEL))
        {
            tasks.insert(id.clone());
        }
        let details = found(docker.inspect_container(&id, None).await)?;
        if let Some(state) = details.and_then(|details| details.state)
            && let Some(pid) = state.pid.and_then(|pid| pid.try_into().ok())
        {
            start_times.insert(id.clone(), state.started_at);
            request.containers.push(Container { id, pid, volumes });
        }
    }
    let response = control::call(dir, &request).await?;
    for (id, _) in remedies(&response, &tasks).filter(|(_, remedy)| *remedy == Remedy::Restart) {
        unfinished.begin(id, start_times.remove(id).flatten());
    }
    let remedies = remedies(&response, &tasks).map(|(id, remedy)| apply(docker, id, remedy));
    join_all(remedies).await.into_iter().collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    Restart,
    /// Swarm replaces a task that fails. Restarting it here as well would run it twice.
    KillTask,
    /// A restart could take the volume back from the successor. No restart policy follows a kill.
    KillFenced,
}

fn remedies<'a>(
    response: &'a Response,
    tasks: &BTreeSet<String>,
) -> impl Iterator<Item = (&'a str, Remedy)> {
    let ids: BTreeSet<_> = response
        .fenced
        .iter()
        .chain(&response.disconnected)
        .collect();
    ids.into_iter().map(move |id| {
        let remedy = if response.fenced.contains(id) {
            Remedy::KillFenced
        } else if tasks.contains(id) {
            Remedy::KillTask
        } else {
            Remedy::Restart
        };
        (id.as_str(), remedy)
    })
}

async fn apply(docker: &Docker, id: &str, remedy: Remedy) -> Result<()> {
    if remedy == Remedy::KillFenced {
        tracing::warn!(container = id, "mount was fenced; stopping the container");
    } else {
        tracing::info!(container = id, "mount died; restarting the container");
    }
    if remedy == Remedy::Restart {
        found(docker.restart_container(id, None).await)?;
    } else {
        engine::kill(docker, id).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fenced_container_is_stopped_and_never_restarted() {
        let tasks = BTreeSet::from(["task".to_owned()]);
        let json = r#"{"disconnected":["db","task","web"],"fenced":["db"]}"#;
        let response: Response = serde_json::from_str(json).unwrap();
        assert_eq!(
            Vec::from_iter(remedies(&response, &tasks)),
            [
                ("db", Remedy::KillFenced),
                ("task", Remedy::KillTask),
                ("web", Remedy::Restart)
            ]
        );
        let older: Response = serde_json::from_str(r#"{"disconnected":["db"]}"#).unwrap();
        assert!(remedies(&older, &tasks).eq([("db", Remedy::Restart)]));
    }
}
