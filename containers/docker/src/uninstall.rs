//! Removes the plugin from a host. It never deletes data.

use anyhow::{Context as _, Result, ensure};

use crate::engine::{self, Docker, found};

/// Stops and removes the plugin of the engine at `socket`. Returns the host directory, which is kept, or `None` if the
/// plugin was not installed.
///
/// # Errors
/// If the engine is unreachable, the agent is running, a running container uses a PolyFS volume, or a mount point has
/// files on the host's disk.
pub fn uninstall(socket: &str) -> Result<Option<String>> {
    crate::block_on(async {
        let docker = engine::connect(socket).await?;
        let Some(plugin) = found(docker.plugin().await)? else {
            return Ok(None);
        };
        ensure_unused(&docker).await?;
        crate::stranded::ensure_none(&docker).await?;
        if plugin.enabled {
            let disabled = docker.disable_plugin().await;
            disabled.context("cannot disable the plugin")?;
        }
        let removed = found(docker.remove_plugin().await);
        removed.context("cannot remove the plugin")?;
        Ok(plugin.host_dir().map(Into::into))
    })
}

async fn ensure_unused(docker: &Docker) -> Result<()> {
    for container in docker.running_containers().await? {
        let (name, volumes) = (container.name(), container.volumes().join(", "));
        ensure!(
            !container.is_agent(),
            "the agent {name} would reinstall the plugin; remove its stack or container first"
        );
        ensure!(
            volumes.is_empty(),
            "container {name} uses PolyFS volumes ({volumes}); stop it first"
        );
    }
    Ok(())
}
