//! Moves the services of a swarm from the Docker secret `NAME` to `NAME-add`, to `NAME-swap`, and to a new `NAME`.
//!
//! The latest of these that exists is the current step. Docker refuses a second secret of one name and an update of an
//! outdated service, so several managers may do this at once.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::{Progress, Step};
use crate::engine::models::{Node, Secret, Service, ServiceSpec, Task, TaskSpec};
use crate::engine::{Docker, Error, found};

const ADD: &str = "-add";
const SWAP: &str = "-swap";
/// On the new `NAME`: the ID of the `NAME-swap` that it follows.
const FOLLOWS_LABEL: &str = "polyfs.follows";
const NAME_BYTES_MAX: usize = 64;
/// How often one run moves a service to one secret. Swarm pauses or rolls back an update whose task fails.
const UPDATES_MAX: u32 = 5;

pub(super) struct Swarm {
    docker: Docker,
    /// The name of the agent's service.
    agent: String,
    /// This host's ID in the swarm.
    node: String,
    secrets: Secrets,
    /// The number of updates, by service and secret.
    updates: BTreeMap<(String, String), u32>,
}

/// The Docker secrets, as last listed.
struct Secrets {
    /// The name in the stack files.
    name: String,
    all: Vec<Secret>,
}

impl Secrets {
    fn get(&self, suffix: &str) -> Option<&Secret> {
        let name = format!("{}{suffix}", self.name);
        self.all.iter().find(|it| it.spec.name == name)
    }

    fn id(&self, suffix: &str) -> Option<&String> {
        Some(&self.get(suffix)?.id)
    }

    /// The current step, and the suffix of its secret.
    fn step(&self) -> (Step, &'static str) {
        let follows = self
            .get("")
            .and_then(|it| it.spec.labels.get(FOLLOWS_LABEL));
        match (self.id(ADD), self.id(SWAP)) {
            (_, Some(swap)) if follows != Some(swap) => (Step::Swapped, SWAP),
            (Some(_), None) => (Step::Added, ADD),
            _ => (Step::Single, ""),
        }
    }

    fn is_rotating(&self) -> bool {
        self.get(ADD).or(self.get(SWAP)).is_some()
    }

    fn includes(&self, name: &str) -> bool {
        base_name(name) == self.name
    }

    fn is_outdated(&self, task: &TaskSpec) -> bool {
        let (current, mut all) = (self.id(self.step().1), task.container_spec.secrets.iter());
        all.any(|it| self.includes(&it.secret_name) && Some(&it.secret_id) != current)
    }

    /// `spec` with the current secret, under the same file name, owner and mode. An update resets every field that it
    /// omits, so this edits the engine's own JSON.
    fn moved(&self, mut spec: Value) -> Value {
        let (_, suffix) = self.step();
        let all = spec.pointer_mut("/TaskTemplate/ContainerSpec/Secrets");
        for reference in all.and_then(Value::as_array_mut).into_iter().flatten() {
            let name = reference["SecretName"].as_str();
            if name.is_some_and(|it| self.includes(it)) {
                reference["SecretID"] = json!(self.id(suffix));
                reference["SecretName"] = json!(format!("{}{suffix}", self.name));
            }
        }
        spec
    }
}

impl Swarm {
    pub(super) async fn open(docker: Docker, agent: String) -> Result<Self> {
        let info = docker.info().await?.swarm;
        ensure!(
            info.is_manager,
            "this host is not a Swarm manager; run this command on one"
        );
        let service = docker.service::<Service>(&agent).await;
        let service = service.with_context(|| format!("cannot inspect the service {agent}"))?;
        let name = secret_name(&service.spec).with_context(|| {
            format!("POLYFS_SECRET_FILE of the service {agent} is not a Docker secret; change the secret files as docs/guides/security.md describes")
        })?;
        ensure!(
            name.len() + SWAP.len() <= NAME_BYTES_MAX,
            "the name of the Docker secret {name} is too long for the suffix {SWAP}; deploy it under a shorter one"
        );
        let all = Vec::new();
        Ok(Self {
            docker,
            agent,
            node: info.node_id,
            secrets: Secrets { name, all },
            updates: BTreeMap::new(),
        })
    }

    pub(super) async fn converge(&mut self) -> Result<Progress> {
        let pending = match self.move_services().await {
            Err(error) if error.is::<Error>() => Some(format!("{error:#}")),
            result => result?,
        };
        Ok(Progress {
            step: self.secrets.step().0,
            is_running: self.secrets.is_rotating(),
            pending,
        })
    }

    async fn move_services(&mut self) -> Result<Option<String>> {
        // In this order, no service is ahead of the secrets, so none is moved back.
        let services: Vec<Service> = self.docker.services().await?;
        self.secrets.all = self.docker.secrets().await?;
        let nodes = self.docker.nodes().await?;
        let tasks = self.docker.tasks(&[]).await?;
        let (mut pending, mut has_agent) = (None, false);
        for service in &services {
            let (spec, name) = (&service.spec, &service.spec.name);
            let mut references = spec.task_template.container_spec.secrets.iter();
            if !references.any(|it| self.secrets.includes(&it.secret_name)) {
                continue;
            }
            let is_outdated = self.secrets.is_outdated(&spec.task_template);
            ensure!(
                !runs_once(spec) || (self.secrets.is_rotating() && !is_outdated),
                "the service {name} uses the secret, and an update would run its one-time command again; remove it, or deploy it with a restart policy"
            );
            let mut own = tasks.iter().filter(|it| it.service_id == service.id);
            let is_agent = *name == self.agent;
            has_agent |= is_agent && own.clone().any(|it| it.node_id == self.node && is_live(it));
            let mut behind = own.find_map(|it| lag(&self.secrets, it, &nodes, is_agent));
            let is_paused = service.update_status.state == "paused";
            if is_outdated || (is_paused && behind.is_some() && self.secrets.is_rotating()) {
                self.update(service).await?;
                behind = Some("is being updated".into());
            }
            pending = pending.or(behind.map(|it| format!("the service {name} {it}")));
        }
        if pending.is_none() && !has_agent {
            return Ok(Some(format!("this host has no task of {}", self.agent)));
        }
        if pending.is_none() && self.secrets.step().0 == Step::Single {
            // `NAME-add` alone would mean the first step.
            for id in [ADD, SWAP].into_iter().filter_map(|it| self.secrets.id(it)) {
                found(self.docker.remove_secret(id).await)?;
            }
        }
        Ok(pending)
    }

    async fn update(&mut self, service: &Service) -> Result<()> {
        let (id, name) = (&service.id, &service.spec.name);
        let key = (name.clone(), self.secrets.step().1.into());
        let count = self.updates.entry(key).or_default();
        if *count == UPDATES_MAX {
            bail!(
                "Swarm keeps pausing or rolling back the update of {name}; `docker service ps --no-trunc {name}` gives the cause"
            );
        }
        let mut current: Value = self.docker.service(id).await?;
        let spec = self.secrets.moved(current["Spec"].take());
        // With the listed version, the engine refuses this if the service has changed since.
        let version = service.version.index;
        let updated = self.docker.update_service(id, version, &spec).await;
        updated.with_context(|| format!("cannot update the service {name}"))?;
        *count += 1;
        Ok(())
    }

    /// Creates the secret of the next step, unless another manager has.
    pub(super) async fn publish(&self, content: &str) -> Result<()> {
        let (step, current) = self.secrets.step();
        let current = self.secrets.get(current);
        let mut labels = current.map(|it| it.spec.labels.clone()).unwrap_or_default();
        let follows = current.map(|it| it.id.clone()).unwrap_or_default();
        labels.insert(FOLLOWS_LABEL.into(), follows);
        let suffix = match step {
            Step::Single => ADD,
            Step::Added => SWAP,
            Step::Swapped => "",
        };
        let name = format!("{}{suffix}", self.secrets.name);
        if let Some(retired) = self.secrets.id(suffix) {
            let removed = found(self.docker.remove_secret(retired).await);
            removed.with_context(|| format!("cannot remove the Docker secret {name}"))?;
        }
        let spec = json!({"Name": name, "Labels": labels, "Data": BASE64_STANDARD.encode(content)});
        let created = self.docker.create_secret(&spec).await;
        created.with_context(|| format!("cannot create the Docker secret {name}"))
    }
}

fn base_name(name: &str) -> &str {
    let base = name.strip_suffix(ADD).or(name.strip_suffix(SWAP));
    base.unwrap_or(name)
}

/// The name that the stack file gives the agent's secret.
fn secret_name(agent: &ServiceSpec) -> Option<String> {
    let container = &agent.task_template.container_spec;
    let mut variables = container.env.iter();
    let path = variables.find_map(|it| it.strip_prefix("POLYFS_SECRET_FILE="))?;
    let reference = container.secrets.iter().find(|it| {
        let file = it.file.name.as_str();
        file == path || path.strip_prefix("/run/secrets/") == Some(file)
    })?;
    Some(base_name(&reference.secret_name).into())
}

/// Whether an update would repeat a command such as a mirror's `--restore`.
fn runs_once(spec: &ServiceSpec) -> bool {
    let (mode, restart) = (&spec.mode, &spec.task_template.restart_policy);
    mode.replicated_job.is_some()
        || mode.global_job.is_some()
        || (restart.condition == "none" && mode.replicated.replicas != Some(0))
}

fn is_live(task: &Task) -> bool {
    task.is_running() || matches!(task.desired_state.as_str(), "ready" | "running")
}

/// Why a task holds the step up. An agent's task is running only once it has installed its secret. A host that is down
/// catches up when it returns.
fn lag(secrets: &Secrets, task: &Task, nodes: &[Node], is_agent: bool) -> Option<String> {
    let node = nodes.iter().find(|it| it.id == task.node_id)?;
    let host = &node.description.hostname;
    if !is_live(task) || node.status.state == "down" {
        None
    } else if secrets.is_outdated(&task.spec) {
        Some(format!("has the previous secret on {host}"))
    } else {
        (is_agent && !task.is_running()).then(|| format!("is not ready on {host}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    /// Each word is `NAME:ID:FOLLOWS`.
    fn secrets(words: &str) -> Secrets {
        let secret = |word: &str| {
            let parts = Vec::from_iter(word.split(':'));
            let spec = json!({"Name": parts[0], "Labels": {FOLLOWS_LABEL: parts[2]}});
            from_value(json!({"ID": parts[1], "Spec": spec})).unwrap()
        };
        Secrets {
            name: "fs".into(),
            all: words.split(' ').map(secret).collect(),
        }
    }

    fn template(name: &str, id: &str) -> Value {
        json!({"ContainerSpec": {"Env": ["POLYFS_SECRET_FILE=/run/secrets/key"], "Secrets": [
            {"SecretName": "fs-passphrase", "SecretID": "9", "File": {"Name": "other"}},
            {"SecretName": name, "SecretID": id, "File": {"Name": "key", "Mode": 256}},
        ]}})
    }

    #[test]
    fn every_interruption_leaves_secrets_that_tell_the_step() {
        for (words, step, is_rotating) in [
            ("fs:1:0", Step::Single, false),
            ("fs:1:0 fs-add:2:1", Step::Added, true),
            ("fs:1:0 fs-add:2:1 fs-swap:3:2", Step::Swapped, true),
            ("fs-add:2:1 fs-swap:3:2", Step::Swapped, true),
            ("fs:4:3 fs-add:2:1 fs-swap:3:2", Step::Single, true),
            ("fs:4:3 fs-swap:3:2", Step::Single, true),
            // Begun by hand.
            ("fs:1: fs-swap:3:", Step::Swapped, true),
        ] {
            let found = secrets(words);
            assert_eq!(
                (found.step().0, found.is_rotating()),
                (step, is_rotating),
                "{words}"
            );
        }
    }

    #[test]
    fn a_move_changes_only_the_source_of_the_cluster_secret() {
        let spec = |name, id| json!({"TaskTemplate": template(name, id), "FutureField": 7});
        let moved = secrets("fs:1: fs-add:2:").moved(spec("fs", "1"));
        assert_eq!(moved, spec("fs-add", "2"));
        assert_eq!(secret_name(&from_value(moved).unwrap()).unwrap(), "fs");
    }

    #[test]
    fn a_step_waits_for_old_tasks_and_starting_agents_on_hosts_that_are_not_down() {
        for (id, state, desired, host, expected) in [
            ("1", "running", "shutdown", "ready", [true, true]),
            ("1", "running", "running", "unknown", [true, true]),
            ("1", "running", "shutdown", "down", [false, false]),
            ("1", "failed", "shutdown", "ready", [false, false]),
            ("4", "starting", "running", "ready", [true, false]),
            ("4", "running", "running", "ready", [false, false]),
        ] {
            let task = json!({"Spec": template("fs", id), "Status": {"State": state}, "DesiredState": desired});
            let nodes = [from_value(json!({"Status": {"State": host}})).unwrap()];
            let (task, secrets) = (from_value(task).unwrap(), secrets("fs:4:3 fs-swap:3:2"));
            let lags = [true, false].map(|it| lag(&secrets, &task, &nodes, it).is_some());
            assert_eq!(lags, expected, "{id} {state} {host}");
        }
    }
}
