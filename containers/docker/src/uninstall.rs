//! Removes the plugin from a host. It never deletes data.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_schema::escape::escaped;
use polyfs_schema::metrics::MountLabels;
use polyfs_schema::volume::check_name;
use polyfs_supervisor::health::Status;
use polyfs_supervisor::local_host::LocalHost;
use polyfs_supervisor::volumes;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::command;
use crate::control::{self, Request};
use crate::engine::{self, Docker, PLUGIN, found};
use crate::host_dir::{Entry, HostDir};
use crate::lifecycle::Lifecycle;
use crate::settings::Settings;

/// A plugin that has just been enabled listens within this time.
const START_TIME: Duration = Duration::from_secs(1);
/// A mount whose node has just stopped reports to another within this time.
const MOUNT_REPORT_TIME: Duration = Duration::from_secs(8);
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// What an uninstall leaves.
pub struct Uninstalled {
    /// The host directory.
    pub dir: String,
    /// The names that Docker may still take for PolyFS volumes.
    pub remembered: BTreeSet<String>,
}

/// Stops and removes the plugin of the engine at `socket`. Returns `None` if it was not installed.
///
/// # Errors
/// If the engine is unreachable, the agent is running, a running container uses a PolyFS volume, or a mount point has
/// files on the host's disk. Unless it `is_forced`, also if other hosts depend on this one.
pub fn uninstall(socket: &str, is_forced: bool) -> Result<Option<Uninstalled>> {
    crate::block_on(async {
        let docker = engine::connect(socket).await?;
        let Some(plugin) = found(docker.plugin().await)? else {
            return Ok(None);
        };
        ensure_unused(&docker).await?;
        crate::stranded::ensure_none(&docker).await?;
        let path = plugin.host_dir().unwrap_or_default();
        // A container sees the host directory at another path.
        let dir = match LocalHost::detect() {
            Some(host) if !HostDir::new(path).path(Entry::Settings).exists() => host.dir().clone(),
            _ => HostDir::new(path),
        };
        if !is_forced {
            let needless = ensure_needless(&docker, &dir).await;
            needless.context("nothing was changed, because other hosts may depend on this one; add --force to uninstall anyway")?;
        }
        let remembered = forget_names(&docker, &dir).await?;
        if docker.plugin().await?.enabled {
            let disabled = docker.disable_plugin().await;
            disabled.context("cannot disable the plugin")?;
        }
        let removed = found(docker.remove_plugin().await);
        removed.context("cannot remove the plugin")?;
        let dir = path.into();
        Ok(Some(Uninstalled { dir, remembered }))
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

/// Fails while this host's node has data that other hosts use, or that they go on storing with it.
async fn ensure_needless(docker: &Docker, dir: &HostDir) -> Result<()> {
    let address = Settings::load(dir)?.address;
    let Some(own) = address.filter(|it| !it.is_loopback() && dir.has_joined()) else {
        return Ok(());
    };
    let status = Status::fetch(dir).await?;
    // The last host of a cluster that is being uninstalled has no quorum either.
    if status.is_vacated(own) || !status.is_available() && !status.has_running_peer(own) {
        return Ok(());
    }
    let advice = "to remove only this host, drain and remove its node first";
    if status.is_available() {
        for mut volume in volumes::list(dir).await? {
            volume.mounts.retain(|it| it.parse() != Ok(own));
            if !volume.mounts.is_empty() {
                let (name, hosts) = (volume.name, volume.mounts.join(", "));
                bail!(
                    "volume {name} is in use on {hosts}; stop its containers, or release a dead host's mount with `polyfs volume release {name}`; {advice}"
                );
            }
        }
    } else {
        let awaited = ensure_no_mount_waits(dir, &docker.info().await?.name).await;
        awaited.context("the cluster is unavailable, and may need this host's node to recover")?;
    }
    // In a swarm, the agent is gone only if its stack was removed from all hosts, or this one is drained.
    ensure!(
        !status.has_running_peer(own) || docker.info().await?.swarm().is_some(),
        "this host is in no swarm, but its node is still a member of the cluster; {advice}"
    );
    Ok(())
}

/// Fails if a mount on another host than `own` reports to a node. That needs no quorum.
async fn ensure_no_mount_waits(dir: &HostDir, own: &str) -> Result<()> {
    #[derive(Deserialize)]
    struct Load {
        mounts: Vec<MountLabels>,
        missing_nodes: Vec<IgnoredAny>,
    }
    tokio::time::sleep(MOUNT_REPORT_TIME).await;
    let output = command::output(dir, &["top", "--json"], LOAD_TIMEOUT).await?;
    let load: Load = serde_json::from_slice(&command::checked(output)?)?;
    if let Some(mount) = load.mounts.iter().find(|it| it.host != own) {
        let (volume, host) = (escaped(&mount.volume), escaped(&mount.host));
        bail!("volume {volume} is in use on {host}");
    }
    ensure!(
        load.missing_nodes.is_empty(),
        "a running node did not list its mounts"
    );
    Ok(())
}

/// Docker keeps the driver of each name, and fails every use of that name once the driver is gone. It forgets one only when
/// the driver denies the volume: a removal would be one for all hosts. Returns the names that may remain.
async fn forget_names(docker: &Docker, dir: &HostDir) -> Result<BTreeSet<String>> {
    let table = Path::new(&docker.info().await?.docker_root_dir).join("volumes/metadata.db");
    let mut names = recorded_names(&fs::read(table).unwrap_or_default());
    names.extend(crate::unshadow::cluster_names(dir).unwrap_or_default());
    let request = Request {
        is_uninstalling: true,
        ..Request::default()
    };
    let denies = async || {
        control::call(dir, &request)
            .await
            .is_ok_and(|it| it.denies_volumes)
    };
    if !denies().await && dir.path(Entry::Binary).exists() {
        // It is disabled, or its process is of an earlier release.
        let lifecycle = Lifecycle::lock(docker, Some(dir)).await?;
        let _reported_by_name = lifecycle.restart().await;
        tokio::time::sleep(START_TIME).await;
    }
    let mut remembered = BTreeSet::new();
    for name in names {
        let is_free = denies().await
            && found(docker.volume(&name).await)
                .is_ok_and(|it| it.is_none_or(|it| !it.driver.starts_with(PLUGIN)));
        remembered.extend((!is_free).then_some(name));
    }
    Ok(remembered)
}

/// The names with our driver in the engine's table, whose values are JSON. No request lists those that another host has
/// removed from the cluster.
fn recorded_names(table: &[u8]) -> BTreeSet<String> {
    let (text, driver) = (
        String::from_utf8_lossy(table),
        format!(r#"","Driver":"{PLUGIN}"#),
    );
    let records = text.split(r#"{"Name":""#).skip(1);
    let names = records.filter_map(|it| Some(it.split_once(&driver)?.0));
    names
        .filter(|it| check_name(it).is_ok())
        .map(Into::into)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engines_table_names_our_volumes() {
        let table = b"\xff\0db{\"Name\":\"db\",\"Driver\":\"polyfs:latest\"}\0{\"Name\":\"web\",\"Driver\":\"local\"}{\"Name\":\"cut";
        assert_eq!(recorded_names(table), ["db".into()].into());
    }
}
