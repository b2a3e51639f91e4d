//! The command line of `polyfs`: commands, flags, help texts and the configuration file.
//!
//! The doc comments of variants and fields are the help texts. A configuration file supplies the flags that the command line
//! lacks.

pub mod backup_flags;
pub mod backup_options;
pub mod briefcase_options;
pub mod configuration;
pub mod data_options;
pub mod docker_options;
pub mod extra_commands;
mod extra_flag;
pub mod help;
pub mod installed;
pub mod kubernetes_options;
pub mod memory_options;
pub mod mirror_options;
pub mod mount_options;
mod node_commands;
pub mod node_names;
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
pub mod transfer_options;
pub mod units;
pub mod values;
pub mod volume_options;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, CommandFactory as _, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

use crate::docker_options::DockerCommand;
use crate::extra_commands::{Parsed, all_commands};
use crate::extra_flag::selected_command;
use crate::installed::Installed;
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
    pub snapshot_access: snapshot_dir::SnapshotAccess,
    #[command(flatten)]
    pub stale: stale::Stale,
    #[command(flatten)]
    pub data: data_options::DataOptions,
    #[command(flatten)]
    pub policy: policy_flags::PolicyFlags,
    #[command(flatten)]
    pub tags: policy_flags::TagList,
    #[command(flatten)]
    pub nodes: node_names::NodeNames,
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
        /// Such as 5, 1h30m, 1.5G, 50MB/s or 100Mbit/s.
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

/// The version, with the commit it was built from.
const fn version() -> &'static str {
    concat!(env!("CARGO_PKG_VERSION"), " (", env!("POLYFS_COMMIT"), ")")
}

/// Like [`parse_any`], but without the [extra commands](extra_commands).
pub fn parse(typed: Vec<OsString>) -> Result<Invocation, clap::Error> {
    match parse_with(typed, || help::decorated(Invocation::command()), None)? {
        Parsed::Standard(invocation) => Ok(invocation),
        Parsed::Extra(_) => unreachable!("these commands include no extra one"),
    }
}

/// Parses the command line, with the configuration file's flags added.
pub fn parse_any(typed: Vec<OsString>) -> Result<Parsed, clap::Error> {
    parse_with(typed, help::command, None)
}

fn parse_with(
    typed: Vec<OsString>,
    root: fn() -> clap::Command,
    installed: Option<&Installed>,
) -> Result<Parsed, clap::Error> {
    let typed = policy_flags::join_local_value(typed);
    let invocation = parse_flags(root(), &typed, installed);
    // The file may supply a required argument.
    if let Err(error) = &invocation
        && error.kind() != ErrorKind::MissingRequiredArgument
    {
        return invocation;
    }
    let Some(file) = file_of(&typed) else {
        return invocation;
    };
    let mut all = typed.clone();
    match configuration::flags_not_typed(&file, &all_commands(), &typed) {
        Ok(flags) => {
            let end = configuration::before_operands(&typed).count();
            all.splice(end..end, flags);
        }
        Err(error) => {
            let message = format!("{error:#}\n");
            return Err(Invocation::command().error(ErrorKind::InvalidValue, message));
        }
    }
    // The command line is valid, so any error comes from the file.
    parse_flags(root(), &all, installed).map_err(|error| match error.kind() {
        ErrorKind::MissingRequiredArgument => error,
        kind => {
            let text = error.render().to_string();
            let text = text.trim_start_matches("error: ");
            clap::Error::raw(kind, format!("in {}: {text}", file.display()))
        }
    })
}

/// Parses a command line without reading its configuration file.
fn parse_flags(
    mut root: clap::Command,
    words: &[OsString],
    installed: Option<&Installed>,
) -> Result<Parsed, clap::Error> {
    let matches = root.try_get_matches_from_mut(words)?;
    let added = installed.map_or_else(Vec::new, |it| it.missing_flags(&root, &matches));
    if !added.is_empty() {
        let (flags, operands) = words.split_at(configuration::before_operands(words).count());
        return parse_flags(root, &[flags, &added, operands].concat(), None);
    }
    // Show the usage of the selected command, as clap's own errors do.
    Parsed::from_matches(&matches)
        .map_err(|error| error.format(&mut selected_command(&root, &matches).clone()))
}

#[cfg(test)]
fn parse_line(line: &str) -> Result<Invocation, clap::Error> {
    parse(line.split(' ').map(Into::into).collect())
}

/// The value of `--config`, even if the rest of the command line is incomplete.
fn file_of(typed: &[OsString]) -> Option<PathBuf> {
    let lenient = all_commands().ignore_errors(true);
    let matches = lenient.try_get_matches_from(typed).ok()?;
    let mut levels = std::iter::successors(Some(&matches), |at| Some(at.subcommand()?.1));
    levels.find_map(|at: &ArgMatches| at.get_one::<PathBuf>("config").cloned())
}

/// The completion script for a shell.
pub fn completions(shell: Shell) -> String {
    let mut script = Vec::new();
    let mut command = all_commands();
    clap_complete::generate(shell, &mut command, "polyfs", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_words(words: &[&str]) -> Result<Invocation, clap::Error> {
        parse(words.iter().map(Into::into).collect())
    }

    #[test]
    fn the_commands_are_well_formed() {
        Invocation::command().debug_assert();
    }

    #[test]
    fn a_missing_mountpoint_is_a_usage_error() {
        let error = parse_words(&["polyfs", "up"]).expect_err("no mountpoint");
        assert_eq!(error.exit_code(), 2);
    }

    #[test]
    fn an_invalid_value_is_a_usage_error_that_names_the_flag() {
        let node = [
            "polyfs",
            "node",
            "--data",
            "/d",
            "--listen",
            "10.0.0.1:7791",
        ];
        for (flag, value) in [
            ("--advertise", "foo:"),
            ("--advertise", "foo:0"),
            ("--advertise", "0.0.0.0:7791"),
            ("--waypoint", ""),
            ("--waypoint", "7790"),
            ("--waypoint", "w1:7790,"),
            ("--zone", "a\tb"),
            ("--capacity", "0"),
            ("--capacity", "9999999EB"),
            ("--expect", "0"),
            ("--max-feature-level", "0"),
        ] {
            let mut words = node.to_vec();
            words.extend([flag, value]);
            let error = parse_words(&words).expect_err(flag);
            assert_eq!(error.exit_code(), 2);
            assert!(error.to_string().contains(flag), "{flag} {value}: {error}");
        }
        let listen = ["polyfs", "node", "--data", "/d", "--listen", "7791"];
        let error = parse_words(&listen).expect_err("no host");
        assert!(error.to_string().contains("--listen"), "{error}");
    }

    #[test]
    fn node_admin_commands_need_no_run_flags() {
        for id in ["n3", "3"] {
            let words = [
                "polyfs",
                "node",
                "drain",
                id,
                "--force",
                "--waypoint",
                "w:1",
            ];
            let Command::Node(node) = parse_words(&words).expect("well formed").command else {
                panic!("node was asked for")
            };
            let Node::Admin(NodeCommand::Drain(drain)) = node else {
                panic!("drain was asked for")
            };
            assert!(drain.force && drain.of.id.0 == 3);
            assert_eq!(drain.of.common.cluster.waypoint, ["w:1"]);
        }
        for (wrong, named) in [
            (&["polyfs", "node"][..], "--data"),
            (&["polyfs", "node", "remove"], "<ID>"),
            (&["polyfs", "node", "remove", "third"], "n3"),
            (&["polyfs", "node", "--data", "/d", "drain", "3"], "drain"),
        ] {
            let error = parse_words(wrong).expect_err(named);
            assert_eq!(error.exit_code(), 2);
            assert!(error.to_string().contains(named), "{error}");
        }
    }

    /// As `POLYFS_WAYPOINT` does; but a test can't set a variable, so one that is always there stands in.
    #[test]
    fn a_run_flag_in_the_environment_does_not_affect_admin_commands() {
        let from_path = |node: clap::Command| node.mut_arg("mount", |flag| flag.env("PATH"));
        let command = Invocation::command().mut_subcommand("node", from_path);
        let matches = command.try_get_matches_from(["polyfs", "node", "drain", "3"]);
        let invocation = Invocation::from_arg_matches(&matches.expect("well formed"));
        let command = invocation.expect("nothing is missing").command;
        assert!(matches!(command, Command::Node(Node::Admin(_))));
    }

    #[test]
    fn the_command_line_overrides_the_file() {
        let dir = std::env::temp_dir().join(format!("polyfs-args-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory for the test");
        let file = dir.join("polyfs.toml");
        std::fs::write(&file, "data = \"/from/file\"\nlog = \"debug\"\n").expect("a file");
        let file = file.to_str().expect("a plain path");
        let typed = ["polyfs", "up", "/mnt", "--config", file, "--data", "/typed"];
        let invocation = parse_words(&typed).expect("well formed");
        assert_eq!(invocation.log.as_deref(), Some("debug"));
        let Command::Up(up) = invocation.command else {
            panic!("up was asked for")
        };
        assert_eq!(up.data, Some(PathBuf::from("/typed")));
        std::fs::write(dir.join("polyfs.toml"), "dta = 1\n").expect("a file");
        let error = parse_words(&typed).expect_err("an unknown key");
        assert!(error.to_string().contains("dta"), "{error}");
        std::fs::remove_dir_all(dir).expect("the test's own directory");
    }

    #[test]
    fn the_file_can_supply_required_arguments() {
        let dir = std::env::temp_dir().join(format!("polyfs-args-all-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory for the test");
        let file = dir.join("node.toml");
        std::fs::write(&file, "data = \"/d\"\nlisten = \"10.0.0.1:7791\"\n").expect("a file");
        let name = file.to_str().expect("a plain path");
        for typed in [
            ["polyfs", "node", "--config", name],
            ["polyfs", "--config", name, "node"],
        ] {
            let Command::Node(Node::Run(node)) = parse_words(&typed).expect("well formed").command
            else {
                panic!("node was asked for")
            };
            assert_eq!(node.listen, "10.0.0.1:7791");
        }
        // A node's file also works for admin commands.
        let admin = parse_words(&["polyfs", "node", "undrain", "n1", "--config", name]);
        assert!(matches!(
            admin.expect("well formed").command,
            Command::Node(Node::Admin(_))
        ));
        std::fs::write(&file, "data = \"/d\"\n").expect("a file");
        let error = parse_words(&["polyfs", "node", "--config", name]).expect_err("no address");
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains("--listen"), "{error}");
        std::fs::write(&file, "data = \"/d\"\nlisten = \"x:\"\n").expect("a file");
        let error = parse_words(&["polyfs", "node", "--config", name]).expect_err("no port");
        assert_eq!(error.exit_code(), 2);
        let text = error.to_string();
        assert!(text.contains(name) && text.contains("HOST:PORT"), "{text}");
        std::fs::remove_dir_all(dir).expect("the test's own directory");
    }
}
