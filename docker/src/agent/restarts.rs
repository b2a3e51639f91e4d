//! Restarts containers whose mount has died. They would otherwise stay "Up" and get ENOTCONN forever.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use bollard::Docker;
use futures::future::join_all;

use crate::control::{self, Container, Request};
use crate::engine::{self, found};
use crate::host_dir::HostDir;

const INTERVAL: Duration = Duration::from_secs(2);
/// How many rounds follow a mount's death. A container that was starting at that moment is listed only later.
const ROUNDS: u32 = 5;
const TASK_LABEL: &str = "com.docker.swarm.task.id";

pub(super) async fn watch(docker: Docker, dir: HostDir) {
    let (mut epoch, mut rounds_left) = (String::new(), 0);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Ok(response) = control::call(&dir, &Request::default()).await else {
            continue;
        };
        if response.mount_epoch != epoch {
            (epoch, rounds_left) = (response.mount_epoch, ROUNDS);
        }
        if rounds_left > 0 {
            match restart_disconnected(&docker, &dir).await {
                Ok(()) => rounds_left -= 1,
                Err(error) => {
                    tracing::warn!("cannot restart containers with dead mounts: {error:#}")
                }
            }
        }
    }
}

async fn restart_disconnected(docker: &Docker, dir: &HostDir) -> Result<()> {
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
        if let Some(pid) = details.and_then(|details| details.state?.pid?.try_into().ok()) {
            request.containers.push(Container { id, pid, volumes });
        }
    }
    let disconnected = control::call(dir, &request).await?.disconnected;
    let restarts = disconnected
        .iter()
        .map(|id| restart(docker, id, tasks.contains(id)));
    join_all(restarts).await.into_iter().collect()
}

async fn restart(docker: &Docker, id: &str, is_task: bool) -> Result<()> {
    tracing::info!(container = id, "mount died; restarting the container");
    // Swarm replaces a task that fails. Restarting it here as well would run it twice.
    if is_task {
        found(docker.kill_container(id, None).await)?;
    } else {
        found(docker.restart_container(id, None).await)?;
    }
    Ok(())
}
