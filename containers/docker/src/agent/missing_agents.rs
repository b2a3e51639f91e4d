//! Finds the hosts of the swarm that run no agent. Docker gives their containers local volumes without a warning.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use polyfs_schema::host::{MissingAgent, MissingAgentCause};

use crate::engine::Docker;
use crate::engine::models::{Node, Service, Task};

/// A host counts once it has had no agent in this many surveys in a row. An update leaves a shorter gap.
const SURVEYS_MIN: u32 = 3;
const CAUSE_CHARS_MAX: usize = 200;

#[derive(Default)]
pub(super) struct MissingAgents {
    /// By node ID, the number of surveys in a row that found no agent.
    absences: BTreeMap<String, u32>,
    /// The tasks that were starting in the last survey.
    starting: BTreeSet<String>,
}

impl MissingAgents {
    /// Works only on a manager. `service` is the agent's own, unless it runs as a plain container.
    pub(super) async fn survey(
        &mut self,
        docker: &Docker,
        service: Option<&str>,
    ) -> Result<Vec<MissingAgent>> {
        let all: Vec<Service> = match service {
            Some(_) => Vec::new(),
            None => docker.services().await?,
        };
        let agents = all.iter().filter(|it| is_agent(it));
        let services = Vec::from_iter(agents.map(|it| it.id.as_str()).chain(service));
        let mut tasks = Vec::new();
        if !services.is_empty() {
            tasks = docker.tasks(&services).await?;
        }
        Ok(self.update(&docker.nodes().await?, &tasks))
    }

    /// A host that is down starts no container, and is left out.
    fn update(&mut self, nodes: &[Node], tasks: &[Task]) -> Vec<MissingAgent> {
        let (mut missing, mut absences) = (Vec::new(), BTreeMap::new());
        for node in nodes {
            let own = || tasks.iter().filter(|task| task.node_id == node.id);
            if !node.is_ready() || own().any(|task| self.is_running(task)) {
                continue;
            }
            let id = node.id.clone();
            let count = self.absences.get(&id).map_or(1, |it| it.saturating_add(1));
            absences.insert(id.clone(), count);
            if count >= SURVEYS_MIN {
                let name = Some(&node.description.hostname).filter(|it| !it.is_empty());
                missing.push(MissingAgent {
                    name: name.unwrap_or(&id).clone(),
                    orchestrator_id: id,
                    cause: cause(node, &own().collect::<Vec<_>>()),
                });
            }
        }
        let starting = tasks.iter().filter(|task| task.is_starting());
        self.starting = starting.map(|task| task.id.clone()).collect();
        self.absences = absences;
        missing.sort_by(|a, b| (&a.name, &a.orchestrator_id).cmp(&(&b.name, &b.orchestrator_id)));
        missing
    }

    /// A task is starting until its host is ready. One that keeps failing has a new ID each time.
    fn is_running(&self, task: &Task) -> bool {
        task.is_running() || (task.is_starting() && self.starting.contains(&task.id))
    }
}

fn is_agent(service: &Service) -> bool {
    let words = &service.spec.task_template.container_spec.args;
    words.iter().take(2).eq(["docker", "agent"])
}

fn cause(node: &Node, tasks: &[&Task]) -> MissingAgentCause {
    if !node.is_active() {
        return MissingAgentCause::Unschedulable;
    }
    let errors = tasks
        .iter()
        .filter_map(|task| Some((&task.created_at, task.status.err.as_deref()?)));
    let is_assigned = |task: &&Task| task.desired_state != "shutdown";
    match errors.max() {
        Some((_, error)) => {
            MissingAgentCause::Failed(error.chars().take(CAUSE_CHARS_MAX).collect())
        }
        None if tasks.iter().any(is_assigned) => {
            MissingAgentCause::Failed("its task has not started".into())
        }
        None => MissingAgentCause::NotPlaced,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn node(name: &str, availability: &str, state: &str) -> Node {
        let node = json!({
            "ID": name,
            "Description": {"Hostname": name},
            "Spec": {"Availability": availability},
            "Status": {"State": state},
        });
        from_value(node).unwrap()
    }

    fn task(id: &str, node: &str, state: &str, error: Option<&str>) -> Task {
        let task = json!({"ID": id, "NodeID": node, "Status": {"State": state, "Err": error}});
        from_value(task).unwrap()
    }

    #[test]
    fn every_ready_host_without_a_lasting_task_is_reported_with_its_cause() {
        let mut nodes = Vec::from(
            ["crashing", "excluded", "fine", "no-image", "not-ready"]
                .map(|name| node(name, "active", "ready")),
        );
        nodes.extend([
            node("drained", "drain", "ready"),
            node("off", "active", "down"),
        ]);
        let mut agents = MissingAgents::default();
        let mut survey = |round: u32| {
            let tasks = [
                task("a", "fine", "running", None),
                task("b", "not-ready", "starting", None),
                task("c", "no-image", "rejected", Some("No such image")),
                task("d", "crashing", "failed", Some("exit 1")),
                task(&round.to_string(), "crashing", "starting", None),
            ];
            let missing = agents.update(&nodes, &tasks).into_iter();
            Vec::from_iter(missing.map(|it| format!("{} {:?}", it.name, it.cause)))
        };
        assert!((1..SURVEYS_MIN).all(|round| survey(round).is_empty()));
        assert_eq!(
            survey(SURVEYS_MIN),
            [
                r#"crashing Failed("exit 1")"#,
                "drained Unschedulable",
                "excluded NotPlaced",
                r#"no-image Failed("No such image")"#,
            ]
        );
    }

    #[test]
    fn the_gaps_of_updates_do_not_add_up() {
        let (mut agents, nodes) = (MissingAgents::default(), [node("a", "active", "ready")]);
        for state in ["shutdown", "shutdown", "running"].repeat(3) {
            assert_eq!(agents.update(&nodes, &[task("1", "a", state, None)]), []);
        }
    }
}
