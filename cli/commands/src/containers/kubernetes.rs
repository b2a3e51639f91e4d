//! `polyfs kubernetes`: the processes of the two DaemonSets, and the commands that maintain a host.

mod claims;

use anyhow::Context as _;
use polyfs_cli_support::output;
use polyfs_command_line::kubernetes_options::{Agent, KubernetesCommand};
use polyfs_kubernetes::{HOST_DIR, agent, host};
use polyfs_supervisor::agent::{mount_flags, node_flags};
use polyfs_supervisor::local_host::LocalHost;

use crate::cluster::block_on;
use crate::containers::docker::{report, storage_flags};
use crate::containers::{maintenance, recover};
use crate::credentials::disk_key;

pub(crate) fn run(command: KubernetesCommand) -> anyhow::Result<()> {
    match command {
        KubernetesCommand::Agent(options) => agent::run(&config(options)),
        KubernetesCommand::Host => host::run(),
        KubernetesCommand::Stop => {
            let host = local_host()?;
            block_on(maintenance::stop(&host, &host.maintain()?))?;
            output::print("this host's node is stopped, until `polyfs kubernetes start`")
        }
        KubernetesCommand::Start => {
            let host = local_host()?;
            block_on(maintenance::start(&host, &host.maintain()?))?;
            output::print("this host's node is running")
        }
        KubernetesCommand::Rejoin => block_on(maintenance::rejoin(&local_host()?)),
        KubernetesCommand::Recover(options) => recover::run(&local_host()?, &options),
        KubernetesCommand::Report => block_on(report(&local_host()?)),
        KubernetesCommand::Claim(command) => claims::run(&command),
    }
}

fn local_host() -> anyhow::Result<LocalHost> {
    LocalHost::detect().filter(|host| host.tool() == "kubernetes").context(
        "this command needs the host's own polyfs; run it in that host's agent pod, or as `sudo /var/lib/polyfs-kubernetes/polyfs kubernetes ...`",
    )
}

fn config(options: Agent) -> agent::Config {
    let disk_key = disk_key::of_agent();
    let mut node_flags = node_flags(options.capacity, options.headroom, options.http);
    node_flags.extend(storage_flags(&options.storage, disk_key.as_ref(), HOST_DIR));
    let cache_size = disk_key::allowed_cache(options.cache_size);
    agent::Config {
        node_name: options.node_name,
        node_ip: Some(options.node_ip),
        kubelet_dir: options.kubelet_dir,
        host_path: options.host_dir,
        waypoints: options.waypoint,
        disks: options.storage.disks.directories(),
        storage_labels: options.storage_nodes,
        node_flags,
        mount_flags: mount_flags(options.timeout, cache_size, HOST_DIR),
        disk_key,
        fails_over: options.failover,
    }
}
