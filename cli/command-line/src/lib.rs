//! The command line of `polyfs`: commands, flags, help texts and the configuration file.
//!
//! The doc comments of variants and fields are the help texts. A configuration file supplies the flags that the command line
//! lacks.
//!
//! A flag is a field, and a command is a variant.

pub mod backup_flags;
pub mod backup_options;
pub mod briefcase_options;
pub mod configuration;
pub mod data_options;
pub mod docker_options;
pub mod help;
pub mod installed;
pub mod kubernetes_options;
pub mod memory_options;
pub mod mirror_options;
pub mod mount_options;
mod node_commands;
pub mod node_names;
mod node_options;
mod optional_values;
pub mod output_format;
pub mod parsing;
pub mod policy_flags;
pub mod recovery_options;
pub mod schedule_options;
pub mod security_options;
pub mod snapshot_flags;
pub mod snapshot_options;
pub mod snapshot_syntax;
pub mod transfer_options;
pub mod units;
#[cfg(test)]
mod value_tests;
pub mod values;
pub mod volume_options;

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use clap_complete::Shell;

use crate::docker_options::DockerCommand;
use crate::kubernetes_options::KubernetesCommand;
use crate::memory_options::MemoryOption;
use crate::mount_options::{CacheOptions, MountOptions};
pub use crate::node_commands::{Drain, Forcible, NodeCommand, NodeTarget, OkToStop};
pub use crate::node_options::{Node, NodeOptions};
pub use crate::parsing::parse;
use crate::policy_flags::TagList;
use crate::security_options::{CredentialOptions, SecretCommand, Secure, TokenCommand};
use crate::volume_options::{MountTree, VolumeCommand};

/// A parsed command line.
#[derive(Parser, Debug)]
#[command(
    name = "polyfs",
    about = "A distributed filesystem: as easy as one binary, as safe as the local disk.",
    version = version(),
    after_help = "Try it:  mkdir -p /mnt/polyfs && polyfs up /mnt/polyfs\n\n\
                  `polyfs COMMAND --help` shows the flags and examples of a command."
)]
pub struct Invocation {
    /// Read flags from this TOML file, whose keys are flag names. Flags override the file, which overrides the environment.
    #[arg(
        long,
        global = true,
        help_heading = "Global options",
        value_name = "FILE"
    )]
    config: Option<PathBuf>,
    /// What to log on stderr: a level (error, warn, info, debug, trace) or a filter such as warn,polyfs=info. At trace, a
    /// mount logs each call.
    #[arg(long, global = true, help_heading = "Global options", value_name = "FILTER", env = "POLYFS_LOG", value_parser = values::log_filter)]
    pub log: Option<String>,
    #[command(flatten)]
    pub credentials: CredentialOptions,
    #[command(flatten)]
    pub disk_key: security_options::DiskKeyOptions,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a complete filesystem in this process and mount it.
    Up(Up),
    /// Run a storage node, or check, drain or remove one.
    Node(Node),
    /// Run the service by which nodes and mounts find a cluster.
    Waypoint(WaypointOptions),
    /// Mount a volume or snapshot on this machine.
    Mount(Mount),
    /// Unmount a filesystem.
    ///
    /// If `polyfs up` mounted it, its node and waypoint stop too.
    Umount(Umount),
    /// Upgrade or reconfigure a mount while it is in use.
    ///
    /// Switches a running `polyfs mount` to the installed binary and rereads its configuration, without failing any call.
    ///
    /// The mount keeps its original flags. --config, --secret-file and --token-file have no effect here: change the files
    /// that the mount was started with.
    Reload {
        /// The mount point.
        mountpoint: PathBuf,
    },
    /// Wait until everything written through a mount is durable.
    ///
    /// Fails if any of it was lost or cannot be saved.
    Sync {
        /// The mount point, or any path below it.
        mountpoint: PathBuf,
    },
    /// Print the paths that change in a volume, on any machine.
    Watch(Watch),
    /// Show a cluster's health, nodes and problems.
    Status(Status),
    /// List the master's recent actions and their reasons.
    Events(CommonOptions),
    /// Show the live load of volumes and mounts, and contended locks.
    Top(Top),
    /// Print the calls that a mount serves, as they finish.
    ///
    /// Each line has the process, operation, path or inode, result and duration, and what a slow call waited for. A summary
    /// follows when it is interrupted. Only root and the mount's owner may trace it.
    Trace(TraceArgs),
    /// Create the secret that authenticates and encrypts traffic.
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Manage tokens, which mount one volume without the secret.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Print a login token for the web console.
    ///
    /// Nodes serve the console with --http. This command works without a quorum.
    Console(security_options::Console),
    /// Finish a migration to a secret.
    ///
    /// Makes all nodes and waypoints refuse plaintext permanently.
    ///
    /// First create a secret with `polyfs secret new`, and copy it to /etc/polyfs/secret on every machine. Then restart each
    /// waypoint and node, one at a time and without --no-secret, and reload each mount. A process that gets the secret from
    /// --secret-file also needs --allow-plaintext.
    Secure(Secure),
    /// Show or change cluster-wide settings.
    #[command(subcommand)]
    Settings(SettingsCommand),
    /// Create, list, change, clone, copy, export, import and remove volumes.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Take, schedule, list, restore and remove snapshots.
    #[command(subcommand)]
    Snapshot(snapshot_options::SnapshotCommand),
    /// Find misconfigurations, and show how to fix each.
    ///
    /// Checks the kernel, FUSE, host filesystems, sync latency, reachability, round trips, clock skew, zones, versions,
    /// mounts, plaintext and health. Without a cluster it checks only this machine. Exits with 1 if it finds an error.
    Doctor(Doctor),
    /// Check the consistency of all metadata and file data.
    Fsck(CommonOptions),
    /// Verify and compare all replicas, and replace bad ones.
    Scrub(CommonOptions),
    /// Keep a plain copy of a volume elsewhere, or restore from it.
    ///
    /// The target is a directory, or an SFTP, S3 or FTP server.
    ///
    /// SFTP runs ssh, or POLYFS_SSH_COMMAND. S3 reads AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and
    /// AWS_ENDPOINT_URL. FTP reads POLYFS_FTP_PASSWORD. `polyfs status` shows each mirror's lag.
    Mirror(mirror_options::Mirror),
    /// Make and restore encrypted, incremental backups.
    ///
    /// The target is a directory, or an SFTP or S3 server.
    ///
    /// SFTP runs ssh, or POLYFS_SSH_COMMAND. S3 reads AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and
    /// AWS_ENDPOINT_URL. A restore needs only the target and the passphrase, which cannot be recovered.
    #[command(subcommand)]
    Backup(backup_options::BackupCommand),
    /// Rebuild a cluster that has lost its quorum for good.
    ///
    /// It works on the data directories of its stopped survivors.
    Recover(recovery_options::Recover),
    /// Copy all files out of the data directories of stopped nodes.
    Salvage(recovery_options::Salvage),
    /// Work offline on an encrypted stick, and merge the changes.
    #[command(subcommand)]
    Briefcase(briefcase_options::BriefcaseCommand),
    /// Provide volumes to Docker and Docker Swarm.
    #[command(subcommand)]
    Docker(DockerCommand),
    /// Print a script that completes commands and flags in your shell.
    Completions {
        /// The shell to generate completions for.
        shell: Shell,
    },
    /// Write the manual pages to a directory.
    #[command(hide = true)]
    ManPages { directory: PathBuf },
    /// Provide volumes to Kubernetes.
    #[command(subcommand)]
    Kubernetes(KubernetesCommand),
}

impl Command {
    /// `--memory` and `--tag`, if the command runs nodes.
    pub const fn node_flags(&self) -> Option<(MemoryOption, &TagList)> {
        match self {
            Self::Up(it) => Some((it.memory, &it.tags)),
            Self::Node(Node::Run(it)) => Some((it.memory, &it.tags)),
            Self::Docker(DockerCommand::Agent(it)) => Some((it.storage.memory, &it.storage.tags)),
            Self::Kubernetes(KubernetesCommand::Agent(it)) => {
                Some((it.storage.memory, &it.storage.tags))
            }
            _ => None,
        }
    }
}

/// The most nodes that may run in one process.
pub const NODES_MAX: u16 = 64;

/// `polyfs up`.
#[derive(Args, Debug)]
pub struct Up {
    /// The mount point: an empty directory.
    pub mountpoint: PathBuf,
    /// Where to keep data [default: /var/lib/polyfs as root, else ~/.local/share/polyfs].
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// The free space to leave for other programs, such as 20GB, 15% or 0 [default: 10%, at most 5GiB; 0 if the data
    /// directory is the mount point of its own disk].
    #[arg(long, value_name = "SIZE|PERCENT", allow_hyphen_values = true, value_parser = values::headroom)]
    pub headroom: Option<values::Headroom>,
    /// How many nodes to run, all in this process.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    pub nodes: u16,
    /// Set when creates, renames, deletes and attribute changes become durable [default: as last set, at first replicated].
    #[arg(long, value_name = "MODE", ignore_case = true)]
    pub metadata: Option<volume_options::MetadataMode>,
    #[command(flatten)]
    pub mounting: MountOptions,
    /// Let other machines join: run the waypoint at this address and the nodes at the ports after it [default: only
    /// this process].
    #[arg(long, value_name = "ADDR", value_parser = values::listen_socket_address)]
    pub listen: Option<SocketAddr>,
    /// Serve the web console, /metrics and /healthz at HOST or HOST:PORT [default port: 7780].
    #[arg(long, value_name = "ADDR", env = "POLYFS_HTTP", value_parser = values::http_listen)]
    pub http: Option<String>,
    #[command(flatten)]
    pub memory: MemoryOption,
    #[command(flatten)]
    pub tags: TagList,
}

/// `polyfs doctor`.
#[derive(Args, Debug)]
pub struct Doctor {
    /// A data directory on this machine to check; it need not exist [default without a cluster: that of `polyfs up`].
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Exit with 1 after warnings too.
    #[arg(long)]
    pub strict: bool,
    #[command(flatten)]
    pub common: CommonOptions,
}

#[derive(Subcommand, Debug)]
pub enum SettingsCommand {
    /// Show all settings and what they do, or the value of one.
    Get {
        /// The setting's name.
        name: Option<String>,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Change a setting; it takes effect without a restart.
    Set {
        /// The setting's name; `polyfs settings get` lists them.
        name: String,
        /// Such as 5, 1h30m, 1.5G, 50MB/s or 100Mbit/s. For webhook: a URL, off, or - to read the URL from standard input.
        #[arg(allow_hyphen_values = true)]
        value: String,
        /// Do not ask before a risky change, such as fewer replicas.
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Make the master post a test message to the webhook, and wait for the result.
    Test {
        /// The setting's name.
        #[arg(value_parser = ["webhook"])]
        name: String,
        #[command(flatten)]
        common: CommonOptions,
    },
}

/// `polyfs waypoint`.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct WaypointOptions {
    /// Where to listen: HOST or HOST:PORT [default port: 7790].
    #[arg(long, value_name = "ADDR", value_parser = values::waypoint_listen, overrides_with = "listen")]
    pub listen: Option<String>,
    /// Record the cluster ID in this file, so that no node bootstraps a second cluster after a restart. /dev/null
    /// records nothing. [default: a file for the port in /var/lib/polyfs-waypoints for root, else in ~/.local/share/polyfs-waypoints]
    #[arg(long, value_name = "FILE", env = "POLYFS_WAYPOINT_STATE")]
    pub state: Option<PathBuf>,
    #[command(subcommand)]
    pub command: Option<WaypointCommand>,
}

#[derive(Subcommand, Debug)]
pub enum WaypointCommand {
    /// Forget a permanently lost cluster, so that a new one can be bootstrapped.
    Forget(Forget),
}

/// `polyfs waypoint forget`.
#[derive(Args, Debug)]
pub struct Forget {
    /// The cluster ID, as logged by the nodes that wait for it.
    pub cluster: String,
    /// The waypoints to notify, each HOST (port 7790) or HOST:PORT.
    #[arg(
        long,
        value_name = "ADDR",
        env = "POLYFS_WAYPOINT",
        value_delimiter = ',',
        value_parser = values::waypoint_address
    )]
    pub waypoint: Vec<String>,
}

/// Where the cluster is.
#[derive(Args, Debug)]
pub struct Cluster {
    /// A waypoint of the cluster: HOST (port 7790) or HOST:PORT. Separate several with commas.
    #[arg(
        long,
        value_name = "ADDR",
        env = "POLYFS_WAYPOINT",
        value_delimiter = ',',
        value_parser = values::waypoint_address
    )]
    pub waypoint: Vec<String>,
    /// A node to contact instead of a waypoint.
    #[arg(long, value_name = "ADDR", hide = true, value_delimiter = ',', value_parser = values::node_address)]
    pub node: Vec<String>,
}

/// `polyfs mount`.
#[derive(Args, Debug)]
pub struct Mount {
    /// The mount point: an empty directory.
    pub mountpoint: PathBuf,
    #[command(flatten)]
    pub cluster: Cluster,
    #[command(flatten)]
    pub tree: MountTree,
    /// Mount read-only.
    #[arg(long)]
    pub read_only: bool,
    /// Ignore set-user-ID and set-group-ID bits.
    #[arg(long)]
    pub nosuid: bool,
    /// Refuse to open device files.
    #[arg(long)]
    pub nodev: bool,
    /// Refuse to execute files.
    #[arg(long)]
    pub noexec: bool,
    /// The source to display in the mount table; set by mount.polyfs.
    #[arg(long, hide = true)]
    pub source: Option<String>,
    /// Return once mounted, and keep running in the background.
    #[arg(long)]
    pub daemon: bool,
    #[command(flatten)]
    pub mounting: MountOptions,
    #[command(flatten)]
    pub cache: CacheOptions,
    /// Retry for this long until the cluster responds, for example at boot, and until an exclusive volume is free.
    #[arg(long, value_name = "DURATION", default_value = "0", allow_hyphen_values = true, value_parser = values::duration)]
    pub wait: std::time::Duration,
    /// Append logs to this file instead of writing them to stderr.
    #[arg(long, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
    // Rustdoc would read the brackets as a link.
    #[arg(
        long,
        help = "Mount read-only from the nodes that still run, without a quorum. Recent changes may be missing, and what those nodes lack returns EIO. If the waypoints are off too, name a node with --node HOST[:PORT]"
    )]
    pub stale: bool,
}

/// `polyfs top`.
#[derive(Args, Debug)]
pub struct Top {
    #[command(flatten)]
    pub common: CommonOptions,
    /// Print once and exit. This is the default with --json or without a terminal.
    #[arg(long, conflicts_with = "watch")]
    pub once: bool,
    /// Refresh every second until interrupted; with --json, print one line each time.
    #[arg(long)]
    pub watch: bool,
}

/// `polyfs trace`.
#[derive(Args, Debug)]
pub struct TraceArgs {
    /// The mount point or a path below it, or the name of a volume that this host's containers use.
    pub mountpoint: PathBuf,
    /// Print only the calls that take longer than this, such as 10ms.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = units::duration_with_unit)]
    pub slower_than: Option<std::time::Duration>,
    /// Print one JSON object per line.
    #[arg(long)]
    pub json: bool,
}

/// `polyfs status`.
#[derive(Args, Debug)]
pub struct Status {
    #[command(flatten)]
    pub common: CommonOptions,
    /// Refresh every second until interrupted; with --json, print one line each time.
    #[arg(long)]
    pub watch: bool,
    /// For monitoring: print only the problems, and exit with 0 for none, 1 for warnings or 2 for an error.
    #[arg(long, conflicts_with = "watch")]
    pub check: bool,
}

/// The flags that all commands which query a cluster share.
#[derive(Args, Debug)]
pub struct CommonOptions {
    #[command(flatten)]
    pub cluster: Cluster,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// `polyfs watch`.
#[derive(Args, Debug)]
pub struct Watch {
    /// The volume's name.
    #[arg(value_parser = volume_options::name)]
    pub volume: String,
    /// Resume from the position in this file, and keep it up to date.
    #[arg(long, value_name = "FILE")]
    pub cursor: Option<PathBuf>,
    /// Run this command for each event, with the path as its last argument. A command with shell syntax finds the path in
    /// "$1". POLYFS_EVENT is created, removed, modified, attributes or gap.
    #[arg(long, value_name = "CMD")]
    pub exec: Option<String>,
    #[command(flatten)]
    pub common: CommonOptions,
}

/// `polyfs umount`.
#[derive(Args, Debug)]
pub struct Umount {
    /// The mount point.
    pub mountpoint: PathBuf,
    /// Detach immediately; processes that use the mount keep access until they close it.
    #[arg(long)]
    pub lazy: bool,
}

/// The version, with the commit it was built from.
pub const fn version() -> &'static str {
    concat!(env!("CARGO_PKG_VERSION"), " (", env!("POLYFS_COMMIT"), ")")
}

#[cfg(test)]
fn parse_line(line: &str) -> Result<Invocation, clap::Error> {
    parse(line.split(' ').map(Into::into).collect())
}

/// The completion script for a shell.
pub fn completions(shell: Shell) -> String {
    let mut script = Vec::new();
    let mut command = Invocation::command();
    clap_complete::generate(shell, &mut command, "polyfs", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Parses `polyfs LINE`, and picks a value from the command, which must match the pattern.
#[cfg(test)]
macro_rules! parsed {
    ($line:expr, $pattern:pat => $value:expr) => {
        $crate::parse_line(&format!("polyfs {}", $line)).map(|parsed| match parsed.command {
            $pattern => $value,
            other => panic!("unexpected command: {other:?}"),
        })
    };
}
#[cfg(test)]
pub(crate) use parsed;
