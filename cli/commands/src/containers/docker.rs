//! `polyfs docker`: the volume plugin, its agent, and the commands that maintain a host.

mod migrate;
mod options;
mod rotate;

use anyhow::{Context as _, bail};
use polyfs_cli_support::output;
use polyfs_command_line::data_options::HostStorage;
use polyfs_command_line::docker_options::{Agent, DockerCommand, Uninstall};
use polyfs_command_line::security_options::CredentialOptions;
use polyfs_connect::cluster::{ClusterAddress, reach};
use polyfs_docker::{agent, plugin, uninstall};
use polyfs_schema::host::{HostReply, HostRequest, Installation};
use polyfs_supervisor::agent::{mount_flags, node_flags};
use polyfs_supervisor::disk_key::AgentKey;
use polyfs_supervisor::local_host::LocalHost;

use crate::cluster::{ClusterAccess, block_on};
use crate::containers::{maintenance, recover};
use crate::credentials::disk_key;

pub(crate) fn run(command: DockerCommand, credentials: &CredentialOptions) -> anyhow::Result<()> {
    match command {
        DockerCommand::Agent(options) => agent::run(&config(options, credentials)),
        DockerCommand::Plugin => plugin::run(),
        DockerCommand::Uninstall(options) => run_uninstall(&options),
        DockerCommand::Migrate(options) => block_on(migrate::run(&local_host()?, &options)),
        DockerCommand::Stop => {
            let host = local_host()?;
            block_on(maintenance::stop(&host, &host.maintain()?))?;
            output::print("this host's node is stopped, until `polyfs docker start`")
        }
        DockerCommand::Start => {
            let host = local_host()?;
            block_on(maintenance::start(&host, &host.maintain()?))?;
            output::print("this host's node is running")
        }
        DockerCommand::Rejoin => block_on(maintenance::rejoin(&local_host()?)),
        DockerCommand::Recover(options) => recover::run(&local_host()?, &options),
        DockerCommand::Unshadow(options) => {
            let (socket, volume) = (&options.engine.docker_socket, &options.volume);
            let to =
                polyfs_docker::unshadow(&local_host()?, socket, volume, options.to.as_deref())?;
            output::print(&format!(
                "the local files are now the volume {to}, and containers on this host get the cluster's {volume}"
            ))
        }
        DockerCommand::Report => block_on(report(&local_host()?)),
        DockerCommand::RotateSecret(options) => block_on(rotate::run(&local_host()?, &options)),
        DockerCommand::Refill(options) => {
            let volume = &options.volume;
            let snapshot = polyfs_docker::refill(&local_host()?, volume, options.keep)?;
            output::print(&match snapshot {
                Some(snapshot) => format!(
                    "volume {volume} is empty, and the next new container fills it; its files are in the snapshot {snapshot}"
                ),
                None => format!("containers can now start on volume {volume} as it is"),
            })
        }
        DockerCommand::ApplyOptions => block_on(options::run(&local_host()?)),
        DockerCommand::TaskRequest { request } => block_on(task_request(&request)),
    }
}

fn run_uninstall(options: &Uninstall) -> anyhow::Result<()> {
    let Some(left) = uninstall(&options.engine.docker_socket, options.force)? else {
        return output::print("the plugin is not installed");
    };
    output::print(&format!(
        "removed the plugin; its data remains in {}",
        left.dir
    ))?;
    if !left.remembered.is_empty() {
        bail!(
            "the plugin did not respond, so Docker may refuse these names for other volumes until you install and uninstall PolyFS again: {}",
            Vec::from_iter(left.remembered).join(", ")
        );
    }
    Ok(())
}

async fn task_request(json: &str) -> anyhow::Result<()> {
    let request = serde_json::from_str(json).context("the request is invalid")?;
    let reply = polyfs_access::tasks::request(&connect(&local_host()?).await?, request).await;
    let reply = reply.context("cannot reach the master; run `polyfs status` for the cause")?;
    output::print(&serde_json::to_string(&reply)?)
}

async fn connect(host: &LocalHost) -> anyhow::Result<ClusterAccess> {
    let (waypoints, nodes) = (host.waypoints(false)?, Vec::new());
    Ok(reach(ClusterAddress { waypoints, nodes }).await?)
}

fn local_host() -> anyhow::Result<LocalHost> {
    LocalHost::detect().filter(|host| host.tool() == "docker").context(
        "this command needs the host's own polyfs, which the agent installs; run it as `sudo /var/lib/polyfs-docker/polyfs docker ...`",
    )
}

pub(crate) async fn report(host: &LocalHost) -> anyhow::Result<()> {
    let (reporter, report) = host.report()?;
    let access = connect(host).await?;
    output::print(&access.cluster().to_string())?;
    let request = HostRequest::Report(reporter, report.clone());
    match polyfs_access::hosts::request(&access, request).await {
        Some(HostReply::TooLarge) => bail!("the report is too large for the master to keep"),
        Some(_) => {}
        None => bail!("cannot reach the master"),
    }
    // The next report repeats a failed request.
    if matches!(report.installation, Installation::Swarm { .. })
        && let Some(HostReply::Hosts(all)) =
            polyfs_access::hosts::request(&access, HostRequest::List).await
    {
        agent::save_role_label(host.dir(), &report, &all)?;
    }
    Ok(())
}

fn config(options: Agent, credentials: &CredentialOptions) -> agent::Config {
    let disk_key = disk_key::of_agent();
    let mut node_flags = node_flags(options.capacity, options.headroom, options.http);
    node_flags.extend(storage_flags(
        &options.storage,
        disk_key.as_ref(),
        plugin::HOST_DIR,
    ));
    let cache_size = disk_key::allowed_cache(options.cache_size);
    agent::Config {
        socket: options.engine.docker_socket,
        host_path: options.host_dir,
        secret_file: credentials.secret_file.clone(),
        waypoints: options.waypoint,
        disks: options.storage.disks.directories(),
        node_flags,
        mount_flags: mount_flags(options.timeout, cache_size, plugin::HOST_DIR),
        disk_key,
    }
}

/// The flags by which an agent passes its storage settings to the host's node.
pub(crate) fn storage_flags(
    storage: &HostStorage,
    disk_key: Option<&AgentKey>,
    host_dir: &str,
) -> Vec<String> {
    let mut flags = Vec::from_iter(crate::machine::memory::node_flag());
    flags.extend(crate::machine::tags::node_flag());
    flags.extend(
        storage
            .database_dir
            .as_deref()
            .map(crate::machine::data_disk::database_flag),
    );
    flags.extend(disk_key.into_iter().flat_map(|it| it.node_flags(host_dir)));
    flags
}
