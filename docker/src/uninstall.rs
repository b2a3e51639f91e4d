//! Removes the plugin from a host. It never deletes data.

use anyhow::{Context as _, Result, ensure};
use bollard::Docker;
use bollard::query_parameters::{DisablePluginOptions, RemovePluginOptions};

use crate::engine::{self, PLUGIN, found};

/// Stops and removes the plugin of the engine at `socket`. Returns the host directory, which is kept, or `None` if the
/// plugin was not installed.
///
/// # Errors
/// If the engine is unreachable, the agent is running, a running container uses a PolyFS volume, or a mount point has
/// files on the host's disk.
pub fn uninstall(socket: &str) -> Result<Option<String>> {
    crate::block_on(async {
        let docker = engine::connect(socket).await?;
        let Some(plugin) = found(docker.inspect_plugin(PLUGIN).await)? else {
            return Ok(None);
        };
        ensure_unused(&docker).await?;
        crate::stranded::ensure_none(&docker).await?;
        // Docker counts every volume as a use of the plugin, even if no container has it.
        if plugin.enabled {
            let options = DisablePluginOptions { force: Some(true) };
            let disabled = docker.disable_plugin(PLUGIN, Some(options)).await;
            disabled.context("cannot disable the plugin")?;
        }
        let options = RemovePluginOptions { force: true };
        let removed = docker.remove_plugin(PLUGIN, Some(options)).await;
        // The client library expects a response body, which the engine does not send.
        if found(docker.inspect_plugin(PLUGIN).await)?.is_some() {
            removed.context("cannot remove the plugin")?;
        }
        Ok(plugin
            .settings
            .mounts
            .first()
            .map(|mount| mount.source.clone()))
    })
}

async fn ensure_unused(docker: &Docker) -> Result<()> {
    for container in docker.list_containers(None).await? {
        let volumes = engine::volumes_of(&container).join(", ");
        let is_agent = engine::is_agent(&container);
        let names = container.names.unwrap_or_default();
        let name = names
            .first()
            .map_or("", |name| name.trim_start_matches('/'));
        ensure!(
            !is_agent,
            "the agent {name} would reinstall the plugin; remove its stack or container first"
        );
        ensure!(
            volumes.is_empty(),
            "container {name} uses PolyFS volumes ({volumes}); stop it first"
        );
    }
    Ok(())
}
