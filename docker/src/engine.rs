//! Access to the local Docker engine, shared by the agent and the commands.

use anyhow::{Context as _, Result};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::ContainerSummary;

/// The plugin's name, and so the volume driver's.
pub(crate) const PLUGIN: &str = "polyfs";
const TIMEOUT_SECONDS: u64 = 180;
const TASK_LABEL: &str = "com.docker.swarm.task.id";

pub(crate) async fn connect(socket: &str) -> Result<Docker> {
    let connect = async {
        let version = bollard::API_DEFAULT_VERSION;
        let docker = Docker::connect_with_unix(socket, TIMEOUT_SECONDS, version)?;
        docker.negotiate_version().await
    };
    let context = || format!("cannot reach the Docker engine at {socket}");
    connect.await.with_context(context)
}

/// Waits for an engine that is booting. It responds only after its containers have started, and they may wait for the cluster.
pub(crate) async fn connect_after_boot(socket: &str) -> Result<Docker> {
    loop {
        match connect(socket).await {
            Err(error) if matches!(error.downcast_ref(), Some(Error::RequestTimeoutError)) => {
                tracing::info!("the engine does not respond yet; waiting");
            }
            result => return result,
        }
    }
}

/// Turns "not found" into `None`.
pub(crate) fn found<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::DockerResponseServerError {
            status_code: 404, ..
        }) => Ok(None),
        result => result.map(Some),
    }
}

/// Kills a container, unless it has already stopped. No restart policy follows a kill.
pub(crate) async fn kill(docker: &Docker, id: &str) -> Result<()> {
    match docker.kill_container(id, None).await {
        Err(Error::DockerResponseServerError {
            status_code: 404 | 409,
            ..
        }) => Ok(()),
        result => Ok(result?),
    }
}

/// Whether Swarm replaces the container when it fails.
pub(crate) fn is_task(container: &ContainerSummary) -> bool {
    let labels = container.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(TASK_LABEL))
}

pub(crate) fn is_agent(container: &ContainerSummary) -> bool {
    let command = container.command.as_deref();
    command.is_some_and(|command| command.contains("polyfs docker agent"))
}

/// The names of a container's PolyFS volumes.
pub(crate) fn volumes_of(container: &ContainerSummary) -> Vec<String> {
    let is_ours = |driver: &str| driver.trim_end_matches(":latest") == PLUGIN;
    let mounts = container.mounts.iter().flatten();
    let mounts = mounts.filter(|mount| mount.driver.as_deref().is_some_and(is_ours));
    mounts.filter_map(|mount| mount.name.clone()).collect()
}
