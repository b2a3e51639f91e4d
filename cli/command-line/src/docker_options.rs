//! The arguments of `polyfs docker`.

use std::path::PathBuf;

use super::{mount_options, values};
use crate::data_options::HostStorage;

#[derive(clap::Subcommand, Debug)]
pub enum DockerCommand {
    /// Install the volume plugin on this host and keep it configured. Runs in a container of the PolyFS image.
    Agent(Agent),
    /// Run the volume plugin. Only Docker starts this command.
    Plugin,
    /// Remove the volume plugin from this host and stop its node. The data is kept.
    Uninstall(Uninstall),
    /// Copy this host's local volumes of a stack into the cluster, under their own names.
    ///
    /// Remove the stack first. The originals are kept as the local volumes NAME.before-polyfs-1.
    Migrate(Migrate),
    /// Stop this host's node until `polyfs docker start`, even across reboots. Its containers use the other nodes.
    Stop,
    /// Let this host's node run again after `polyfs docker stop`, and wait until it does.
    Start,
    /// Add this host to its cluster as a new node, after it was removed, fenced out or damaged.
    ///
    /// The old data directory is renamed, and never deleted.
    Rejoin,
    /// Rebuild a cluster that has lost its quorum for good. Run it on every surviving host at the same time.
    ///
    /// Changes that only the missing hosts had are lost. It stops this host's node, finds the other survivors and waits
    /// for them, shows what may be lost, and asks. Then it restarts the node and the containers with PolyFS volumes.
    /// If it is interrupted, run it again.
    Recover(Recover),
    /// Import a local Docker volume that hides a cluster volume, under a new name. Then remove it from this host.
    Unshadow(Unshadow),
    /// Send the agent's report to the cluster, and print the cluster's ID.
    #[command(hide = true)]
    Report,
    /// Replace the cluster secret on all hosts, and in every service that uses it. Run it on a manager.
    ///
    /// Volumes keep working. If it is interrupted, run it again.
    RotateSecret(RotateSecret),
    /// Empty a volume whose first fill from an image was interrupted, so that Docker fills it again.
    ///
    /// Its files are kept in a snapshot.
    Refill(Refill),
    /// Apply the edits among the declared volume options on standard input, and report the other differences.
    #[command(hide = true)]
    ApplyOptions,
    /// Send a request about the claims of containers to the master, and print its response.
    #[command(hide = true)]
    TaskRequest {
        /// The request, as JSON.
        request: String,
    },
}

#[derive(clap::Args, Debug)]
pub struct Uninstall {
    #[command(flatten)]
    pub engine: Engine,
    /// Go on although other hosts depend on this host's node. Their volumes may become unavailable.
    #[arg(long)]
    pub force: bool,
}

#[derive(clap::Args, Debug)]
pub struct Migrate {
    #[command(flatten)]
    pub engine: Engine,
    /// A stack, a Compose project, or one local volume.
    #[arg(value_parser = crate::volume_options::name)]
    pub name: String,
}

#[derive(clap::Args, Debug)]
pub struct Recover {
    #[command(flatten)]
    pub engine: Engine,
    /// Do not ask. Without this flag and without a terminal, it only shows what may be lost.
    #[arg(long)]
    pub yes: bool,
    /// Go on although some regions have no surviving replica: they start empty.
    #[arg(long)]
    pub discard_lost_regions: bool,
    /// Go on although that deletes sealed blocks which can still be read. Run `polyfs salvage` first.
    #[arg(long)]
    pub discard_salvageable: bool,
}

#[derive(clap::Args, Debug)]
pub struct RotateSecret {
    #[command(flatten)]
    pub engine: Engine,
    /// Stop while the old secret still works, so that you can give the new one to machines outside the swarm.
    #[arg(long)]
    pub keep_old: bool,
}

#[derive(clap::Args, Debug)]
pub struct Unshadow {
    #[command(flatten)]
    pub engine: Engine,
    /// The name that the local volume shares with a cluster volume.
    pub volume: String,
    /// The new cluster volume that receives the local files [default: VOLUME-HOSTNAME].
    #[arg(long, value_name = "NAME")]
    pub to: Option<String>,
}

#[derive(clap::Args, Debug)]
pub struct Refill {
    /// The volume's name.
    #[arg(value_parser = crate::volume_options::name)]
    pub volume: String,
    /// Remove nothing, and let containers start on the files as they are.
    #[arg(long)]
    pub keep: bool,
}

#[derive(clap::Args, Debug)]
pub struct Engine {
    /// The socket of this host's Docker engine.
    #[arg(long, value_name = "PATH", default_value = "/var/run/docker.sock")]
    pub docker_socket: String,
}

#[derive(clap::Args, Debug)]
pub struct Agent {
    #[command(flatten)]
    pub engine: Engine,
    /// The host's directory that is mounted at /host. Data is stored in its subdirectory polyfs-docker.
    #[arg(long, value_name = "DIR", env = "POLYFS_DIR", default_value = "/var/lib", value_parser = absolute)]
    pub host_dir: PathBuf,
    /// Mount the existing cluster with these waypoints, and store nothing on this host.
    #[arg(long, value_name = "ADDR", env = "POLYFS_WAYPOINT", value_delimiter = ',', value_parser = values::waypoint_address)]
    pub waypoint: Vec<String>,
    /// Space to offer on each data disk, such as 500GB [default: the whole disk, less the headroom].
    #[arg(long, value_name = "SIZE", env = "POLYFS_CAPACITY", value_parser = values::capacity)]
    pub capacity: Option<u64>,
    /// Free space to leave on this host's disk, such as 20GB, 15% or 0 [default: 10%, at most 5GiB].
    #[arg(long, value_name = "SIZE|PERCENT", env = "POLYFS_HEADROOM", value_parser = values::headroom)]
    pub headroom: Option<values::Headroom>,
    /// Serve the web console, /metrics and /healthz at HOST or HOST:PORT [default port: 7780].
    #[arg(long, value_name = "ADDR", env = "POLYFS_HTTP", value_parser = values::http_listen)]
    pub http: Option<String>,
    /// Fail a system call on a volume with EIO after this long without progress [default: never].
    #[arg(long, value_name = "DURATION|never", env = "POLYFS_TIMEOUT", value_parser = timeout)]
    pub timeout: Option<String>,
    /// Cache up to this much file data on this host's disk, for all volumes together [default: no cache].
    #[arg(long, value_name = "SIZE", env = "POLYFS_CACHE_SIZE", value_parser = mount_options::cache_size)]
    pub cache_size: Option<u64>,
    #[command(flatten)]
    pub storage: HostStorage,
}

pub fn absolute(text: &str) -> Result<PathBuf, String> {
    let path = text.starts_with('/').then(|| text.into());
    path.ok_or_else(|| "the path must be absolute".into())
}

pub fn timeout(text: &str) -> Result<String, String> {
    mount_options::check_timeout(text).map(|()| text.into())
}
