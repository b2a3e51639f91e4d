//! Access to the local Docker engine, shared by the agent and `uninstall`.

use anyhow::{Context as _, Result};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::ContainerSummary;

/// The plugin's name, and so the volume driver's.
pub(crate) const PLUGIN: &str = "polyfs";
const TIMEOUT_SECONDS: u64 = 180;

pub(crate) async fn connect(socket: &str) -> Result<Docker> {
    let connect = async {
        let version = bollard::API_DEFAULT_VERSION;
        let docker = Docker::connect_with_unix(socket, TIMEOUT_SECONDS, version)?;
        docker.negotiate_version().await
    };
    let context = || format!("cannot reach the Docker engine at {socket}");
    connect.await.with_context(context)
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

/// The names of a container's PolyFS volumes.
pub(crate) fn volumes_of(container: &ContainerSummary) -> Vec<String> {
    let is_ours = |driver: &str| driver.trim_end_matches(":latest") == PLUGIN;
    let mounts = container.mounts.iter().flatten();
    let mounts = mounts.filter(|mount| mount.driver.as_deref().is_some_and(is_ours));
    mounts.filter_map(|mount| mount.name.clone()).collect()
}
