//! Access to the local Docker engine, shared by the agent and the commands.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::ContainerSummary;
use bollard::query_parameters::{DisablePluginOptions, EnablePluginOptions};

/// The plugin's name, and so the volume driver's.
pub(crate) const PLUGIN: &str = "polyfs";
const TIMEOUT_SECONDS: u64 = 180;
/// How long a restart of the plugin tries to enable it, and the pause between its attempts.
const ENABLE_TIME: Duration = Duration::from_secs(60);
const ENABLE_PAUSE: Duration = Duration::from_secs(2);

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

pub(crate) async fn enable_plugin(docker: &Docker) -> Result<()> {
    // Without a timeout of its own, a plugin gets Docker's timeout for each kind of request.
    let options = EnablePluginOptions { timeout: 0 };
    let enabled = docker.enable_plugin(PLUGIN, Some(options)).await;
    enabled.context("cannot enable the plugin")
}

/// Ends all mounts and starts the plugin again, if it is installed.
pub(crate) async fn restart_plugin(docker: &Docker) -> Result<()> {
    let Some(plugin) = found(docker.inspect_plugin(PLUGIN).await)? else {
        return Ok(());
    };
    if plugin.enabled {
        let options = DisablePluginOptions { force: Some(true) };
        let disabled = docker.disable_plugin(PLUGIN, Some(options)).await;
        disabled.context("cannot disable the plugin")?;
    }
    // An earlier agent enables it too, and Docker can fail both of two concurrent attempts.
    let deadline = Instant::now() + ENABLE_TIME;
    while let Err(error) = enable_plugin(docker).await {
        tokio::time::sleep(ENABLE_PAUSE).await;
        if docker.inspect_plugin(PLUGIN).await?.enabled {
            break;
        }
        if Instant::now() >= deadline {
            return Err(error);
        }
    }
    Ok(())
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
