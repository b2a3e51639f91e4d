//! Starts the containers that PolyFS has left stopped. Docker applies no restart policy after a failed start.
//!
//! These are the containers that the agent restarts or has found fenced, and those with a restart policy whose start failed on a volume. The
//! engine keeps that error until a start succeeds, so a container that was stopped while it ran does not have it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use polyfs_schema::task::{Task, TaskReply, TaskRequest};
use polyfs_supervisor::checks::Checks;
use polyfs_supervisor::volumes;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::control::{self, Request};
use crate::declared::parse_time_ms;
use crate::engine::models::{Container, Details};
use crate::engine::{Docker, Error, found};
use crate::host_dir::{Entry, HostDir};
use crate::tasks;

const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The pause doubles after each start that fails although the cluster responds.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Longer than a dead mount keeps an exclusive volume, even after a change of master.
const SUCCESSOR_TIME: Duration = Duration::from_secs(45);
/// The engine reports the cause of a failed start only as text. These occur if the plugin refuses or is unreachable, if it
/// is disabled, and if its mount has ended before the bind.
const VOLUME_ERRORS: [&str; 6] = [
    "error while mounting volume",
    "VolumeDriver.",
    "no such volume",
    "volume plugin",
    "polyfs.sock",
    "/propagated-mount/",
];

/// A container's last run. A later start, or a change of the restart policy, voids what was decided about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    started_at: Option<String>,
    has_policy: bool,
}

impl Run {
    /// Only a restart policy shows that the container's command may run again.
    pub(super) const fn verdict_if_fenced(&self) -> Verdict {
        match self.has_policy {
            true => Verdict::StartAlone,
            false => Verdict::Superseded,
        }
    }

    pub(super) fn of(container: &Details) -> Self {
        let policy = container.host_config.restart_policy.name.as_str();
        Self {
            started_at: container.state.started_at.clone(),
            has_policy: !matches!(policy, "" | "no"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Verdict {
    Start,
    /// It was fenced, so it starts only while no successor runs.
    StartAlone,
    /// It may have a successor, whose volume a later start would take or share.
    Superseded,
}

/// The verdicts by container ID, which outlast the agent.
pub(super) struct Verdicts {
    dir: HostDir,
    all: Mutex<BTreeMap<String, (Run, Verdict)>>,
    /// Whether no earlier agent on this host has kept verdicts.
    is_new: bool,
}

impl Verdicts {
    pub(super) fn load(dir: HostDir) -> Result<Self> {
        let saved = dir.read(Entry::Restarts)?;
        let all = serde_json::from_str(saved.as_deref().unwrap_or("{}")).unwrap_or_else(|error| {
            tracing::warn!(%error, "the list of containers to restart is corrupt; ignoring it");
            BTreeMap::new()
        });
        let all = Mutex::new(all);
        Ok(Self {
            dir,
            all,
            is_new: saved.is_none(),
        })
    }

    pub(super) fn set(&self, id: &str, run: Run, verdict: Verdict) {
        self.all.lock().insert(id.into(), (run, verdict));
        self.save();
    }

    fn forget(&self, id: &str) {
        self.all.lock().remove(id);
        self.save();
    }

    /// A full disk must not keep containers stopped.
    fn save(&self) {
        let text = serde_json::json!(*self.all.lock()).to_string();
        if let Err(error) = self.dir.write(Entry::Restarts, &text) {
            tracing::warn!("cannot save the list of containers to restart: {error:#}");
        }
    }

    fn must_start(&self, id: &str, container: &Details) -> bool {
        if container.state.running {
            return false;
        }
        let run = Run::of(container);
        if let Some((_, verdict)) = self.all.lock().get(id).filter(|(known, _)| *known == run) {
            return *verdict != Verdict::Superseded;
        }
        let is_due = run.has_policy && has_failed_on_volume(container);
        if is_due {
            tracing::info!(
                container = id,
                error = container.state.error,
                "start failed on a volume; retrying"
            );
            // The next start may fail for another reason, such as a container that this one depends on.
            self.set(id, run, Verdict::Start);
        }
        is_due
    }
}

fn has_failed_on_volume(container: &Details) -> bool {
    let error = &container.state.error;
    VOLUME_ERRORS.iter().any(|it| error.contains(it))
}

/// An image's name without its registry, tag and digest. A successor may run another version.
fn program_of(image: &str) -> Option<&str> {
    image.rsplit('/').next()?.split([':', '@']).next()
}

fn succeeds(task: &Task, container: &Value) -> bool {
    let program = container["Config"]["Image"].as_str().and_then(program_of);
    let is_alike = container["Image"] == task.image_id || program == program_of(&task.image);
    is_alike && task.created_ms > parse_time_ms(&container["Created"])
}

/// Unless the cluster knows all programs that can write to the volume, any of them may be one.
fn may_have_successor(reply: &TaskReply, container: &Value) -> bool {
    !matches!(reply, TaskReply::Tasks(all) if !all.iter().any(|it| succeeds(it, container)))
}

fn is_candidate(container: &Container) -> bool {
    matches!(container.state.as_str(), "created" | "exited")
        && !container.volumes().is_empty()
        && !container.is_task()
}

#[derive(Clone)]
pub(super) struct Starter {
    pub(super) docker: Docker,
    pub(super) dir: HostDir,
    pub(super) verdicts: Arc<Verdicts>,
}

impl Starter {
    pub(super) async fn watch(self, checks: Checks) {
        while self.verdicts.is_new && self.exempt_earlier_failures().await.is_err() {
            sleep(SCAN_INTERVAL).await;
        }
        let mut tasks = BTreeMap::new();
        loop {
            checks.record("look for stopped containers", &self.scan(&mut tasks).await);
            sleep(SCAN_INTERVAL).await;
        }
    }

    /// An earlier release did not retry, so the user may have replaced a container that failed under it.
    async fn exempt_earlier_failures(&self) -> Result<()> {
        let stopped = self.docker.all_containers().await?.into_iter();
        for Container { id, .. } in stopped.filter(is_candidate) {
            let container = match self.docker.inspect_container(&id).await {
                // It is gone, or too damaged to start.
                Err(Error::Refused(..)) => None,
                result => Some(result?),
            };
            if let Some(container) = container.filter(has_failed_on_volume) {
                let verdict = (Run::of(&container), Verdict::Superseded);
                self.verdicts.all.lock().entry(id).or_insert(verdict);
            }
        }
        self.verdicts.save();
        Ok(())
    }

    /// Each container gets a task, because the engine does not respond about one that it is starting.
    async fn scan(&self, tasks: &mut BTreeMap<String, JoinHandle<()>>) -> Result<()> {
        let mut removed = self.verdicts.all.lock().clone();
        let containers = self.docker.all_containers().await?;
        tasks.retain(|_, task| !task.is_finished());
        for container in containers {
            let volumes = container.writable_volumes();
            let is_candidate = is_candidate(&container);
            let id = container.id;
            removed.remove(&id);
            if is_candidate && !tasks.contains_key(&id) {
                tasks.insert(id.clone(), tokio::spawn(self.clone().retry(id, volumes)));
            }
        }
        removed.keys().for_each(|id| self.verdicts.forget(id));
        Ok(())
    }

    /// Also ends while the engine, the plugin or the cluster is unavailable. The next scan then begins again.
    async fn retry(self, id: String, volumes: Vec<String>) {
        if let Err(error) = self.start(&id, &volumes).await {
            polyfs_log::debug!(container = id, "cannot start the container yet: {error:#}");
        }
    }

    async fn start(&self, id: &str, volumes: &[String]) -> Result<()> {
        let (mut held_since, mut pause) = (None, PAUSE_MIN);
        while let Some(run) = self.due_run(id).await? {
            if self.has_writer(volumes).await? || self.has_successor(id, &run, volumes).await? {
                if held_since.get_or_insert_with(Instant::now).elapsed() > SUCCESSOR_TIME {
                    self.verdicts.set(id, run, Verdict::Superseded);
                    tracing::warn!(
                        container = id,
                        "another container has taken over its volume; leaving the container stopped"
                    );
                }
                sleep(PAUSE_MIN).await;
                continue;
            }
            // The user may have started and stopped it while the cluster was slow to respond.
            if self.due_run(id).await?.is_none() {
                break;
            }
            let Err(error) = self.docker.start_container(id).await else {
                tracing::info!(container = id, "started the container");
                break;
            };
            if pause == PAUSE_MIN {
                tracing::warn!(container = id, %error, "cannot start the container; retrying");
            }
            sleep(pause).await;
            (held_since, pause) = (None, PAUSE_MAX.min(pause * 2));
        }
        Ok(())
    }

    /// The container's last run, if it must be started.
    async fn due_run(&self, id: &str) -> Result<Option<Run>> {
        control::call(&self.dir, &Request::default()).await?;
        let container = found(self.docker.inspect_container::<Details>(id).await)?;
        let container = container.filter(|it| self.verdicts.must_start(id, it));
        Ok(container.as_ref().map(Run::of))
    }

    /// Whether the container was fenced, and a later one of its image may run on one of these volumes.
    async fn has_successor(&self, id: &str, run: &Run, names: &[String]) -> Result<bool> {
        if self.verdicts.all.lock().get(id) != Some(&(run.clone(), Verdict::StartAlone)) {
            return Ok(false);
        }
        let own = self.docker.inspect_container(id).await?;
        for name in names {
            let reply = tasks::request(&self.dir, &TaskRequest::List(name.clone())).await?;
            if may_have_successor(&reply, &own) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether one of these volumes is exclusive, and mounted.
    async fn has_writer(&self, names: &[String]) -> Result<bool> {
        for name in names {
            let volume = volumes::find(&self.dir, name).await?;
            if volume.is_some_and(|volume| volume.writer.is_some()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NO_CLUSTER: &str = "error while mounting volume '': VolumeDriver.Mount: no response";
    const NO_PORT: &str = "port is already allocated";

    #[test]
    fn a_fenced_container_stays_stopped_while_the_running_ones_are_unknown() {
        assert!(may_have_successor(&TaskReply::Unsupported, &json!({})));
        assert!(may_have_successor(&TaskReply::Unlisted, &json!({})));
        assert!(!may_have_successor(&TaskReply::Tasks(vec![]), &json!({})));
    }

    fn stopped(policy: &str, started_at: &str, error: &str) -> Details {
        let state = json!({"Running": false, "StartedAt": started_at, "Error": error});
        let config = json!({"RestartPolicy": {"Name": policy}});
        serde_json::from_value(json!({"State": state, "HostConfig": config})).unwrap()
    }

    #[test]
    fn only_a_start_that_failed_on_a_volume_is_retried() {
        let temporary = tempfile::tempdir().unwrap();
        let verdicts = Verdicts::load(HostDir::new(temporary.path())).unwrap();
        for (policy, started_at, error, wanted) in [
            ("always", "monday", "", false),
            ("always", "monday", NO_PORT, false),
            ("no", "monday", NO_CLUSTER, false),
            ("always", "monday", NO_CLUSTER, true),
            ("always", "monday", NO_PORT, true),
            ("no", "monday", NO_CLUSTER, false),
            ("always", "tuesday", "", false),
        ] {
            let found = verdicts.must_start("a", &stopped(policy, started_at, error));
            assert_eq!(found, wanted, "{policy} {started_at} {error}");
        }
    }

    #[test]
    fn a_fenced_container_needs_a_policy_and_yields_to_a_later_one_of_its_image() {
        let verdict = |policy| Run::of(&stopped(policy, "monday", "")).verdict_if_fenced();
        assert_eq!(
            ["always", "no"].map(verdict),
            [Verdict::StartAlone, Verdict::Superseded]
        );
        let own = json!({"Image": "sha256:1", "Config": {"Image": "redis"}, "Created": "1970-01-01T00:00:02Z"});
        let task = |(image, created_ms): (&str, u64)| Task {
            image: image.into(),
            created_ms,
            ..Task::default()
        };
        let others = [("redis", 3000), ("redis", 1000), ("backup", 3000)].map(task);
        assert_eq!(others.map(|it| succeeds(&it, &own)), [true, false, false]);
        assert!(succeeds(&task(("mirror:5000/library/redis:8", 3000)), &own));
    }

    #[test]
    fn verdicts_outlast_the_agent_until_the_container_runs_again() {
        let temporary = tempfile::tempdir().unwrap();
        let load = || Verdicts::load(HostDir::new(temporary.path())).unwrap();
        let (web, db) = (
            stopped("no", "monday", ""),
            stopped("always", "monday", NO_CLUSTER),
        );
        load().set("web", Run::of(&web), Verdict::Start);
        load().set("db", Run::of(&db), Verdict::Superseded);
        assert!(load().must_start("web", &web) && !load().must_start("db", &db));
        assert!(!load().must_start("web", &stopped("no", "tuesday", "")));
        assert!(load().must_start("db", &stopped("always", "tuesday", NO_CLUSTER)));
    }
}
