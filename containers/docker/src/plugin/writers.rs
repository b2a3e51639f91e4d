//! Reads from the engine's files which containers can write to a volume, and which of them are starting.
//!
//! A mount request does not name its container. But at each start the engine writes the container's `hostname` file before
//! it mounts the volumes, and saves the container's state only when the start has succeeded or failed.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use polyfs_schema::task::{Slot, Task};
use serde_json::Value;

use super::creations::{CONFIG, STARTED};
use super::postgres;
use crate::declared::{parse_time_ms, unix_ms};
use crate::engine::PLUGIN;

const SWARM_LABEL: &str = "com.docker.swarm.";

/// A container that runs or starts with a volume. Only [`read_with_readers`] returns those that cannot write to it.
#[derive(Clone, Debug)]
pub(super) struct Writer {
    pub(super) volume: String,
    pub(super) task: Task,
    /// When this start began, which tells the container's runs apart.
    pub(super) began: SystemTime,
    pub(super) is_starting: bool,
    /// Its first process, if it runs.
    pub(super) pid: Option<i32>,
    /// Each writable path in the container, with the directory of the volume that it shows.
    binds: Vec<(PathBuf, PathBuf)>,
}

impl Writer {
    pub(super) const fn can_write(&self) -> bool {
        !self.binds.is_empty()
    }

    /// A path of the container, relative to the volume's root.
    pub(super) fn locate(&self, path: &Path) -> Option<String> {
        let binds = self.binds.iter().filter(|it| path.starts_with(&it.0));
        let (target, source) = binds.max_by_key(|it| &it.0)?;
        let inside = source.join(path.strip_prefix(target).ok()?);
        let inside = PathBuf::from_iter(inside.components());
        Some(inside.to_string_lossy().into())
    }
}

/// The writers of all volumes, oldest start first. A start that began before `since` was cut off with the engine.
pub(super) fn read(
    directory: &Path,
    host: &str,
    since: SystemTime,
) -> std::io::Result<Vec<Writer>> {
    let mut all = read_with_readers(directory, host, since)?;
    all.retain(Writer::can_write);
    Ok(all)
}

/// As [`read`], with the containers that have a volume read-only.
pub(super) fn read_with_readers(
    directory: &Path,
    host: &str,
    since: SystemTime,
) -> std::io::Result<Vec<Writer>> {
    let containers = fs::read_dir(directory)?.flatten();
    let writers = containers.filter_map(|it| of_container(&it.path(), host, since));
    let mut writers = Vec::from_iter(writers.flatten());
    writers.sort_by_key(|it| it.began);
    Ok(writers)
}

fn of_container(directory: &Path, host: &str, since: SystemTime) -> Option<Vec<Writer>> {
    let modified = |name| fs::metadata(directory.join(name)).ok()?.modified().ok();
    let first_start = modified(STARTED)?;
    // A container in the network of another has no such file.
    let began = modified("hostname").unwrap_or(first_start);
    let saved = modified(CONFIG)?;
    let text = fs::read_to_string(directory.join(CONFIG)).ok()?;
    let config: Value = serde_json::from_str(text.contains(PLUGIN).then_some(&text)?).ok()?;

    let state = &config["State"];
    let has_run = state["Running"] == true && state["Restarting"] != true;
    // The engine releases the volumes of a container that has exited before it saves that state.
    let is_running = has_run && Path::new(&format!("/proc/{}", state["Pid"])).exists();
    let has_ended = state["Error"] != "" || parse_time_ms(&state["FinishedAt"]) >= unix_ms(began);
    let is_starting = !has_run && began >= since && (began > saved || !has_ended);
    if !is_running && !is_starting {
        return None;
    }

    let mut writers: Vec<Writer> = Vec::new();
    for (target, mount) in config["MountPoints"].as_object()? {
        if string(&mount["Driver"]).trim_end_matches(":latest") != PLUGIN {
            continue;
        }
        let volume = string(&mount["Name"]);
        let subpath = string(&mount["Spec"]["VolumeOptions"]["Subpath"]);
        let bind = (mount["RW"] == true).then(|| (target.into(), subpath.into()));
        match writers.iter_mut().find(|it| it.volume == volume) {
            Some(writer) => writer.binds.extend(bind),
            None => writers.push(Writer {
                volume,
                task: task(&config, host),
                began,
                is_starting,
                pid: state["Pid"]
                    .as_i64()
                    .filter(|_| is_running)
                    .and_then(|it| it.try_into().ok()),
                binds: Vec::from_iter(bind),
            }),
        }
    }
    if let Some((path, is_server)) = postgres::configured(&config) {
        for writer in &mut writers {
            writer.task.data_dir = writer.locate(&path);
            writer.task.is_postgres = is_server && writer.task.data_dir.is_some();
        }
    }
    Some(writers)
}

fn string(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}

fn task(config: &Value, host: &str) -> Task {
    let image = string(&config["Config"]["Image"]);
    Task {
        container: string(&config["ID"]),
        name: string(&config["Name"]).trim_start_matches('/').into(),
        host: host.into(),
        image: image.split('@').next().unwrap_or_default().into(),
        image_id: string(&config["Image"]),
        created_ms: parse_time_ms(&config["Created"]),
        slot: slot(&config["Config"]["Labels"]),
        data_dir: None,
        is_postgres: false,
    }
}

/// A task's name is `SERVICE.SLOT.ID`.
fn slot(labels: &Value) -> Option<Slot> {
    let label = |name| labels[format!("{SWARM_LABEL}{name}")].as_str();
    Some(Slot {
        service: label("service.name")?.into(),
        service_id: label("service.id")?.into(),
        index: label("task.name")?.rsplit('.').nth(1)?.into(),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// The writers of a container whose last start began at 20 s, and whose state was saved at `saved`.
    fn found(state: &Value, saved: u64, since: u64) -> Vec<Writer> {
        let mount = |name, driver, is_writable| json!({"Name": name, "Driver": driver, "RW": is_writable, "Spec": {"VolumeOptions": {"Subpath": "pg"}}});
        let config = json!({
            "ID": "1f", "Name": "/shop_db.2.x", "Image": "sha256:9", "State": state,
            "Config": {
                "Image": "postgres:17@sha256:7", "Cmd": ["postgres"], "Env": ["PGDATA=/data/17/"],
                "Labels": {
                    "com.docker.swarm.service.name": "shop_db",
                    "com.docker.swarm.service.id": "s",
                    "com.docker.swarm.task.name": "shop_db.2.x",
                },
            },
            "MountPoints": {
                "/data": mount("db", "polyfs:latest", true),
                "/local": mount("db2", "local", true),
                "/seed": mount("seed", "polyfs", false),
            },
        });
        let directory = tempfile::tempdir().unwrap();
        let container = directory.path().join("1f");
        fs::create_dir_all(container.join(STARTED)).unwrap();
        for (name, time) in [(CONFIG, saved), ("hostname", 20)] {
            fs::write(container.join(name), config.to_string()).unwrap();
            let file = fs::File::open(container.join(name)).unwrap();
            file.set_modified(at(time)).unwrap();
        }
        read(directory.path(), "host1", at(since)).unwrap()
    }

    #[test]
    fn a_container_starts_until_the_engine_saves_the_result() {
        let own = std::process::id();
        let (before, after) = ("1970-01-01T00:00:10Z", "1970-01-01T00:00:30Z");
        for (state, saved, since, is_starting) in [
            (json!({"Error": ""}), 20, 0, Some(true)),
            (json!({"Error": ""}), 10, 25, None),
            (json!({"Error": "refused"}), 30, 0, None),
            (json!({"Error": "refused"}), 10, 0, Some(true)),
            (json!({"Error": "", "FinishedAt": after}), 30, 0, None),
            (
                json!({"Error": "", "FinishedAt": before, "Running": true, "Restarting": true}),
                10,
                0,
                Some(true),
            ),
            (
                json!({"Error": "", "Running": true, "Pid": own}),
                30,
                25,
                Some(false),
            ),
            (
                json!({"Error": "", "Running": true, "Pid": i32::MAX}),
                30,
                0,
                None,
            ),
        ] {
            let writers = found(&state, saved, since);
            assert_eq!(
                writers.first().map(|it| it.is_starting),
                is_starting,
                "{state}"
            );
        }
    }

    #[test]
    fn a_writer_names_its_slot_and_its_database() {
        let [Writer { volume, task, .. }] = &found(&json!({"Error": ""}), 10, 0)[..] else {
            panic!("only one volume is ours and writable")
        };
        let slot = task.slot.as_ref().unwrap();
        assert_eq!([volume, &slot.service, &slot.index], ["db", "shop_db", "2"]);
        assert_eq!([&task.name, &task.image], ["shop_db.2.x", "postgres:17"]);
        assert_eq!(
            (task.data_dir.as_deref(), task.is_postgres),
            (Some("pg/17"), true)
        );
    }
}
