//! Moves the services of a swarm from the Docker secret `NAME` to `NAME-add`, to `NAME-swap`, and to a new `NAME`.
//!
//! The latest of these that exists is the current step. Docker refuses a second secret of one name and an update of an
//! outdated service, so several managers may do this at once.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{
    Node, NodeState, Secret, SecretSpec, Service, ServiceSpec, ServiceUpdateStatusStateEnum, Task,
    TaskSpec, TaskSpecContainerSpecSecrets as Reference, TaskSpecRestartPolicyConditionEnum,
    TaskState,
};
use bollard::query_parameters::UpdateServiceOptions;

use super::{Progress, Step};
use crate::engine::found;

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
    node: Option<String>,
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
        let name = Some(format!("{}{suffix}", self.name));
        let mut all = self.all.iter();
        all.find(|it| it.spec.as_ref().is_some_and(|spec| spec.name == name))
    }

    fn id(&self, suffix: &str) -> Option<&String> {
        self.get(suffix)?.id.as_ref()
    }

    /// The current step, and the suffix of its secret.
    fn step(&self) -> (Step, &'static str) {
        let labels = self
            .get("")
            .and_then(|it| it.spec.as_ref()?.labels.as_ref());
        let follows = labels.and_then(|it| it.get(FOLLOWS_LABEL));
        match (self.id(ADD), self.id(SWAP)) {
            (_, Some(swap)) if follows != Some(swap) => (Step::Swapped, SWAP),
            (Some(_), None) => (Step::Added, ADD),
            _ => (Step::Single, ""),
        }
    }

    fn is_rotating(&self) -> bool {
        self.get(ADD).or(self.get(SWAP)).is_some()
    }

    fn includes(&self, reference: &Reference) -> bool {
        reference.secret_name.as_deref().map(base_name) == Some(&self.name)
    }

    fn is_outdated(&self, task: Option<&TaskSpec>) -> bool {
        let current = self.id(self.step().1);
        references(task).any(|it| self.includes(it) && it.secret_id.as_ref() != current)
    }

    /// `spec` with the current secret, under the same file name, owner and mode.
    fn moved(&self, mut spec: ServiceSpec) -> ServiceSpec {
        let (_, suffix) = self.step();
        let task = spec.task_template.as_mut();
        let all = task.and_then(|it| it.container_spec.as_mut()?.secrets.as_mut());
        for reference in all.into_iter().flatten().filter(|it| self.includes(it)) {
            reference.secret_id = self.id(suffix).cloned();
            reference.secret_name = Some(format!("{}{suffix}", self.name));
        }
        spec
    }
}

impl Swarm {
    pub(super) async fn open(docker: Docker, agent: String) -> Result<Self> {
        let info = docker.info().await?.swarm.unwrap_or_default();
        ensure!(
            info.control_available == Some(true),
            "this host is not a Swarm manager; run this command on one"
        );
        let service = docker.inspect_service(&agent, None).await;
        let service = service.with_context(|| format!("cannot inspect the service {agent}"))?;
        let name = secret_name(&service.spec.unwrap_or_default()).with_context(|| {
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
        let services = self.docker.list_services(None).await?;
        self.secrets.all = self.docker.list_secrets(None).await?;
        let nodes = self.docker.list_nodes(None).await?;
        let tasks = self.docker.list_tasks(None).await?;
        let (mut pending, mut has_agent) = (None, false);
        for service in &services {
            let spec = service.spec.clone().unwrap_or_default();
            let (name, template) = (spec.name.clone().unwrap_or_default(), &spec.task_template);
            if !references(template.as_ref()).any(|it| self.secrets.includes(it)) {
                continue;
            }
            let is_outdated = self.secrets.is_outdated(template.as_ref());
            ensure!(
                !runs_once(&spec) || (self.secrets.is_rotating() && !is_outdated),
                "the service {name} uses the secret, and an update would run its one-time command again; remove it, or deploy it with a restart policy"
            );
            let mut own = tasks.iter().filter(|it| it.service_id == service.id);
            let is_agent = name == self.agent;
            has_agent |= is_agent && own.clone().any(|it| it.node_id == self.node && is_live(it));
            let mut behind = own.find_map(|it| lag(&self.secrets, it, &nodes, is_agent));
            let state = service.update_status.as_ref().and_then(|it| it.state);
            let is_paused = state == Some(ServiceUpdateStatusStateEnum::PAUSED);
            if is_outdated || (is_paused && behind.is_some() && self.secrets.is_rotating()) {
                self.update(service, &name, spec).await?;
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
                found(self.docker.delete_secret(id).await)?;
            }
        }
        Ok(pending)
    }

    async fn update(&mut self, service: &Service, name: &str, spec: ServiceSpec) -> Result<()> {
        let key = (name.into(), self.secrets.step().1.into());
        let count = self.updates.entry(key).or_default();
        if *count == UPDATES_MAX {
            bail!(
                "Swarm keeps pausing or rolling back the update of {name}; `docker service ps --no-trunc {name}` gives the cause"
            );
        }
        let version = service.version.as_ref().and_then(|it| it.index);
        let options = UpdateServiceOptions {
            version: version.unwrap_or_default().try_into()?,
            ..UpdateServiceOptions::default()
        };
        let spec = self.secrets.moved(spec);
        let updated = self.docker.update_service(name, spec, options, None).await;
        updated.with_context(|| format!("cannot update the service {name}"))?;
        *count += 1;
        Ok(())
    }

    /// Creates the secret of the next step, unless another manager has.
    pub(super) async fn publish(&self, content: &str) -> Result<()> {
        let (step, current) = self.secrets.step();
        let current = self.secrets.get(current).cloned().unwrap_or_default();
        let mut labels = current.spec.and_then(|it| it.labels).unwrap_or_default();
        labels.insert(FOLLOWS_LABEL.into(), current.id.unwrap_or_default());
        let suffix = match step {
            Step::Single => ADD,
            Step::Added => SWAP,
            Step::Swapped => "",
        };
        let name = format!("{}{suffix}", self.secrets.name);
        if let Some(retired) = self.secrets.id(suffix) {
            let removed = found(self.docker.delete_secret(retired).await);
            removed.with_context(|| format!("cannot remove the Docker secret {name}"))?;
        }
        let spec = SecretSpec {
            name: Some(name.clone()),
            labels: Some(labels),
            data: Some(BASE64_STANDARD.encode(content)),
            ..SecretSpec::default()
        };
        match self.docker.create_secret(spec).await {
            Ok(_)
            | Err(Error::DockerResponseServerError {
                status_code: 409, ..
            }) => Ok(()),
            Err(error) => Err(error).context(format!("cannot create the Docker secret {name}")),
        }
    }
}

fn base_name(name: &str) -> &str {
    let base = name.strip_suffix(ADD).or(name.strip_suffix(SWAP));
    base.unwrap_or(name)
}

fn references(task: Option<&TaskSpec>) -> impl Iterator<Item = &Reference> {
    let all = task.and_then(|it| it.container_spec.as_ref()?.secrets.as_ref());
    all.into_iter().flatten()
}

/// The name that the stack file gives the agent's secret.
fn secret_name(agent: &ServiceSpec) -> Option<String> {
    let task = agent.task_template.as_ref()?;
    let mut variables = task.container_spec.as_ref()?.env.iter().flatten();
    let path = variables.find_map(|it| it.strip_prefix("POLYFS_SECRET_FILE="))?;
    let reference = references(Some(task)).find(|it| {
        let file = it.file.as_ref().and_then(|it| it.name.as_deref());
        file.is_some_and(|it| it == path || path.strip_prefix("/run/secrets/") == Some(it))
    })?;
    Some(base_name(reference.secret_name.as_ref()?).into())
}

/// Whether an update would repeat a command such as a mirror's `--restore`.
fn runs_once(spec: &ServiceSpec) -> bool {
    let (mode, task) = (spec.mode.clone().unwrap_or_default(), &spec.task_template);
    let restart = task
        .as_ref()
        .and_then(|it| it.restart_policy.as_ref()?.condition);
    mode.replicated_job.is_some()
        || mode.global_job.is_some()
        || (restart == Some(TaskSpecRestartPolicyConditionEnum::NONE)
            && mode.replicated.and_then(|it| it.replicas) != Some(0))
}

fn is_running(task: &Task) -> bool {
    task.status.as_ref().and_then(|it| it.state) == Some(TaskState::RUNNING)
}

fn is_live(task: &Task) -> bool {
    is_running(task)
        || matches!(
            task.desired_state,
            Some(TaskState::READY | TaskState::RUNNING)
        )
}

/// Why a task holds the step up. An agent's task is running only once it has installed its secret. A host that is down
/// catches up when it returns.
fn lag(secrets: &Secrets, task: &Task, nodes: &[Node], is_agent: bool) -> Option<String> {
    let node = nodes.iter().find(|it| it.id == task.node_id)?;
    let host = node
        .description
        .as_ref()
        .and_then(|it| it.hostname.as_deref());
    let host = host.unwrap_or_default();
    if !is_live(task) || node.status.as_ref()?.state == Some(NodeState::DOWN) {
        None
    } else if secrets.is_outdated(task.spec.as_ref()) {
        Some(format!("has the previous secret on {host}"))
    } else {
        (is_agent && !is_running(task)).then(|| format!("is not ready on {host}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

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
        let spec = |name, id| from_value(json!({"TaskTemplate": template(name, id)})).unwrap();
        let moved = secrets("fs:1: fs-add:2:").moved(spec("fs", "1"));
        assert_eq!(moved, spec("fs-add", "2"));
        assert_eq!(secret_name(&moved).unwrap(), "fs");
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
