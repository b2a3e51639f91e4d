//! The command line of `polyfs` 0.3.0, for Rust code that uses its types.
//!
//! These declarations are frozen, and the binary does not use them: add flags and commands to `polyfs-command-line`. That
//! crate supplies the parsers, and a test here checks that it accepts every command and flag of this one.

pub mod backup_flags;
pub mod backup_options;
pub mod briefcase_options;
pub mod configuration;
pub mod data_options;
pub mod docker_options;
pub mod extra_commands;
mod extra_flag;
pub mod help;
pub mod kubernetes_options;
pub mod memory_options;
pub mod mirror_options;
pub mod mount_options;
mod node_commands;
pub mod output_format;
pub mod policy_flags;
pub mod recovery_options;
pub mod schedule_options;
pub mod security_options;
pub mod snapshot_dir;
pub mod snapshot_limit;
pub mod snapshot_options;
mod snapshot_syntax;
pub mod stale;
#[cfg(test)]
mod tests;
pub mod transfer_options;
pub mod units;
pub mod values;
pub mod volume_options;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{ArgMatches, Args, CommandFactory as _, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
pub use polyfs_command_line::NODES_MAX;
use polyfs_command_line::help::decorated;
use polyfs_command_line::{parsing, version};

use crate::docker_options::DockerCommand;
use crate::extra_commands::{Parsed, all_commands};
use crate::mount_options::{CacheOptions, MountOptions};
pub use crate::node_commands::{Drain, Forcible, NodeCommand, NodeTarget, OkToStop};
use crate::output_format::{OutputFormat, json_flag};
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
    /// What to log on stderr: a level (error, warn, info) or a filter such as warn,polyfs=info. In a release build debug and
    /// trace mean info.
    #[arg(long, global = true, help_heading = "Global options", value_name = "FILTER", env = "POLYFS_LOG", value_parser = values::log_filter)]
    pub log: Option<String>,
    #[command(flatten)]
    pub credentials: CredentialOptions,
    #[command(flatten)]
    pub memory: memory_options::MemoryOption,
    // Must precede `command`, whose parser consumes the matches.
    #[command(flatten)]
    pub format: OutputFormat,
    #[command(flatten)]
    pub backup: backup_flags::BackupFlags,
    #[command(flatten)]
    pub restore_paths: backup_options::RestorePaths,
    #[command(flatten)]
    pub snapshot_limit: snapshot_limit::SnapshotLimit,
    #[command(flatten)]
    pub snapshot_dir: snapshot_dir::SnapshotDir,
    #[command(flatten)]
    pub stale: stale::Stale,
    #[command(flatten)]
    pub data: data_options::DataOptions,
    #[command(flatten)]
    pub policy: policy_flags::PolicyFlags,
    #[command(flatten)]
    pub tags: policy_flags::TagList,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a complete filesystem in this process and mount it.
    #[command(arg = memory_options::memory_flag())]
    #[command(arg = policy_flags::tag_flag())]
    Up(Up),
    /// Run a storage node, or check, drain or remove one.
    #[command(arg = memory_options::memory_flag())]
    #[command(arg = policy_flags::tag_flag())]
    Node(Node),
    /// Run the service by which nodes and mounts find a cluster.
    Waypoint(WaypointOptions),
    /// Mount a volume or snapshot on this machine.
    #[command(arg = stale::flag())]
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
    /// First create a secret with `polyfs secret new`. Then restart each waypoint, node and mount, one at a time, with
    /// --secret-file FILE --allow-plaintext.
    Secure(Secure),
    /// Show or change cluster-wide settings.
    #[command(subcommand)]
    Settings(SettingsCommand),
    /// Create, list, change, clone, copy, import and remove volumes.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Take, schedule, list, restore and remove snapshots.
    #[command(subcommand)]
    Snapshot(snapshot_options::SnapshotCommand),
    /// Find misconfigurations, and show how to fix each.
    ///
    /// Checks the kernel, FUSE, host filesystems, sync latency, reachability, round trips, clock skew, zones, versions,
    /// plaintext and health. Without a cluster it checks only this machine. Exits with 1 if it finds an error.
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
    #[command(arg = json_flag())]
    Recover(recovery_options::Recover),
    /// Copy all files out of the data directories of stopped nodes.
    #[command(arg = json_flag())]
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
    Kubernetes(kubernetes_options::KubernetesCommand),
}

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
    /// Set when creates, renames, deletes and attribute changes become durable [default: as last set, at first durable].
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
}

/// `polyfs node`. Parsed by hand: with the derive, a flag from the environment would turn every admin command into a run.
#[derive(Debug)]
pub enum Node {
    Run(NodeOptions),
    Admin(NodeCommand),
}

impl Args for Node {
    fn augment_args(command: clap::Command) -> clap::Command {
        NodeCommand::augment_subcommands(data_options::allow_several(NodeOptions::augment_args(
            command,
        )))
        .args_conflicts_with_subcommands(true)
        .subcommand_negates_reqs(true)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Node {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        match matches.subcommand() {
            Some(_) => NodeCommand::from_arg_matches(matches).map(Self::Admin),
            None => Ok(Self::Run(NodeOptions {
                data: data_options::first(matches)?,
                ..NodeOptions::from_arg_matches(matches)?
            })),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|node| *self = node)
    }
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
        /// Such as 5, 1h30m, 1.5G, 50MB/s or 100Mbit/s. For `replicas`, `default` withdraws your choice.
        #[arg(allow_hyphen_values = true)]
        value: String,
        /// Do not ask before a risky change, such as fewer replicas.
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        common: CommonOptions,
    },
}

/// `polyfs node` without a subcommand.
#[derive(Args, Debug)]
pub struct NodeOptions {
    /// Where to keep data: a directory on a local disk. Repeat it for more disks: each gets a node, at the next port.
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Where to listen: HOST or HOST:PORT [default port: 7791].
    #[arg(long, value_name = "ADDR", value_parser = values::node_listen)]
    pub listen: String,
    /// The address that peers connect to: HOST or HOST:PORT [default: the listen address].
    #[arg(long, value_name = "ADDR", value_parser = values::advertised)]
    pub advertise: Option<String>,
    /// The cluster's waypoints, each HOST (port 7790) or HOST:PORT; optional for a node that has already joined.
    #[arg(
        long,
        value_name = "ADDR",
        env = "POLYFS_WAYPOINT",
        value_delimiter = ',',
        value_parser = values::waypoint_address
    )]
    pub waypoint: Vec<String>,
    /// Also serve a waypoint [default: the host of --listen, port 7790]. Without --waypoint, it is the cluster's only
    /// one. Otherwise, include it in --waypoint on every node.
    #[arg(long, value_name = "ADDR", num_args = 0..=1, value_parser = values::waypoint_listen)]
    pub serve_waypoint: Option<Option<String>>,
    /// This machine's failure domain, such as a rack. Replicas are placed in different zones. The node remembers its zone.
    #[arg(long, value_name = "NAME", value_parser = values::zone)]
    pub zone: Option<String>,
    /// Clear the remembered zone.
    #[arg(long, conflicts_with = "zone")]
    pub no_zone: bool,
    /// The disk space to use, such as 500GB or 2TiB, at least 256MiB [default: the whole disk, less the headroom].
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true, value_parser = values::capacity)]
    pub capacity: Option<u64>,
    /// The free space to leave for other programs, such as 20GB, 15% or 0 [default: 10%, at most 5GiB; 0 if the data
    /// directory is the mount point of its own disk].
    #[arg(long, value_name = "SIZE|PERCENT", allow_hyphen_values = true, value_parser = values::headroom)]
    pub headroom: Option<values::Headroom>,
    /// Keep the cluster at or below this feature level, so that a downgrade stays possible.
    #[arg(long, value_name = "LEVEL", value_parser = clap::value_parser!(u16).range(1..))]
    pub max_feature_level: Option<u16>,
    /// Bootstrap a new cluster only when N new nodes have registered.
    #[arg(long, value_name = "N", conflicts_with = "join_only", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub expect: Option<u32>,
    /// Never bootstrap a new cluster.
    #[arg(long)]
    pub join_only: bool,
    /// Serve the web console, /metrics and /healthz at HOST or HOST:PORT [default port: 7780].
    #[arg(long, value_name = "ADDR", env = "POLYFS_HTTP", value_parser = values::http_listen)]
    pub http: Option<String>,
    /// Also mount the filesystem here.
    #[arg(long, value_name = "MOUNTPOINT")]
    pub mount: Option<PathBuf>,
    #[command(flatten)]
    pub mounting: MountOptions,
}

/// `polyfs waypoint`.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct WaypointOptions {
    /// Where to listen: HOST or HOST:PORT [default port: 7790].
    #[arg(long, value_name = "ADDR", value_parser = values::waypoint_listen)]
    pub listen: Option<String>,
    /// Record the cluster ID in this file, so that no node bootstraps a second cluster after a restart.
    #[arg(long, value_name = "FILE")]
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

/// `polyfs status`.
#[derive(Args, Debug)]
pub struct Status {
    #[command(flatten)]
    pub common: CommonOptions,
    /// Refresh every second until interrupted; with --json, print one line each time.
    #[arg(long)]
    pub watch: bool,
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

/// Like [`parse_any`], but without the [extra commands](extra_commands).
pub fn parse(typed: Vec<OsString>) -> Result<Invocation, clap::Error> {
    match parse_with(typed, || decorated(Invocation::command()))? {
        Parsed::Standard(invocation) => Ok(invocation),
        Parsed::Extra(_) => unreachable!("these commands include no extra one"),
    }
}

/// Parses the command line, with the configuration file's flags added.
pub fn parse_any(typed: Vec<OsString>) -> Result<Parsed, clap::Error> {
    parse_with(typed, help::command)
}

fn parse_with(typed: Vec<OsString>, root: fn() -> clap::Command) -> Result<Parsed, clap::Error> {
    parsing::with_file(typed, all_commands, &|words| {
        let mut root = root();
        let matches = root.try_get_matches_from_mut(words)?;
        let (command, _) = parsing::selected(&root, &matches);
        Parsed::from_matches(&matches).map_err(|error| error.format(&mut command.clone()))
    })
}

#[cfg(test)]
fn parse_line(line: &str) -> Result<Invocation, clap::Error> {
    parse(line.split(' ').map(Into::into).collect())
}

/// The completion script for a shell.
pub fn completions(shell: Shell) -> String {
    let mut script = Vec::new();
    let mut command = all_commands();
    clap_complete::generate(shell, &mut command, "polyfs", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}
