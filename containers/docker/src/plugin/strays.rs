//! Takes containers off the local volumes that Docker has created in place of cluster volumes.
//!
//! Docker does that when a container names no driver and the plugin is not there yet, as for a global service on a new host.
//! A local volume that has files and is older than the cluster's, or than an hour, is left alone: it may have an application's only
//! current data.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use serde_json::Value;

use super::catalog::Catalog;
use super::containers;
use crate::declared::{parse_time_ms, unix_ms};
use crate::engine::Docker;
use crate::host_dir::HostDir;
use crate::local_volumes::{self, STRANDED_INFIX, is_empty};

const INTERVAL: Duration = Duration::from_secs(3);
const STRAY_AGE_MS_MAX: u64 = 3_600_000;

/// Each local volume's name, whether it is empty, and when it was created in milliseconds since the Unix epoch.
fn list(engine_root: &Path) -> impl Iterator<Item = (String, bool, u64)> + use<> {
    let entries = fs::read_dir(engine_root.join("volumes"))
        .into_iter()
        .flatten();
    entries.flatten().filter_map(|entry| {
        let (name, data) = (
            entry.file_name().into_string().ok()?,
            entry.path().join("_data"),
        );
        // The files of a volume with driver options are elsewhere.
        let options = fs::read_to_string(entry.path().join("opts.json")).unwrap_or_default();
        let options: Value = serde_json::from_str(&options).unwrap_or_default();
        let is_plain = options["MountDevice"].as_str().is_none_or(str::is_empty);
        let metadata = entry.metadata().ok().filter(|it| it.is_dir() && is_plain)?;
        let created = unix_ms(metadata.modified().ok()?);
        (!local_volumes::is_anonymous(&name))
            .then(|| (name, is_empty(&data) || !data.exists(), created))
    })
}

pub(super) fn empty_local_volumes(dir: &HostDir) -> Vec<String> {
    let all = containers::engine_root(dir)
        .into_iter()
        .flat_map(|it| list(&it));
    all.filter(|it| it.1).map(|it| it.0).collect()
}

pub(super) async fn watch(dir: HostDir, catalog: Arc<Catalog>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Ok(engine_root) = containers::engine_root(&dir) else {
            continue;
        };
        for (name, is_empty, created_ms) in Vec::from_iter(list(&engine_root)) {
            let Some(volume) = catalog.known(&name) else {
                continue;
            };
            let cluster_ms = volume
                .created
                .as_ref()
                .map(|it| parse_time_ms(&it.as_str().into()));
            let now_ms = unix_ms(SystemTime::now());
            if cluster_ms.is_some_and(|it| is_empty || is_recent(created_ms, it, now_ms))
                && let Err(error) = replace(&dir, &name, is_empty || volume.has_files()).await
            {
                polyfs_log::debug!(volume = name, "cannot remove a local volume yet: {error:#}");
            }
        }
    }
}

/// Whether a local volume was created after the cluster's, whose time has whole seconds, and has not been in use for long.
const fn is_recent(local_ms: u64, cluster_ms: u64, now_ms: u64) -> bool {
    local_ms > cluster_ms + 1000 && now_ms.abs_diff(local_ms) < STRAY_AGE_MS_MAX
}

/// Swarm replaces the tasks. Any other container is only stopped, because it is its owner's to remove. Unless the volume
/// `may_go`, it stays for a migration, so that no container starts without its files.
async fn replace(dir: &HostDir, name: &str, may_go: bool) -> Result<()> {
    let docker = &containers::connect().await?;
    if local_volumes::find(docker, name).await?.is_none() || !vacate(docker, name).await? || !may_go
    {
        return Ok(());
    }
    let root = containers::host_root();
    let kept = local_volumes::set_aside(docker, dir, &root, name, STRANDED_INFIX).await?;
    tracing::warn!(
        volume = name,
        kept_as = kept,
        "removed a local volume that hid the cluster's"
    );
    Ok(())
}

/// Returns whether no container has the volume any more. The tasks go last, because Swarm soon creates their successors.
async fn vacate(docker: &Docker, volume: &str) -> Result<bool> {
    let all = docker.containers_with(volume).await?;
    let (tasks, others): (Vec<_>, Vec<_>) = all.iter().partition(|it| it.is_task());
    for container in others.iter().filter(|it| it.state == "running") {
        tracing::warn!(
            volume,
            container = container.name(),
            "stopping a container that has a local volume instead of the cluster's; remove it and create it again"
        );
        docker.stop_container(&container.id).await?;
    }
    let discarded = tasks.iter().map(|it| docker.discard_container(&it.id));
    futures::future::try_join_all(discarded).await?;
    Ok(others.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_is_older_than_the_clusters_or_than_an_hour_is_no_stray() {
        let hour = STRAY_AGE_MS_MAX;
        assert!(is_recent(9 * hour, hour, 9 * hour + 5000));
        assert!(!is_recent(hour, hour + 5000, hour + 9000));
        assert!(!is_recent(2 * hour, hour, 9 * hour));
    }

    #[test]
    fn only_named_volumes_with_their_own_files_are_listed() {
        let (root, anonymous) = (tempfile::tempdir().unwrap(), "a".repeat(64));
        let volumes = root.path().join("volumes");
        for name in ["empty", "full", "nfs", &anonymous] {
            fs::create_dir_all(volumes.join(name).join("_data")).unwrap();
        }
        for file in ["full/_data/file", "nfs/opts.json", "metadata.db"] {
            fs::write(volumes.join(file), r#"{"MountDevice":":/export"}"#).unwrap();
        }
        let mut found = Vec::from_iter(list(root.path()).map(|it| (it.0, it.1)));
        found.sort();
        assert_eq!(found, [("empty".into(), true), ("full".into(), false)]);
    }
}
