//! The reports of hosts: sends them, and names nodes by them.

pub(crate) mod unapplied;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_ok;
use polyfs_access::hosts;
use polyfs_access::status::ClusterView;
use polyfs_daemon::node::RunningNode;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::admin::{Answer, Request};
use polyfs_schema::host::{
    HostProblem, HostReply, HostReport, HostRequest, Installation, Reporter,
};
use polyfs_schema::ids::NodeId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::List;
use polyfs_supervisor::local_host::LocalHost;

use crate::advice::{Advisor, Launcher, Site};
use crate::cluster::{Background, ClusterAccess};
use crate::machine::package;

const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// In a larger cluster, the commands that start the nodes could crowd their names out of the master's table.
const START_COMMAND_NODES_MAX: usize = 100;

/// Reports a node's host, as soon as the cluster has a quorum. `start` is the command that has started it.
pub(crate) fn report(node: &dyn RunningNode, start: Option<HostProblem>) -> Background {
    let (access, id) = (node.handle().access(), node.handle().id());
    let name = nix::unistd::gethostname().unwrap_or_default();
    let mut report = HostReport {
        name: name.to_string_lossy().into_owned(),
        installation: Advisor::local().local,
        orchestrator_id: package::is_node_unit().then(|| package::NODE_UNIT.into()),
        ..HostReport::default()
    };
    if (&report.installation, &report.orchestrator_id) == (&Installation::Native, &None)
        && access.links().addresses().len() <= START_COMMAND_NODES_MAX
    {
        report.problems.extend(start);
    }
    Background::spawn(async move {
        let request = HostRequest::Report(Reporter::Node(id), report);
        let mut pause = RETRY_MIN;
        while hosts::request(&access, request.clone()).await.is_none() {
            tokio::time::sleep(pause).await;
            pause = RETRY_MAX.min(pause * 2);
        }
    })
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
    pub(crate) agents: Vec<HostReport>,
    /// Whether the cluster has listed them.
    pub(crate) is_listed: bool,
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
                (hosts.advisor.launcher, hosts.is_listed) = (hosts.launcher(), true);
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

    /// A node in a message. Its host's name is left out if all nodes have that one.
    pub(crate) fn label(&self, node: NodeId) -> String {
        let tells_apart = |name: &&str| self.nodes.values().any(|it| it.name != *name);
        let name = self.name(node).filter(tells_apart);
        name.map_or_else(|| node.to_string(), |name| format!("{name} ({node})"))
    }

    pub(crate) fn labels(&self, nodes: &[NodeId]) -> String {
        self.abridged(&List::abridged(nodes.into(), usize::MAX))
    }

    pub(crate) fn abridged(&self, nodes: &List<NodeId>) -> String {
        let named = nodes.named.iter().map(|it| self.label(*it)).collect();
        List {
            named,
            more: nodes.more,
        }
        .to_string()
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

    pub(crate) fn site(&self, node: NodeId) -> Option<Site> {
        let (installation, name) = (self.installation(node)?, self.names(node).pop());
        Some(Site::new(installation, name, self.nodes.get(&node)?))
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
}
