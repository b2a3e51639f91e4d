//! The reports of hosts: sends them, and adds their names and problems to the status.

mod stranded;
pub(crate) mod unapplied;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_ok;
use polyfs_access::hosts;
use polyfs_access::status::ClusterView;
use polyfs_daemon::node::RunningNode;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::admin::{Answer, Request};
use polyfs_schema::escape::{escaped, quoted};
use polyfs_schema::host::{
    HostProblem, HostReply, HostReport, HostRequest, Installation, MissingAgent, MissingAgentCause,
    Reporter, UnappliedOption,
};
use polyfs_schema::ids::NodeId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_supervisor::local_host::LocalHost;
use serde::Serialize;

use crate::advice::{Advisor, Fix, Launcher, agent_log, polyfs_command};
use crate::cluster::ClusterAccess;
use crate::machine::package;

const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Reports a node's host in the background, as soon as the cluster has a quorum. Dropping it ends that.
pub(crate) struct NodeReport(tokio::task::AbortHandle);

impl NodeReport {
    pub(crate) fn send(node: &dyn RunningNode) -> Self {
        let (access, id) = (node.handle().access(), node.handle().id());
        let name = nix::unistd::gethostname().unwrap_or_default();
        let report = HostReport {
            name: name.to_string_lossy().into_owned(),
            installation: Advisor::local().local,
            orchestrator_id: package::is_node_unit().then(|| package::NODE_UNIT.into()),
            ..HostReport::default()
        };
        let task = tokio::runtime::Handle::current().spawn(async move {
            let request = HostRequest::Report(Reporter::Node(id), report);
            let mut pause = RETRY_MIN;
            while hosts::request(&access, request.clone()).await.is_none() {
                tokio::time::sleep(pause).await;
                pause = RETRY_MAX.min(pause * 2);
            }
        });
        Self(task.abort_handle())
    }
}

impl Drop for NodeReport {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A problem that an agent has reported.
pub(crate) enum HostWarning<'a> {
    ShadowedVolume(&'a HostReport, &'a str),
    /// The first host is the manager that reported it.
    MissingAgent(&'a HostReport, &'a MissingAgent),
    StaleSecret(Vec<&'a HostReport>),
    UnappliedOption(&'a HostReport, &'a UnappliedOption),
    StrandedFiles(&'a HostReport, &'a str),
    /// The check and its error.
    FailingCheck(&'a HostReport, &'a str, &'a str),
}

impl HostWarning<'_> {
    pub(crate) const fn code(&self) -> &'static str {
        match self {
            Self::ShadowedVolume(..) => "shadowed_volume",
            Self::MissingAgent(..) => "missing_agent",
            Self::StaleSecret(_) => "stale_secret",
            Self::UnappliedOption(..) => "unapplied_option",
            Self::StrandedFiles(..) => "stranded_files",
            Self::FailingCheck(..) => "failing_check",
        }
    }

    pub(crate) fn fix(&self) -> Fix {
        match self {
            Self::ShadowedVolume(host, volume) => (
                format!(
                    "On {}, remove the containers that use it. This then imports its files as a new volume, and removes only the local one:",
                    host.name
                ),
                format!(
                    "{} docker unshadow {}",
                    polyfs_command(&host.installation),
                    quoted(volume)
                ),
            ),
            Self::UnappliedOption(host, option) => unapplied::fix(host, option),
            Self::MissingAgent(manager, missing) => missing_agent_fix(manager, missing),
            Self::StrandedFiles(host, path) => stranded::fix(host, path),
            Self::FailingCheck(host, ..) => (
                format!(
                    "Fix the cause; the agent keeps retrying. On {}, this shows its log:",
                    host.name
                ),
                agent_log(&host.installation),
            ),
            Self::StaleSecret(hosts) => stale_secret_fix(hosts),
        }
    }
}

/// The hosts have the cluster's secret, whether a rotation or a rebuilt swarm has caused the difference.
fn stale_secret_fix(hosts: &[&HostReport]) -> Fix {
    let dir = match hosts.first().map(|it| &it.installation) {
        Some(Installation::Swarm { dir, .. } | Installation::Docker { dir }) => dir,
        _ => "/var/lib/polyfs-docker",
    };
    (
        "On a manager, make a Docker secret of the cluster's, under a new name, and deploy the stack with it. Keep any further -c files, such as docker/encrypted.yml."
            .into(),
        format!(
            "sudo docker secret create NAME {}/secret && POLYFS_IMAGE=IMAGE POLYFS_SECRET_NAME=NAME docker stack deploy -c docker/polyfs.yml polyfs",
            quoted(dir)
        ),
    )
}

fn missing_agent_fix(manager: &HostReport, missing: &MissingAgent) -> Fix {
    let service = match &manager.installation {
        Installation::Swarm { service, .. } => quoted(service),
        _ => "polyfs_agent".into(),
    };
    let (advice, command) = match missing.cause {
        MissingAgentCause::Unschedulable => (
            "Let it accept tasks, or start the agent there with `docker run`.",
            format!(
                "docker node update --availability active {}",
                quoted(&missing.orchestrator_id)
            ),
        ),
        MissingAgentCause::NotPlaced => (
            "Remove the placement constraint that excludes it, or start the agent there with `docker run`. To see the constraints:",
            format!("docker service inspect --pretty {service}"),
        ),
        MissingAgentCause::Failed(_) => (
            "Fix the cause; a missing image needs `docker load` on that host. Swarm retries by itself, and shows each error:",
            format!(
                "docker service ps --no-trunc -f node={} {service}",
                quoted(&missing.orchestrator_id)
            ),
        ),
    };
    (advice.into(), command)
}

impl fmt::Display for HostWarning<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ShadowedVolume(host, volume) => write!(
                f,
                "the local Docker volume {volume} on {} shadows the cluster's: containers there use files that are not shared or replicated",
                host.name
            ),
            Self::MissingAgent(_, MissingAgent { name, cause, .. }) => {
                let cause = match cause {
                    MissingAgentCause::Unschedulable => "it is drained or paused",
                    MissingAgentCause::NotPlaced => "no task is placed on it",
                    MissingAgentCause::Failed(error) => error,
                };
                write!(
                    f,
                    "the swarm host {name} runs no agent ({cause}), so its containers may get local volumes"
                )
            }
            Self::StrandedFiles(host, path) => f.write_str(&stranded::message(host, path)),
            Self::FailingCheck(host, check, error) => {
                write!(f, "the agent on {} cannot {check}: {error}", host.name)
            }
            Self::UnappliedOption(_, option) => f.write_str(&unapplied::text(option)),
            Self::StaleSecret(hosts) => {
                let names: Vec<_> = hosts.iter().map(|it| it.name.as_str()).collect();
                write!(
                    f,
                    "the agent is deployed with a secret that the cluster does not use, so new hosts cannot join; it was ignored on {}",
                    names.join(", ")
                )
            }
        }
    }
}

/// The reports according to `node`, or else to the master.
async fn list(
    access: &ClusterAccess,
    node: Option<NodeId>,
) -> Result<Vec<(Reporter, HostReport)>, ()> {
    let reply = match node {
        None => hosts::request(access, HostRequest::List).await,
        Some(node) => {
            let call = Call::Master(MasterRequest::Operator(Request::Host(HostRequest::List)));
            match access.call(node, call, Vec::new(), LIST_TIMEOUT).await {
                Some((Reply::Master(MasterReply::Operator(Answer::Host(reply))), _)) => Some(reply),
                _ => None,
            }
        }
    };
    match reply {
        Some(HostReply::Hosts(reports)) => Ok(reports),
        _ => Err(()),
    }
}

/// What is known about the cluster's hosts.
#[derive(Default)]
pub(crate) struct Hosts {
    nodes: BTreeMap<NodeId, HostReport>,
    /// Oldest first.
    agents: Vec<HostReport>,
    pub(crate) advisor: Advisor,
}

impl Hosts {
    /// Needs no quorum.
    pub(crate) async fn fetch(access: &ClusterAccess, known: &ClusterView) -> Self {
        let mut attempts = vec![list(access, None).boxed()];
        // The search for a master could spend all its time on dead nodes.
        if let ClusterView::Headless(left) = known {
            let others = left.reachable.keys().copied();
            let others = others.filter(|node| Some(*node) != access.local_node());
            attempts.extend(others.map(|node| list(access, Some(node)).boxed()));
        }
        match tokio::time::timeout(LIST_TIMEOUT, select_ok(attempts)).await {
            Ok(Ok((reports, _))) => {
                let mut hosts = Self::new(reports, Advisor::local());
                hosts.advisor.launcher = hosts.launcher();
                hosts
            }
            Ok(Err(())) | Err(_) => Self::local(),
        }
    }

    /// What this host knows without the cluster.
    pub(crate) fn local() -> Self {
        let report = LocalHost::detect().and_then(|host| host.report().ok());
        Self::new(Vec::from_iter(report), Advisor::local())
    }

    pub(crate) fn new(reports: Vec<(Reporter, HostReport)>, advisor: Advisor) -> Self {
        let mut hosts = Self {
            advisor,
            ..Self::default()
        };
        for (reporter, report) in reports {
            match reporter {
                Reporter::Node(id) => drop(hosts.nodes.insert(id, report)),
                Reporter::Agent(_) => hosts.agents.push(report),
            }
        }
        let all: Vec<_> = hosts
            .nodes
            .keys()
            .filter_map(|id| hosts.installation(*id))
            .collect();
        let count = |one: &&&Installation| all.iter().filter(|other| other == one).count();
        if let Some(usual) = all.iter().max_by_key(count) {
            hosts.advisor.nodes = (*usual).clone();
        }
        hosts
    }

    pub(crate) fn name(&self, node: NodeId) -> Option<&str> {
        let name = self.nodes.get(&node)?.name.as_str();
        (!name.is_empty()).then_some(name)
    }

    /// The host's own name, and any other that Kubernetes has for it.
    pub(crate) fn names(&self, node: NodeId) -> Vec<&str> {
        let own = self.name(node);
        let agents = self.agents.iter().filter(|it| {
            Some(it.name.as_str()) == own
                && matches!(it.installation, Installation::Kubernetes { .. })
        });
        let mut names = Vec::from_iter(own);
        names.extend(agents.filter_map(|it| it.orchestrator_id.as_deref()));
        names.dedup();
        names
    }

    /// What starts the native nodes.
    fn launcher(&self) -> Launcher {
        let native = self
            .nodes
            .values()
            .filter(|it| it.installation == Installation::Native);
        let units = native.clone().filter(|it| it.orchestrator_id.is_some());
        match (units.count(), self.advisor.launcher) {
            (0, local) => local,
            (count, _) if count == native.count() => Launcher::Units,
            _ => Launcher::Unknown,
        }
    }

    /// `installation` of a node in `polyfs status --json`.
    pub(crate) fn installation_name(&self, node: NodeId) -> Option<&'static str> {
        Some(match self.installation(node)? {
            Installation::Native => "native",
            Installation::Docker { .. } => "docker",
            Installation::Swarm { .. } => "swarm",
            Installation::Kubernetes { .. } => "kubernetes",
        })
    }

    /// A node reports only when it starts, so its agent may know of a later deployment.
    pub(crate) fn installation(&self, node: NodeId) -> Option<&Installation> {
        let own = self.nodes.get(&node)?;
        let mut agents = self.agents.iter();
        let agent =
            agents.rfind(|it| it.name == own.name && own.installation != Installation::Native);
        Some(&agent.unwrap_or(own).installation)
    }

    pub(crate) fn warnings(&self) -> Vec<HostWarning<'_>> {
        let mut agents: Vec<_> = self.agents.iter().collect();
        agents.sort_by_key(|it| &it.name);
        let (mut warnings, mut stale) = (Vec::new(), Vec::new());
        let mut options = BTreeSet::new();
        for host in agents {
            for problem in &host.problems {
                match problem {
                    HostProblem::ShadowedVolume(volume) => {
                        warnings.push(HostWarning::ShadowedVolume(host, volume));
                    }
                    HostProblem::StaleSecret => stale.push(host),
                    HostProblem::UnappliedOption(option) if options.insert(option) => {
                        warnings.push(HostWarning::UnappliedOption(host, option));
                    }
                    HostProblem::UnappliedOption(_) | HostProblem::ServiceVolume { .. } => {}
                    HostProblem::StrandedFiles(path) => {
                        warnings.push(HostWarning::StrandedFiles(host, path));
                    }
                    HostProblem::FailingCheck { check, error } => {
                        warnings.push(HostWarning::FailingCheck(host, check, error));
                    }
                }
            }
        }
        warnings.extend(self.missing_agents());
        warnings.extend((!stale.is_empty()).then_some(HostWarning::StaleSecret(stale)));
        warnings
    }

    /// Several swarms may mount one cluster, so each manager's list counts, unless a later one contradicts it.
    fn missing_agents(&self) -> Vec<HostWarning<'_>> {
        let mut found = BTreeMap::new();
        for (index, manager) in self.agents.iter().enumerate() {
            for missing in manager.missing_agents.iter().flatten() {
                let id = Some(&missing.orchestrator_id);
                let has_agent = self.agents.iter().enumerate().any(|(at, agent)| {
                    // An agent that is a plain container has no task.
                    let is_plain = matches!(agent.installation, Installation::Docker { .. });
                    agent.orchestrator_id.as_ref() == id && (is_plain || at > index)
                });
                if !has_agent {
                    let warning = HostWarning::MissingAgent(manager, missing);
                    found.insert((&missing.name, id), warning);
                }
            }
        }
        found.into_values().collect()
    }

    /// The lines of `polyfs status`, each after a newline.
    pub(crate) fn to_text(&self) -> String {
        let mut text = String::new();
        for warning in self.warnings() {
            let (message, (advice, command)) = (warning.to_string(), warning.fix());
            let [message, advice, command] = [&message, &advice, &command].map(|it| escaped(it));
            text += &format!("\nwarning: {message}\n  {advice}\n  $ {command}");
        }
        text
    }

    /// One row for each warning and affected host.
    pub(crate) fn problems(&self) -> Vec<HostProblemRow> {
        let mut rows = Vec::new();
        for warning in self.warnings() {
            let (code, (_, command)) = (warning.code(), warning.fix());
            let mut add = |host: &str, volume: Option<&str>| {
                rows.push(HostProblemRow {
                    code,
                    host: host.into(),
                    volume: volume.map(Into::into),
                    command: command.clone(),
                });
            };
            match warning {
                HostWarning::ShadowedVolume(host, volume) => add(&host.name, Some(volume)),
                HostWarning::UnappliedOption(host, it) => add(&host.name, Some(&it.volume)),
                HostWarning::MissingAgent(_, missing) => add(&missing.name, None),
                HostWarning::StrandedFiles(host, _) | HostWarning::FailingCheck(host, ..) => {
                    add(&host.name, None);
                }
                HostWarning::StaleSecret(hosts) => hosts.iter().for_each(|it| add(&it.name, None)),
            }
        }
        rows
    }
}

/// An element of `host_problems` in `polyfs status --json`.
#[derive(Clone, Serialize)]
pub(crate) struct HostProblemRow {
    code: &'static str,
    host: String,
    volume: Option<String>,
    command: String,
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::secure::Survey;
    use crate::status::Observation;

    pub(crate) fn swarm_host(name: &str) -> HostReport {
        HostReport {
            name: name.into(),
            installation: Installation::Swarm {
                dir: "/d".into(),
                service: "fs_agent".into(),
            },
            orchestrator_id: Some(name.into()),
            ..HostReport::default()
        }
    }

    fn manager(name: &str, missing: &[&str]) -> HostReport {
        let missing = missing.iter().map(|name| MissingAgent {
            orchestrator_id: (*name).into(),
            name: (*name).into(),
            cause: MissingAgentCause::Unschedulable,
        });
        HostReport {
            missing_agents: Some(missing.collect()),
            ..swarm_host(name)
        }
    }

    fn status(agents: Vec<HostReport>) -> (Value, String) {
        let reports = agents
            .into_iter()
            .map(|it| (Reporter::Agent(it.name.clone()), it));
        let hosts = Hosts::new(reports.collect(), Advisor::default());
        let mut observed = Observation::unreachable(Default::default(), Vec::new(), hosts);
        observed.security = Survey::without_secret();
        (json!(observed.report()), observed.to_text())
    }

    #[test]
    fn every_shadowed_volume_is_named_with_its_host_and_command() {
        let host = |name| HostReport {
            problems: vec![
                HostProblem::ShadowedVolume("db".into()),
                HostProblem::StaleSecret,
            ],
            ..swarm_host(name)
        };
        let (json, text) = status(vec![host("b"), host("a")]);
        assert_eq!(
            json["warning_codes"],
            json!([
                "no_secret",
                "shadowed_volume",
                "shadowed_volume",
                "stale_secret"
            ])
        );
        assert_eq!(json["warnings"].as_array().unwrap().len(), 4);
        let command = "sudo /d/polyfs docker unshadow db";
        assert_eq!(
            json["host_problems"][1],
            json!({ "code": "shadowed_volume", "host": "b", "volume": "db", "command": command })
        );
        assert!(text.contains("volume db on a") && text.contains(command));
    }

    #[test]
    fn a_host_lacks_an_agent_until_one_reports_from_there() {
        let plain = HostReport {
            installation: Installation::Docker { dir: "/d".into() },
            ..swarm_host("plain")
        };
        let (json, _) = status(vec![
            plain,
            swarm_host("stopped"),
            manager("dead", &["plain", "started", "stopped"]),
            swarm_host("started"),
            manager("alive", &["new", "plain", "stopped"]),
        ]);
        let problems = json["host_problems"].as_array().unwrap().iter();
        assert_eq!(
            Vec::from_iter(problems.map(|it| &it["host"])),
            ["new", "stopped"]
        );
    }

    #[test]
    fn a_failing_check_is_a_warning_with_its_error() {
        let mut host = swarm_host("a");
        host.problems.push(HostProblem::FailingCheck {
            check: "list".into(),
            error: "no leader".into(),
        });
        let (json, text) = status(vec![host]);
        assert_eq!(json["host_problems"][0]["code"], "failing_check");
        assert!(
            text.contains("the agent on a cannot list: no leader"),
            "{text}"
        );
    }
}
