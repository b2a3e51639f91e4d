//! What nodes and agents report about their hosts, for status and advice. Level 8.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::level::Level;
use crate::time::Timestamp;

/// How PolyFS is installed on a host, which decides the commands that manage it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Installation {
    /// The operator or systemd starts the processes.
    #[default]
    Native,
    /// The Docker plugin, whose agent is a plain container.
    Docker {
        /// The plugin's directory on the host.
        dir: String,
    },
    /// The Docker plugin, whose agent is a task of a Swarm service.
    Swarm {
        /// The plugin's directory on the host.
        dir: String,
        /// The name of the agent's service.
        service: String,
    },
    /// The DaemonSets of the Kubernetes manifest.
    Kubernetes {
        /// Their directory on the host.
        dir: String,
        /// Their namespace.
        namespace: String,
    },
}

/// The author of a report.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reporter {
    /// A node. Its report lasts until the node is removed.
    Node(NodeId),
    /// An agent, by its host's random ID. Its report expires unless it is repeated.
    Agent(String),
}

/// A host's description of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    /// The host name.
    pub name: String,
    /// How PolyFS is installed.
    pub installation: Installation,
    /// The host's ID in its orchestrator, such as a Swarm node ID. A native node names the packaged unit if that runs it.
    pub orchestrator_id: Option<String>,
    /// The host's own problems.
    pub problems: Vec<HostProblem>,
    /// The orchestrator's hosts that run no agent; `None` if this host cannot list them.
    pub missing_agents: Option<Vec<MissingAgent>>,
}

impl HostReport {
    /// Drops the problems that a cluster at `level` cannot decode.
    pub fn limit_to(&mut self, level: Level) {
        self.problems.retain(|problem| problem.level() <= level);
    }
}

/// A problem that an agent has found on its host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostProblem {
    /// A volume of another driver has this name of a cluster volume, and containers get it instead.
    ShadowedVolume(String),
    /// The agent was deployed with a secret that the cluster no longer uses, and keeps the host's.
    StaleSecret,
    /// This directory on the host's own disk has files that were written while their volume was not mounted. Level 10.
    StrandedFiles(String),
    /// A volume differs from its stack file. Level 10.
    UnappliedOption(UnappliedOption),
    /// No fault: a manager's note for the workers, which cannot list services and must not remove the volume. Level 10.
    ServiceVolume {
        /// The volume's name.
        volume: String,
        /// A service that names it.
        service: String,
    },
    /// One of the agent's periodic checks keeps failing. Level 11.
    FailingCheck {
        /// What the agent cannot do, such as "list the swarm's services".
        check: String,
        /// The last error.
        error: String,
    },
    /// No fault: the host has a local Docker volume of this name with files, so a cluster volume must not start empty. Level 11.
    LocalVolume(String),
    /// No fault: a manager's note for the workers, which cannot read the labels of their own Swarm nodes. Level 11.
    RoleLabel {
        /// The labelled host's ID in its orchestrator.
        orchestrator_id: String,
        /// The label's value, which may be invalid.
        role: String,
    },
    /// No fault: how the operator has started a native node, for the advice when it is down. Level 11.
    StartCommand {
        /// The working directory.
        dir: String,
        /// The environment variables that stand for flags, with their values.
        variables: Vec<(String, String)>,
        /// The words after `polyfs`.
        arguments: Vec<String>,
    },
}

impl HostProblem {
    /// The feature level that introduced it.
    #[must_use]
    pub const fn level(&self) -> Level {
        match self {
            Self::ShadowedVolume(_)
            | Self::StaleSecret
            | Self::StrandedFiles(_)
            | Self::UnappliedOption(_)
            | Self::ServiceVolume { .. } => Level::BASE,
            Self::FailingCheck { .. } => Level::FAILING_CHECKS,
            Self::LocalVolume(_) => Level::LOCAL_VOLUMES,
            Self::RoleLabel { .. } => Level::WITNESSES,
            Self::StartCommand { .. } => Level::START_COMMANDS,
        }
    }
}

/// An option in a stack file that its volume does not have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnappliedOption {
    /// The volume's name.
    pub volume: String,
    /// The option's key.
    pub option: String,
    /// Its value in the stack file.
    pub wanted: String,
    /// Why it was not applied.
    pub cause: UnappliedCause,
}

/// Why an option in a stack file was not applied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum UnappliedCause {
    /// The volume would have fewer replicas.
    DropsCopies,
    /// Snapshots would be removed.
    DropsSnapshots,
    /// No option has that key.
    UnknownOption,
    /// The option does not take that value.
    InvalidValue,
    /// The volume differed before its first declaration was stored, so the difference may be intended.
    PredatesUpgrade,
    /// Only a new volume takes the option.
    CreationOnly,
    /// Several services declare different values.
    ConflictingDeclarations,
    /// The cluster refused the change, with this message.
    Refused(String),
    /// The volume was changed by hand since the option was declared.
    Differs,
    /// The agent cannot read the declaration.
    Unreadable,
}

/// A host on which the orchestrator runs no agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingAgent {
    /// The host's ID in the orchestrator.
    pub orchestrator_id: String,
    /// The host name.
    pub name: String,
    /// Why it has no agent.
    pub cause: MissingAgentCause,
}

/// Why a host has no agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MissingAgentCause {
    /// The host accepts no tasks.
    Unschedulable,
    /// No task was assigned to it, as under a placement constraint.
    NotPlaced,
    /// Its last task failed, with this message from the orchestrator.
    Failed(String),
}

/// A stored report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    /// The report.
    pub report: HostReport,
    /// The master's clock when it stored the report.
    pub stored: Timestamp,
}

/// A request about hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostRequest {
    /// Lists the reports. Any replica of the master group responds, so this needs no quorum and may be outdated.
    List,
    /// Replaces a report.
    Report(Reporter, HostReport),
}

/// The response to a [`HostRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostReply {
    /// The current reports, oldest first.
    Hosts(Vec<(Reporter, HostReport)>),
    /// The report is stored.
    Done,
    /// The report, or the table of all reports, is too large.
    TooLarge,
}
