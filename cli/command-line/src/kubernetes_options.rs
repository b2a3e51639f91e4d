//! The arguments of `polyfs kubernetes`.

use std::net::IpAddr;
use std::path::PathBuf;

use polyfs_schema::volume::claim::is_claim_name;

use crate::data_options::HostStorage;
use crate::docker_options::{Recover, absolute, timeout};
use crate::volume_options::{is_unlimited, name_or_claim};
use crate::{CommonOptions, mount_options, values};

#[derive(clap::Subcommand, Debug)]
pub enum KubernetesCommand {
    /// Install this release on the node, serve CSI, and provision volumes. Runs in the DaemonSet polyfs-agent.
    Agent(Agent),
    /// Run the node's waypoint, storage node and mounts. Runs in the DaemonSet polyfs-host.
    Host,
    /// Stop this host's storage node until `polyfs kubernetes start`, even across reboots. Its pods use the other nodes.
    Stop,
    /// Let this host's storage node run again after `polyfs kubernetes stop`, and wait until it does.
    Start,
    /// Add this host to its cluster as a new storage node, after it was removed, fenced out or damaged.
    ///
    /// The old data directory is renamed, and never deleted.
    Rejoin,
    /// Rebuild a cluster that has lost its quorum for good. Run it on every surviving host at the same time.
    ///
    /// Changes that only the missing hosts had are lost. It stops this host's storage node, waits for the other
    /// survivors, shows what may be lost, and asks. The pods with PolyFS volumes are then replaced.
    #[command(mut_arg("docker_socket", |flag| flag.hide(true)))]
    Recover(Recover),
    /// Send the agent's report to the cluster, and print the cluster's ID.
    #[command(hide = true)]
    Report,
    #[command(flatten)]
    Claim(ClaimCommand),
}

#[derive(clap::Args, Debug)]
pub struct Agent {
    /// The name of this Kubernetes node.
    #[arg(long, value_name = "NAME", env = "POLYFS_NODE_NAME")]
    pub node_name: String,
    /// The address at which other nodes reach this one.
    #[arg(long, value_name = "IP", env = "POLYFS_NODE_IP")]
    pub node_ip: IpAddr,
    /// Kubelet's root directory, which must be mounted at the same path.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet", value_parser = absolute)]
    pub kubelet_dir: PathBuf,
    /// The node's directory that is mounted at /state. Advice names it.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/polyfs-kubernetes", value_parser = absolute)]
    pub host_dir: PathBuf,
    /// Mount the existing cluster with these waypoints, and store nothing on this node.
    #[arg(long, value_name = "ADDR", env = "POLYFS_WAYPOINT", value_delimiter = ',', value_parser = values::waypoint_address)]
    pub waypoint: Vec<String>,
    /// Space to offer on each data disk, such as 500GB [default: the whole disk, less the headroom].
    #[arg(long, value_name = "SIZE", env = "POLYFS_CAPACITY", value_parser = values::capacity)]
    pub capacity: Option<u64>,
    /// Free space to leave on this node's disk, such as 20GB, 15% or 0 [default: 22% of kubelet's disk; of others 10%, at most 5GiB].
    #[arg(long, value_name = "SIZE|PERCENT", env = "POLYFS_HEADROOM", value_parser = values::headroom)]
    pub headroom: Option<values::Headroom>,
    /// Serve the web console, /metrics and /healthz at HOST or HOST:PORT [default port: 7780].
    #[arg(long, value_name = "ADDR", env = "POLYFS_HTTP", value_parser = values::http_listen)]
    pub http: Option<String>,
    /// Fail a system call on a volume with EIO after this long without progress [default: never].
    #[arg(long, value_name = "DURATION|never", env = "POLYFS_TIMEOUT", value_parser = timeout)]
    pub timeout: Option<String>,
    /// Cache up to this much file data on this node's disk, for all volumes together [default: no cache].
    #[arg(long, value_name = "SIZE", env = "POLYFS_CACHE_SIZE", value_parser = mount_options::cache_size)]
    pub cache_size: Option<u64>,
    /// Delete the pods of an unreachable node by force once they have lost their exclusive volumes. With false, a pod needs
    /// the annotation polyfs/failover=true.
    #[arg(long, value_name = "BOOL", env = "POLYFS_FAILOVER", default_value_t = true, action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new())]
    pub failover: bool,
    /// Store data only on nodes with all these labels. The others only mount, unless they already have data.
    #[arg(long, value_name = "KEY=VALUE", env = "POLYFS_STORAGE_NODES", value_delimiter = ',', value_parser = label)]
    pub storage_nodes: Vec<(String, String)>,
    #[command(flatten)]
    pub storage: HostStorage,
}

pub fn label(text: &str) -> Result<(String, String), &'static str> {
    let is_plain = |part: &str| {
        part.chars()
            .all(|it| it.is_ascii_alphanumeric() || "-_./".contains(it))
    };
    match text.trim().split_once('=') {
        Some((key, value)) if !key.is_empty() && is_plain(key) && is_plain(value) => {
            Ok((key.into(), value.into()))
        }
        _ => Err("expected a node label, such as pool=storage"),
    }
}

#[derive(clap::Subcommand, Debug)]
pub enum ClaimCommand {
    /// Print the objects that bind all restored volumes to their claims again, for `kubectl apply`.
    Claims(CommonOptions),
    /// Change the claim that a volume is known by. The agents set that of every bound volume.
    SetClaim(SetClaim),
    /// Print the recorded claims, for the agent.
    #[command(hide = true)]
    ClaimRecords(CommonOptions),
    /// Record that a volume's StorageClass opens .snapshots, for the agent.
    #[command(hide = true)]
    KeepSnapshotDir {
        /// The volume's name.
        volume: String,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Print the CSI driver's snapshots, for the agent.
    #[command(hide = true)]
    Snapshots {
        /// Only the snapshot with this ID.
        id: Option<String>,
        #[command(flatten)]
        common: CommonOptions,
    },
}

#[derive(clap::Args, Debug)]
pub struct SetClaim {
    /// The volume's name.
    #[arg(value_parser = name_or_claim)]
    pub volume: String,
    /// NAMESPACE/CLAIM, or `none`.
    #[arg(value_parser = claim_or_none)]
    pub claim: String,
    /// The agent's description of the claim.
    #[arg(long, hide = true)]
    pub details: Option<String>,
    #[command(flatten)]
    pub common: CommonOptions,
}

pub fn claim_or_none(text: &str) -> Result<String, String> {
    match is_claim_name(text) || is_unlimited(text) {
        true => Ok(text.into()),
        false => Err("write NAMESPACE/CLAIM, or `none`".into()),
    }
}
