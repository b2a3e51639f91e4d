//! Finds out whether the container that is being started has the option `exclusive`.
//!
//! A mount request names neither its container nor that container's options, and the engine does not respond to an
//! inspection of a container while it starts it. So the plugin reads the options from the engine's files and from
//! Compose files, and takes a container that cannot be inspected for the one that is starting.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, Result};
use futures::future::join_all;
use polyfs_threads::unblock;
use serde_json::Value;
use tokio::time::timeout;

use super::compose::VolumeUse;
use crate::engine::{self, Docker, found};
use crate::host_dir::{Entry, HostDir};
use crate::options::imply_exclusive;

const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A Compose file may be on a network filesystem that hangs.
const COMPOSE_TIMEOUT: Duration = Duration::from_secs(10);
const ENGINE_SOCKET: &str = "run/docker.sock";

/// The host's root, as the engine's shim sees it. A bind mount would not do, because an installed plugin cannot get one.
pub(super) fn host_root() -> PathBuf {
    format!("/proc/{}/root", std::os::unix::process::parent_id()).into()
}

/// Where the engine keeps a directory for each container.
pub(super) fn directory(dir: &HostDir) -> Result<PathBuf> {
    Ok(engine_root(dir)?.join("containers"))
}

/// The engine's data directory.
pub(super) fn engine_root(dir: &HostDir) -> Result<PathBuf> {
    let engine_root = dir.read(Entry::EngineRoot)?;
    let engine_root = engine_root.context("the agent has not saved the engine's directory")?;
    Ok(host_root().join(engine_root.trim_start_matches('/')))
}

pub(super) async fn connect() -> Result<Docker> {
    engine::connect(&host_root().join(ENGINE_SOCKET).to_string_lossy()).await
}

/// The IDs of this host's containers, running or not, that ask for `volume` to be exclusive.
pub(super) async fn asking_for_exclusive(dir: &HostDir, volume: &str) -> Result<Vec<String>> {
    let directory = directory(dir)?;
    let name = volume.to_owned();
    let search = move || {
        search(&directory, &name).with_context(|| format!("cannot read {}", directory.display()))
    };
    let Found {
        mut asking,
        composed,
    } = unblock(search).await??;
    let read_files = move || {
        let uses = composed.into_iter();
        let uses = uses.filter(|(_, it)| it.asks_for_exclusive(&host_root()));
        uses.map(|(id, _)| id).collect::<Vec<_>>()
    };
    match timeout(COMPOSE_TIMEOUT, unblock(read_files)).await {
        Ok(ids) => asking.extend(ids?),
        Err(_) => tracing::warn!(
            volume,
            "reading the Compose files timed out; if they have the option `exclusive`, run `polyfs volume set {volume} --exclusive`"
        ),
    }
    Ok(asking)
}

/// The containers that have a volume, by ID.
#[derive(Default)]
struct Found {
    /// Those whose mount has the option.
    asking: Vec<String>,
    /// Those whose Compose files may have it.
    composed: Vec<(String, VolumeUse)>,
}

fn search(directory: &Path, volume: &str) -> io::Result<Found> {
    let mut found = Found::default();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // A container that is being created or removed lacks the files, and the engine never starts a damaged one.
        let read = |name| -> Value {
            let bytes = fs::read(entry.path().join(name)).unwrap_or_default();
            serde_json::from_slice(&bytes).unwrap_or_default()
        };
        let id = entry.file_name().to_string_lossy().into_owned();
        if asks(&read("hostconfig.json"), volume) {
            found.asking.push(id);
        } else if let Some(volume_use) = VolumeUse::of(&read("config.v2.json"), volume) {
            found.composed.push((id, volume_use));
        }
    }
    Ok(found)
}

fn asks(host_config: &Value, volume: &str) -> bool {
    let mut mounts = host_config["Mounts"].as_array().into_iter().flatten();
    mounts.any(|mount| {
        let options = &mount["VolumeOptions"]["DriverConfig"]["Options"];
        mount["Source"] == volume && imply_exclusive(|key| options[key].as_str())
    })
}

/// Whether one of these containers may be starting. In doubt it is, as while the engine boots and serves no requests.
pub(super) async fn may_be_starting(ids: &[String]) -> bool {
    let inspect_all = async {
        let docker = connect().await?;
        for details in join_all(ids.iter().map(|id| docker.inspect_container::<Value>(id))).await {
            found(details)?;
        }
        anyhow::Ok(())
    };
    !matches!(timeout(INSPECT_TIMEOUT, inspect_all).await, Ok(Ok(())))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_true_option_on_the_same_volume_counts() {
        let directory = tempfile::tempdir().unwrap();
        let config = |source: &str, value: &str| {
            let options = json!({"DriverConfig": {"Options": {"exclusive": value}}});
            json!({"Mounts": [{"Source": "web"}, {"Source": source, "VolumeOptions": options}]})
                .to_string()
        };
        for (id, text) in [
            ("asks", config("db", "true")),
            ("declines", config("db", "false")),
            ("other", config("db2", "true")),
            ("no-mounts", r#"{"Mounts":null}"#.into()),
            ("damaged", "{".into()),
        ] {
            fs::create_dir(directory.path().join(id)).unwrap();
            fs::write(directory.path().join(id).join("hostconfig.json"), text).unwrap();
        }
        fs::create_dir(directory.path().join("being-created")).unwrap();
        assert_eq!(search(directory.path(), "db").unwrap().asking, ["asks"]);
        assert!(search(directory.path(), "web").unwrap().asking.is_empty());
    }
}
