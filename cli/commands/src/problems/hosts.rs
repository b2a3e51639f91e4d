//! The problems that the agents of Docker and Kubernetes have reported.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::escape::quoted;
use polyfs_schema::host::{HostProblem, HostReport, Installation, MissingAgent, MissingAgentCause};

use super::Finding;
use super::code::Code;
use crate::advice::{Remedy, agent_log, polyfs_command};
use crate::cluster::hosts::{Hosts, unapplied};

pub(super) fn check(hosts: &Hosts) -> Vec<Finding> {
    let mut agents = Vec::from_iter(&hosts.agents);
    agents.sort_by_key(|it| &it.name);
    let (mut found, mut options) = (Vec::new(), BTreeSet::new());
    for host in agents {
        for problem in &host.problems {
            match problem {
                // Every manager reports it.
                HostProblem::UnappliedOption(option) if !options.insert(option) => {}
                _ => found.extend(describe(host, problem).map(|it| it.host(&host.name))),
            }
        }
    }
    found.extend(missing_agents(&hosts.agents));
    found
}

/// The hosts have the cluster's secret, whether a rotation or a rebuilt swarm has caused the difference.
fn stale_secret(host: &HostReport) -> Finding {
    let dir = quoted(match &host.installation {
        Installation::Swarm { dir, .. } | Installation::Docker { dir } => dir,
        _ => "/var/lib/polyfs-docker",
    });
    Code::StaleSecret.warning(
        format!("the agent is deployed with a secret that the cluster does not use, so new hosts cannot join; it was ignored on {}", host.name),
        Remedy::Fixed(
            "On a manager, make a Docker secret of the cluster's, under a new name, and deploy the stack with it. Keep any further -c files, such as docker/encrypted.yml.".into(),
            format!("sudo docker secret create NAME {dir}/secret && POLYFS_IMAGE=IMAGE POLYFS_SECRET_NAME=NAME docker stack deploy -c docker/polyfs.yml polyfs"),
        ),
    )
}

fn describe(host: &HostReport, problem: &HostProblem) -> Option<Finding> {
    let (name, polyfs) = (&host.name, polyfs_command(&host.installation));
    Some(match problem {
        HostProblem::ShadowedVolume(volume) => Code::ShadowedVolume.warning(
            format!("the local Docker volume {volume} on {name} shadows the cluster's: containers there use files that are not shared or replicated"),
            Remedy::Fixed(
                format!("On {name}, remove the containers that use it. This then imports its files as a new volume, and removes only the local one:"),
                format!("{polyfs} docker unshadow {}", quoted(volume)),
            ),
        ).volume(volume),
        HostProblem::UnappliedOption(it) => {
            let (advice, command) = unapplied::fix(host, it);
            let finding = Code::UnappliedOption.warning(unapplied::text(it), Remedy::Fixed(advice, command));
            finding.volume(&it.volume).detail(&it.option)
        }
        HostProblem::StrandedFiles(path) => Code::StrandedOnHost.warning(
            format!("{path} on {name} has stranded files: they were written while a volume was not mounted, and are only on that host's disk"),
            Remedy::Fixed(
                format!("On {name}, copy those that you need into their volume, and then remove the directory. To list them:"),
                format!("sudo ls -lAR {}", quoted(path)),
            ),
        ).detail(path),
        HostProblem::FailingCheck { check, error } => Code::FailingCheck.warning(
            format!("the agent on {name} cannot {check}: {error}"),
            Remedy::Fixed(format!("Fix the cause; the agent keeps retrying. On {name}, this shows its log:"), agent_log(&host.installation)),
        ).detail(check),
        HostProblem::StaleSecret => stale_secret(host),
        HostProblem::ServiceVolume { .. } | HostProblem::LocalVolume(_) | HostProblem::RoleLabel { .. } | HostProblem::StartCommand { .. } => return None,
    })
}

/// Several swarms may mount one cluster, so each manager's list counts, unless a later one contradicts it.
fn missing_agents(agents: &[HostReport]) -> impl Iterator<Item = Finding> {
    let mut found = BTreeMap::new();
    for (index, manager) in agents.iter().enumerate() {
        for missing in manager.missing_agents.iter().flatten() {
            let id = Some(&missing.orchestrator_id);
            let has_agent = agents.iter().enumerate().any(|(at, agent)| {
                // An agent that is a plain container has no task.
                let is_plain = matches!(agent.installation, Installation::Docker { .. });
                agent.orchestrator_id.as_ref() == id && (is_plain || at > index)
            });
            if !has_agent {
                found.insert((&missing.name, id), missing_agent(manager, missing));
            }
        }
    }
    found.into_values()
}

fn missing_agent(manager: &HostReport, missing: &MissingAgent) -> Finding {
    let (name, id) = (&missing.name, quoted(&missing.orchestrator_id));
    let service = match &manager.installation {
        Installation::Swarm { service, .. } => quoted(service),
        _ => "polyfs_agent".into(),
    };
    let (cause, advice, command) = match &missing.cause {
        MissingAgentCause::Unschedulable => (
            "it is drained or paused",
            "Let it accept tasks, or start the agent there with `docker run`.",
            format!("docker node update --availability active {id}"),
        ),
        MissingAgentCause::NotPlaced => (
            "no task is placed on it",
            "Remove the placement constraint that excludes it, or start the agent there with `docker run`. To see the constraints:",
            format!("docker service inspect --pretty {service}"),
        ),
        MissingAgentCause::Failed(error) => (
            error.as_str(),
            "Fix the cause; a missing image needs `docker load` on that host. Swarm retries by itself, and shows each error:",
            format!("docker service ps --no-trunc -f node={id} {service}"),
        ),
    };
    let text = format!(
        "the swarm host {name} runs no agent ({cause}), so its containers may get local volumes"
    );
    let finding = Code::MissingAgent.warning(text, (advice, command.as_str()));
    finding.host(name)
}
