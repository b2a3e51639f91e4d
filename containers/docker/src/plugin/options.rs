//! Surveys the volume options that the agent cannot see: those of a new volume, a starting container and Compose files.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use polyfs_threads::unblock;
use serde_json::Value;
use tokio::time::timeout;

use super::compose::VolumeUse;
use super::containers;
use crate::declared::{self, Declared, Source, Survey, parse_time_ms, unix_ms};
use crate::engine;
use crate::host_dir::{Entry, HostDir};
use crate::options::FROM;

/// How long a request of Docker may be delayed. The periodic surveys make up for a failure.
const DELAY_MAX: Duration = Duration::from_secs(8);
/// Added to the pause between two surveys, each of which reads the files of all containers.
const COMPOSE_PAUSE: Duration = Duration::from_secs(5);

/// Records the options that a volume was created with, so that other ones count as an edit.
pub(super) async fn on_create(dir: &HostDir, volume: &str, options: &BTreeMap<String, String>) {
    let mut declared = Declared {
        volume: volume.into(),
        time_ms: unix_ms(SystemTime::now()),
        ..Declared::default()
    };
    for (key, value) in options {
        declared::add_option(&mut declared.options, key, Some(value));
    }
    send(dir, volume, async { Ok(vec![declared]) }).await;
}

/// Applies an edit before its container starts. `last` has the options that were last declared.
pub(super) async fn on_mount(dir: &HostDir, volume: &str, last: &Value) {
    let (owned, name) = (dir.clone(), volume.to_owned());
    let read = async {
        let all = unblock(move || read(&owned, Some(&name))).await??;
        let given = all.into_iter().filter(|it| !it.options.is_empty());
        let newest = given.max_by_key(|it| (it.time_ms, !it.is_undeployed));
        let is_edited = |it: &Declared| {
            let mut options = it.options.iter().filter(|(key, _)| *key != FROM);
            options.any(|(key, values)| values.iter().any(|value| last[key] != *value))
        };
        Ok(Vec::from_iter(newest.filter(is_edited)))
    };
    send(dir, volume, read).await;
}

async fn send(dir: &HostDir, volume: &str, read: impl Future<Output = Result<Vec<Declared>>>) {
    let send = async {
        let declared = read.await?;
        if declared.iter().any(|it| !it.options.is_empty()) {
            for warning in Survey::new(None, declared).send(dir, DELAY_MAX).await? {
                tracing::warn!("{warning}");
            }
        }
        anyhow::Ok(())
    };
    if let Err(error) = timeout(DELAY_MAX, send)
        .await
        .context("timed out")
        .flatten()
    {
        tracing::info!(volume, "cannot check the volume's options: {error:#}");
    }
}

pub(super) async fn watch_compose(dir: HostDir) {
    let survey = || async {
        tokio::time::sleep(COMPOSE_PAUSE).await;
        let owned = dir.clone();
        let declared = unblock(move || read(&owned, None)).await??;
        let reporter = dir.read(Entry::HostId)?.map(|id| format!("compose/{id}"));
        Ok(Some(Survey::new(reporter, declared)))
    };
    declared::watch(&dir, survey).await;
}

/// What any container declares for the volume that is `mounting`, or else what running Compose containers declare.
fn read(dir: &HostDir, mounting: Option<&str>) -> Result<Vec<Declared>> {
    let host = dir.read(Entry::HostId)?.unwrap_or_default();
    let mut all = Vec::new();
    for entry in fs::read_dir(containers::directory(dir)?)? {
        let entry = entry?;
        let load = |name| -> Value {
            let bytes = fs::read(entry.path().join(name)).unwrap_or_default();
            serde_json::from_slice(&bytes).unwrap_or_default()
        };
        let config = load("config.v2.json");
        let is_running = config["State"]["Running"] == true;
        for volume in volumes(&config).filter(|it| mounting.map_or(is_running, |name| name == *it))
        {
            if let Some(found) = VolumeUse::of(&config, volume) {
                let Some((options, modified_ms)) = found.options(&containers::host_root()) else {
                    continue;
                };
                all.push(Declared {
                    volume: volume.into(),
                    source: Source::Compose(host.clone(), found.project),
                    time_ms: modified_ms.max(parse_time_ms(&config["Created"])),
                    options,
                    is_undeployed: is_running
                        && modified_ms > parse_time_ms(&config["State"]["StartedAt"]),
                });
            } else if mounting.is_some() {
                let id = entry.file_name().to_string_lossy().into_owned();
                let own = declared::of_container(&id, &config, &load("hostconfig.json"));
                all.extend(own.into_iter().filter(|it| it.volume == volume));
            }
        }
    }
    Ok(all)
}

/// The PolyFS volumes in a `config.v2.json`.
fn volumes(config: &Value) -> impl Iterator<Item = &str> {
    let mounts = config["MountPoints"].as_object().into_iter().flatten();
    mounts.filter_map(|(_, mount)| {
        let driver = mount["Driver"].as_str()?.trim_end_matches(":latest");
        mount["Name"].as_str().filter(|_| driver == engine::PLUGIN)
    })
}
