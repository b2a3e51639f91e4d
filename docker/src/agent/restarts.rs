//! Restarts containers whose mount has died. They would otherwise stay "Up" and get ENOTCONN forever.
//!
//! A container whose mount was fenced is stopped instead: its successor runs elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use bollard::Docker;
use futures::future::join_all;
use tokio::task::JoinHandle;

use super::retry::Restart;
use crate::control::{self, Container, Request, Response};
use crate::engine::{self, found};
use crate::host_dir::HostDir;

const INTERVAL: Duration = Duration::from_secs(2);
/// How many rounds follow a mount's death. A container that was starting at that moment is listed only later.
const ROUNDS: u32 = 5;
const TASK_LABEL: &str = "com.docker.swarm.task.id";

pub(super) async fn watch(docker: Docker, dir: HostDir) {
    let (mut epoch, mut rounds_left) = (String::new(), 0);
    let mut retries = BTreeMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Ok(response) = control::call(&dir, &Request::default()).await else {
            continue;
        };
        if response.mount_epoch != epoch {
            (epoch, rounds_left) = (response.mount_epoch, ROUNDS);
        }
        if rounds_left > 0 {
            match restart_disconnected(&docker, &dir, &mut retries).await {
                Ok(()) => rounds_left -= 1,
                Err(error) => {
                    tracing::warn!("cannot restart containers with dead mounts: {error:#}")
                }
            }
        }
    }
}

/// `retries` holds the tasks that continue failed restarts, by container.
async fn restart_disconnected(
    docker: &Docker,
    dir: &HostDir,
    retries: &mut BTreeMap<String, JoinHandle<()>>,
) -> Result<()> {
    let mut restarts = BTreeMap::new();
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
            let restart = Restart {
                id: id.clone(),
                started_at: state.started_at,
                volumes: volumes.clone(),
            };
            restarts.insert(id.clone(), restart);
            request.containers.push(Container { id, pid, volumes });
        }
    }
    let response = control::call(dir, &request).await?;
    let remedies = Vec::from_iter(remedies(&response, &tasks));
    retries.retain(|id, retry| {
        if remedies.iter().any(|(other, _)| other == id) {
            retry.abort();
        }
        !retry.is_finished()
    });
    let results = join_all(remedies.iter().map(|&(id, it)| apply(docker, id, it))).await;
    for (&(id, remedy), result) in remedies.iter().zip(&results) {
        if remedy == Remedy::Restart
            && result.is_err()
            && let Some(restart) = restarts.remove(id)
        {
            let retry = tokio::spawn(restart.retry(docker.clone(), dir.clone()));
            retries.insert(id.to_owned(), retry);
        }
    }
    results.into_iter().collect()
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
