//! The commands that fix a problem, for each kind of [`Installation`].
//!
//! Checks and errors name a [`Remedy`]. Only this module knows how to carry one out.

#[cfg(test)]
pub(crate) mod command_tests;
mod kubernetes;
mod native;
pub(crate) mod site;
#[cfg(test)]
mod tests;

use std::sync::OnceLock;

use polyfs_access::volume::clones::CloneError;
use polyfs_cli_support::output;
use polyfs_daemon::repair::Repair;
use polyfs_net::find::FindError;
use polyfs_runtime_tokio::LockError;
use polyfs_schema::escape::quoted;
use polyfs_schema::host::Installation;
use polyfs_schema::volume::VolumeError;
use polyfs_supervisor::local_host::LocalHost;

pub(crate) use self::native::Launcher;
pub(crate) use self::site::Site;

/// The flag that gives another command this process's secret, after a space. It is empty if the environment does that.
pub(crate) static SECRET_FLAG: OnceLock<String> = OnceLock::new();

/// What fixes a problem. A `&'static str` is the first sentence of the advice, which holds for every installation.
#[derive(Clone, Debug)]
pub(crate) enum Remedy {
    /// Advice and a command that hold for every installation. Placeholders are in capitals.
    Fixed(String, String),
    AddNode(&'static str),
    AddMachine,
    /// The text leads to the name of the capacity setting.
    AddSpace(&'static str),
    StartCluster,
    StartNodes,
    /// Starts one node. The text is appended to the advice.
    StartNode(String),
    /// Starts the waypoint at this address.
    StartWaypoint(String),
    StopRestoredNode,
    ReadLogs(&'static str),
    SetZone(&'static str),
    /// Makes a small third machine a witness.
    MakeWitness,
    MoveData(&'static str),
    UpgradeNodes,
    UpgradeMounts,
    UpgradeThisHost,
    UseClusterSecret,
    SeparateClusters,
    SalvageSetAside,
    /// Copies what is left of this volume, whose only replica is lost.
    RescueFiles(String),
    Recover,
    RestartMirror(Job),
    /// Checks the backup schedule, and tries a backup.
    RetryBackup(Job),
    FirstBackup(Job),
}

/// A mirror or a series of backups. The volume and the target are words of a command.
#[derive(Clone, Debug, Default)]
pub(crate) struct Job {
    host: String,
    volume: String,
    /// As the master lists it.
    label: String,
    /// As it is named on the host.
    target: String,
    /// Whether the target has nothing worth tracking for any volume, as when it was mistyped.
    pub(crate) is_target_unused: bool,
}

impl Job {
    pub(crate) fn new(host: &str, volume: &str, label: &str) -> Self {
        let path = label.strip_prefix(host).and_then(|it| it.strip_prefix(':'));
        Self {
            host: host.into(),
            volume: shell_word(volume, "VOLUME").into(),
            label: argument(label, "TARGET"),
            target: argument(
                path.filter(|it| it.starts_with('/')).unwrap_or(label),
                "TARGET",
            ),
            is_target_unused: false,
        }
    }

    fn restart_mirror(&self) -> String {
        let Self {
            host,
            volume,
            label,
            ..
        } = self;
        format!(
            "Check the target, and restart the mirror on {host}. `polyfs mirror {volume} {label} --forget` drops it if it is no longer needed."
        )
    }

    /// `log` says where the schedule's log is.
    fn retry_backup(&self, log: &str) -> String {
        let Self {
            host,
            volume,
            label,
            ..
        } = self;
        let forget = match self.is_target_unused {
            true => format!("`polyfs backup forget {label}` drops a mistyped target"),
            false => format!(
                "`polyfs backup forget {volume} {label}` drops backups that are no longer made"
            ),
        };
        format!(
            "Check the target, and any schedule's log on {host}{log}. {forget}. To try one there now:"
        )
    }

    /// It asks for the passphrase.
    fn create_backup(&self) -> String {
        format!("polyfs backup create {} {}", self.volume, self.target)
    }
}

impl From<(&str, &str)> for Remedy {
    fn from((advice, command): (&str, &str)) -> Self {
        Self::Fixed(advice.into(), command.into())
    }
}

/// Advice, and a shell command.
pub(crate) type Fix = (String, String);

const LARGER_DISK: &str = "Give it a larger disk. Or, if two other machines store data, make it a witness, which votes and holds only metadata:";
pub(crate) const THREE_NODES: &str =
    "Start nodes on further machines; three survive the loss of one.";
pub(crate) const FIX_RELAYED_LINK: (&str, &str) = (
    "Unless that is intended, correct the firewall, routes, host names or MTU between them. To list all such links:",
    "polyfs status --json",
);
/// The beginnings of the commands that connect to a cluster.
const CLUSTER_COMMANDS: &str = "backup create ,backup forget ,events,fsck,mirror ,mount ,node drain ,node release ,node remove ,scrub,secure,settings ,status,volume ";

fn connects(words: &str) -> bool {
    CLUSTER_COMMANDS.split(',').any(|it| words.starts_with(it))
}

/// `text` as one word of a command, or the placeholder if [`Advisor::complete`] would split the command inside it.
fn argument(text: &str, placeholder: &str) -> String {
    match text.contains('`') || text.contains(" && ") {
        true => placeholder.into(),
        false => quoted(text),
    }
}

/// `text` if it is safe to paste into a shell, else the placeholder.
pub(crate) fn shell_word<'a>(text: &'a str, placeholder: &'a str) -> &'a str {
    match quoted(text) == text && !text.starts_with('-') {
        true => text,
        false => placeholder,
    }
}

/// Whether a command has no placeholder: `...`, or a word or value in capitals.
pub(crate) fn is_runnable(command: &str) -> bool {
    let is_placeholder = |word: &str| {
        let value = word.rsplit(['=', '@', '/']).next().unwrap_or(word);
        value == "..." || !value.is_empty() && value.bytes().all(|it| it.is_ascii_uppercase())
    };
    !command.split([' ', ';']).any(is_placeholder)
}

impl Remedy {
    /// The remedy for a cluster that cannot be found.
    pub(crate) fn of_search(error: &FindError) -> Option<Self> {
        Some(match error {
            FindError::NobodyToAsk => return None,
            FindError::NoCluster(_) | FindError::NotYet(_) => Self::StartCluster,
            FindError::Denied { .. } => Self::UseClusterSecret,
            FindError::Level(_) => Self::UpgradeThisHost,
            FindError::Conflict(_) => Self::SeparateClusters,
            FindError::NoWaypoint(all) => {
                Self::StartWaypoint(all.first().map(|it| it.0.clone()).unwrap_or_default())
            }
            FindError::Lost(_) | FindError::NoMember { .. } | FindError::NoNode(_) => {
                Self::StartNodes
            }
        })
    }

    /// Ends a stop for maintenance.
    pub(crate) fn start_stopped_node(installation: &Installation) -> Self {
        maintenance(installation).map_or(Self::StartNodes, |(dir, tool)| {
            let command = format!("{} {tool} start", host_command(dir));
            Self::Fixed("Start it when the work is done.".into(), command)
        })
    }

    /// Whether it acts on the machine that runs the command, rather than on those of the nodes.
    const fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Fixed(..)
                | Self::UpgradeThisHost
                | Self::UseClusterSecret
                | Self::MoveData(_)
                | Self::RetryBackup(_)
                | Self::FirstBackup(_)
        )
    }

    fn fix(&self, installation: &Installation, launcher: Launcher) -> Fix {
        match installation {
            Installation::Native => launcher.fix(self),
            Installation::Docker { dir } => self.docker(dir, None),
            Installation::Swarm { dir, service } => self.docker(dir, Some(service)),
            Installation::Kubernetes { dir, namespace } => kubernetes::fix(self, dir, namespace),
        }
    }

    fn native(&self) -> Fix {
        const ADD_NODE: &str = "polyfs node --data DIR --listen ADDR --waypoint WAYPOINT";
        const START_NODE: &str = "systemctl start polyfs-node";
        let (advice, command): (&str, &str) = match self {
            Self::Fixed(advice, command) => (advice, command),
            Self::AddNode(advice) => (advice, ADD_NODE),
            Self::AddMachine => (
                "Use at least three machines, and give the nodes of one machine the same zone.",
                &format!("{ADD_NODE} --zone NAME"),
            ),
            Self::AddSpace(lead) => (
                &format!("{lead} --capacity, lower --headroom, or add a node."),
                ADD_NODE,
            ),
            Self::StartCluster => (THREE_NODES, ADD_NODE),
            Self::StartNodes => (
                "Start the missing nodes on their machines, and open their ports in the firewall.",
                START_NODE,
            ),
            Self::StartNode(more) => (
                &format!(
                    "Start it on its machine, or restart it if it hangs, and open its port in the firewall.{more}"
                ),
                START_NODE,
            ),
            Self::StartWaypoint(address) => (
                "Correct --waypoint, or open its port in the firewall. If a node serves it, start only that node. Otherwise start the waypoint.",
                &format!("polyfs waypoint --listen {}", shell_word(address, "ADDR")),
            ),
            Self::StopRestoredNode => (
                "Stop the restored node on its machine.",
                "systemctl stop polyfs-node",
            ),
            Self::ReadLogs(advice) => (advice, "journalctl -u polyfs-node"),
            Self::SetZone(advice) => (advice, "polyfs node --zone NAME ..."),
            Self::MakeWitness => (LARGER_DISK, "polyfs node --witness --data DIR ..."),
            Self::MoveData(advice) => (advice, "polyfs node --data DIR ..."),
            Self::UpgradeNodes => (
                "Install the newest release, remove any --max-feature-level, and restart the nodes one at a time.",
                "systemctl restart polyfs-node",
            ),
            Self::UpgradeMounts => (
                "Install the new release there, then reload or remount.",
                "polyfs reload MOUNTPOINT",
            ),
            Self::UpgradeThisHost => (
                "Install the cluster's release on this machine.",
                "polyfs --version",
            ),
            Self::UseClusterSecret => (
                "Pass the secret file that the nodes use, or --no-secret if they have none.",
                "polyfs doctor --secret-file FILE",
            ),
            Self::SeparateClusters => (
                "Restart the nodes of one cluster with other waypoints.",
                "polyfs node --waypoint ADDR ...",
            ),
            Self::SalvageSetAside => (
                "Stop the node, and copy the files before you release them.",
                "polyfs salvage --set-aside --data DIR --to OUT",
            ),
            Self::RescueFiles(volume) => return rescue_files("polyfs", volume),
            Self::Recover => (
                "Only if their disks are lost for good: stop the survivors, and preview what a recovery would lose.",
                "polyfs recover --dry-run --data DIR",
            ),
            Self::RestartMirror(job) => (
                &job.restart_mirror(),
                "systemctl restart polyfs-mirror@NAME",
            ),
            Self::RetryBackup(job) => (&job.retry_backup(""), &job.create_backup()),
            Self::FirstBackup(job) => (
                &format!("Add them to a schedule, or back each up on {}:", job.host),
                &job.create_backup(),
            ),
        };
        (advice.into(), command.into())
    }

    /// `service` is the agent's on Swarm.
    fn docker(&self, dir: &str, service: Option<&str>) -> Fix {
        let (polyfs, dir) = (host_command(dir), quoted(dir));
        let (start, log) = (
            format!("{polyfs} docker start"),
            format!("sudo tail -n 50 {dir}/plugin.log"),
        );
        let agent_log = docker_agent_log(service);
        let (advice, command): (&str, &str) = match self {
            Self::Fixed(..) | Self::RetryBackup(_) | Self::FirstBackup(_) => return self.native(),
            Self::AddNode(lead) => return add_host(lead, service),
            Self::AddMachine => return add_host("Use at least three machines.", service),
            Self::AddSpace(lead) => {
                return add_host(
                    &format!("{lead} POLYFS_CAPACITY, lower POLYFS_HEADROOM, or add a host."),
                    service,
                );
            }
            Self::UpgradeNodes | Self::UpgradeThisHost => return upgrade("", service),
            Self::UpgradeMounts => {
                return upgrade(
                    " A mount outside Docker needs `polyfs reload MOUNTPOINT`.",
                    service,
                );
            }
            Self::StartCluster => (
                "No node has formed the cluster yet. The agent's log on a manager shows what it waits for:",
                &agent_log,
            ),
            Self::StartNodes => (
                "Start the missing hosts and Docker on them, and open TCP ports 7790 and 7791. On such a host, this starts the node or shows why it fails:",
                &start,
            ),
            Self::StartNode(more) => (
                &format!(
                    "Start its host and Docker, and open TCP ports 7790 and 7791.{more} On that host, this starts the node or shows why it fails:"
                ),
                &start,
            ),
            Self::StartWaypoint(_) => (
                "The plugin runs the waypoint. Start that host and Docker, and open TCP port 7790. The plugin's log there shows any error:",
                &log,
            ),
            Self::StopRestoredNode => (
                "Stop the restored node on its host. `polyfs docker rejoin` then adds the host as a new node.",
                &format!("{polyfs} docker stop"),
            ),
            Self::ReadLogs(advice) => (advice, &log),
            Self::MakeWitness => (LARGER_DISK, &label_witness("HOST")),
            Self::SetZone(lead) => (
                &format!(
                    "{lead} On each host, put polyfs.zone=NAME into the labels in /etc/docker/daemon.json, and reload the engine:"
                ),
                "sudo kill -HUP $(pidof dockerd)",
            ),
            Self::MoveData(lead) => (
                &format!("{lead} POLYFS_DIR chooses the disk when you deploy. It is now on:"),
                &format!("sudo df -hT {dir}"),
            ),
            Self::UseClusterSecret => (
                "This host's secret is not the cluster's. Deploy the agent with the current one; its log shows whether it took that:",
                &agent_log,
            ),
            Self::SeparateClusters => (
                "Two clusters cannot be merged. Stop the nodes of the one to give up, wait a minute, and run `polyfs docker rejoin` on their hosts.",
                &format!("{polyfs} docker stop"),
            ),
            Self::SalvageSetAside => (
                "On that node's host, copy the files before you release them.",
                &format!(
                    "{polyfs} docker stop && {polyfs} salvage --set-aside --data {dir}/node --to OUT; {start}"
                ),
            ),
            Self::RescueFiles(volume) => return rescue_files(&polyfs, volume),
            Self::Recover => (
                "Only if their disks are lost for good, run this on every surviving host. It shows what would be lost, and asks.",
                &format!("{polyfs} docker recover"),
            ),
            Self::RestartMirror(job) => (
                &job.restart_mirror(),
                service.map_or(
                    "docker restart CONTAINER",
                    |_| "docker service update --force SERVICE",
                ),
            ),
        };
        (advice.into(), command.into())
    }
}

/// `polyfs` must run on a host, because the files are copied from its mount.
fn rescue_files(polyfs: &str, volume: &str) -> Fix {
    (
        format!(
            "Start the missing nodes. If their disks are lost for good, copy the surviving files from this read-only mount, where the others fail with EIO. Then unmount it, and run `{polyfs} volume remove {volume} --now`."
        ),
        format!("{polyfs} mount MOUNTPOINT --volume {volume} --stale --daemon"),
    )
}

fn label_witness(host: &str) -> String {
    format!("docker node update --label-add polyfs.role=witness {host}")
}

fn add_host(lead: &str, service: Option<&str>) -> Fix {
    let (advice, command) = match service {
        Some(_) => (
            "To add a host, give it the image, and run there what this prints on a manager:",
            "docker swarm join-token worker",
        ),
        None => (
            "Further hosts need a swarm; docs/guides/docker.md describes the steps under \"One host\".",
            "docker swarm init",
        ),
    };
    (format!("{lead} {advice}"), command.into())
}

fn upgrade(more: &str, service: Option<&str>) -> Fix {
    match service {
        Some(service) => (
            format!("Give every host the newest image, and update the agent on a manager.{more}"),
            format!("docker service update --image IMAGE {}", quoted(service)),
        ),
        None => (
            format!("Replace the agent's container with one of the newest image.{more}"),
            "POLYFS_IMAGE=IMAGE docker compose -p polyfs -f docker/compose.yml up -d --wait".into(),
        ),
    }
}

fn host_command(dir: &str) -> String {
    format!("sudo {}/polyfs", quoted(dir))
}

/// How an operator runs `polyfs` there.
pub(crate) fn polyfs_command(installation: &Installation) -> String {
    match installation {
        Installation::Native => "polyfs".into(),
        Installation::Docker { dir } | Installation::Swarm { dir, .. } => host_command(dir),
        Installation::Kubernetes { namespace, .. } => {
            format!(
                "kubectl -n {} exec ds/polyfs-agent -- polyfs",
                quoted(namespace)
            )
        }
    }
}

/// The host directory, and the subcommand that maintains the node. A native installation has neither.
fn maintenance(installation: &Installation) -> Option<(&str, &'static str)> {
    match installation {
        Installation::Native => None,
        Installation::Docker { dir } | Installation::Swarm { dir, .. } => Some((dir, "docker")),
        Installation::Kubernetes { dir, .. } => Some((dir, "kubernetes")),
    }
}

/// The volume of an error that advises `polyfs volume release`.
fn mounted_volume(error: &anyhow::Error) -> Option<&str> {
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(VolumeError::Mounted { name, .. } | VolumeError::SeveralWriters { name, .. }), _)
        | (_, Some(CloneError::Mounted(name, _))) => Some(name),
        _ => None,
    }
}

/// The command that shows the log of a host's agent.
pub(crate) fn agent_log(installation: &Installation) -> String {
    match installation {
        Installation::Kubernetes { namespace, .. } => kubernetes::logs(namespace, "agent"),
        Installation::Swarm { service, .. } => docker_agent_log(Some(service)),
        Installation::Native | Installation::Docker { .. } => docker_agent_log(None),
    }
}

fn docker_agent_log(service: Option<&str>) -> String {
    let agent = quoted(service.unwrap_or("polyfs.agent"));
    format!("docker logs $(docker ps -lq -f name={agent})")
}

/// The installations that advice is for.
#[derive(Clone, Default)]
pub(crate) struct Advisor {
    /// That of the machine that runs this process.
    pub(crate) local: Installation,
    /// That of the cluster's nodes.
    pub(crate) nodes: Installation,
    /// What starts the processes where they are native.
    pub(crate) launcher: Launcher,
    /// The value of `--waypoint`, if it is known.
    pub(crate) waypoints: String,
    /// Whether this machine's commands find the cluster in the units' settings.
    pub(crate) is_configured: bool,
    /// The flag by which this process got its secret, after a space, or nothing.
    pub(crate) secret_flag: &'static str,
}

impl Advisor {
    /// Without any report from the cluster, its nodes are taken to be installed like this host's.
    pub(crate) fn local() -> Self {
        let Some(host) = LocalHost::detect() else {
            return Self {
                launcher: Launcher::local(),
                is_configured: Launcher::local() == Launcher::Units,
                secret_flag: SECRET_FLAG.get().map_or("", String::as_str),
                ..Self::default()
            };
        };
        let local = host.installation();
        Self {
            nodes: host
                .node_address()
                .map_or(Installation::Native, |_| local.clone()),
            local,
            ..Self::default()
        }
    }

    pub(crate) fn with_waypoints(mut self, waypoints: &[String]) -> Self {
        self.waypoints = waypoints.join(",");
        self
    }

    /// `site` is the host that the remedy acts on, if it concerns one.
    pub(crate) fn fix(&self, remedy: &Remedy, site: Option<&Site>) -> Fix {
        let installation = match (site, remedy.is_local()) {
            (Some(site), _) => &site.installation,
            (None, true) => &self.local,
            (None, false) => &self.nodes,
        };
        let (advice, mut command) = match site {
            Some(site) => site.fix(remedy, self.launcher),
            None => remedy.fix(installation, self.launcher),
        };
        if !self.waypoints.is_empty() {
            let flag = format!("--waypoint {}", quoted(&self.waypoints));
            command = command.replace("--waypoint WAYPOINT", &flag);
        }
        let command = self.complete_for(installation, &command);
        (self.complete_quoted(&advice), command)
    }

    /// Makes each call of `polyfs` in a command reach the cluster from this machine.
    pub(crate) fn complete(&self, command: &str) -> String {
        self.complete_for(&self.local, command)
    }

    /// The same for the commands between backticks that connect to the cluster. The others run on some particular host.
    pub(crate) fn complete_quoted(&self, text: &str) -> String {
        let parts = text.split('`').enumerate().map(|(index, part)| {
            match index % 2 == 1 && part.strip_prefix("polyfs ").is_some_and(connects) {
                true => self.complete(part),
                false => part.to_owned(),
            }
        });
        Vec::from_iter(parts).join("`")
    }

    fn complete_for(&self, installation: &Installation, command: &str) -> String {
        let complete = |step: &str| match (step.strip_prefix("polyfs "), installation) {
            (Some(words), Installation::Native) => format!("{step}{}", self.flags(words)),
            // The other installations know their waypoints and their secret.
            (Some(words), _) => format!("{} {words}", polyfs_command(installation)),
            (None, _) => step.to_owned(),
        };
        Vec::from_iter(command.split(" && ").map(complete)).join(" && ")
    }

    /// The flags that a native command with these words lacks, each after a space.
    fn flags(&self, words: &str) -> String {
        let mut flags = String::new();
        if self.is_configured || words.ends_with("...") {
            return flags;
        }
        if connects(words) && !self.waypoints.is_empty() {
            flags += &format!(" --waypoint {}", quoted(&self.waypoints));
        }
        // `secure` follows the creation of a secret.
        let is_outdated = words == "secure" && self.secret_flag == " --no-secret";
        if (connects(words) || words.starts_with("waypoint ")) && !is_outdated {
            flags += self.secret_flag;
        }
        flags
    }

    /// The fix as one line, unless the operator starts the processes, as the messages assume.
    pub(crate) fn hint(&self, remedy: &Remedy) -> Option<String> {
        let (advice, command) = self.fix(remedy, None);
        let usual = self.complete_for(&Installation::Native, &self.launcher.fix(remedy).1);
        let is_new = command != usual
            || (self.launcher == Launcher::Units && command.starts_with("systemctl"));
        is_new.then(|| format!("{advice} `{command}`"))
    }

    /// Why the cluster was not found, without a command that does not suit its nodes.
    pub(crate) fn describe(&self, error: &FindError) -> String {
        match error {
            FindError::NoCluster(waypoints)
                if self.nodes != Installation::Native || self.launcher == Launcher::Units =>
            {
                format!("the waypoints {} know of no cluster", waypoints.join(", "))
            }
            _ => error.to_string(),
        }
    }

    /// Adds the fix for this kind of installation. It stays on one line, which the Docker plugin relays.
    pub(crate) fn with_hint(&self, error: anyhow::Error) -> anyhow::Error {
        match self.explain(&error) {
            Some(text) if output::is_usage(&error) => output::usage(text),
            Some(text) => anyhow::Error::msg(text),
            None => error,
        }
    }

    /// The message of [`Self::with_hint`], or `None` if the error's own suits this installation.
    pub(crate) fn explain(&self, error: &anyhow::Error) -> Option<String> {
        let hint = self.hint_for_error(error)?;
        let mut text = output::explain(error);
        if let Some(cause) = error.downcast_ref::<FindError>() {
            text = text.replace(&cause.to_string(), &self.describe(cause));
        }
        Some(format!("{text}. {hint}"))
    }

    fn hint_for_error(&self, error: &anyhow::Error) -> Option<String> {
        if self.launcher == Launcher::Units
            && let Some(hint) = native::hint_for_error(error)
        {
            return Some(hint.into());
        }
        if let Some(error) = error.downcast_ref() {
            return self.hint(&Remedy::of_search(error)?);
        }
        let (dir, tool) = maintenance(&self.local)?;
        if let Some(name) = mounted_volume(error) {
            let polyfs = polyfs_command(&self.local);
            return Some(format!("Here, that is `{polyfs} volume release {name}`"));
        }
        let polyfs = host_command(dir);
        if let Some(LockError::InUse(_)) = error.downcast_ref() {
            return self.hint_for_running_node();
        }
        Some(match Repair::of(error)? {
            Repair::StartEmpty => format!(
                "On this host, `{polyfs} {tool} rejoin` sets the directory aside and adds a new node"
            ),
            Repair::AcceptLogLoss => format!(
                "On this host, `{polyfs} {tool} rejoin` sets the directory aside and adds a new node. To accept the loss instead: `{polyfs} {tool} stop && {polyfs} node accept-log-loss --data {}/node && {polyfs} {tool} start`",
                quoted(dir)
            ),
            Repair::FinishRecovery => format!("On this host, that is `{polyfs} {tool} recover`"),
        })
    }

    /// How to stop a node whose data directory a command needs.
    pub(crate) fn hint_for_running_node(&self) -> Option<String> {
        if self.launcher == Launcher::Units {
            return Some(native::STOP_NODE.into());
        }
        maintenance(&self.local).map(|(dir, tool)| {
            let polyfs = host_command(dir);
            format!(
                "On this host, `{polyfs} {tool} stop` stops the node, and `{polyfs} {tool} recover` does a whole recovery"
            )
        })
    }
}
