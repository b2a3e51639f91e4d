//! `polyfs up`: a whole cluster and its mount in one process.
//!
//! It opens the data directories, starts a waypoint and the nodes, and mounts. With existing data it resumes the cluster.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use polyfs_access::volume;
use polyfs_cli_support::output::usage;
use polyfs_cli_support::signals;
use polyfs_command_line::volume_options::MetadataMode;
use polyfs_command_line::{NODES_MAX, Up};
use polyfs_connect::cluster::LOCAL_WAYPOINT;
use polyfs_daemon::node::{self, JoinConfig, OpenedNode, RunningNode};
use polyfs_daemon::waypoint::{self, WaypointError};
use polyfs_mount::in_process::{Ended, VOLUME};
use polyfs_runtime_tokio::{PlaintextPeers, TokioRuntime};
use polyfs_schema::placement::NodeRole;
use polyfs_schema::volume::VolumeError;

use crate::cluster::{self, ClusterAccess, hosts};
use crate::credentials::default_secret;
use crate::http::Http;
use crate::machine::data_dir::{data_dir, node_directory};
use crate::machine::listen::{is_loopback, warn_if_open};
use crate::machine::path_checks;
use crate::mount;
use crate::webhook::notifier;

const RETRY_PAUSE: Duration = Duration::from_millis(200);

const DEVELOPMENT_BUILD: &str = "this is a slower development build; for production, use `cargo run --release` or `cargo install --locked --path cli`";

/// Runs until a signal or an unmount.
pub(crate) fn run(options: &Up) -> anyhow::Result<()> {
    // Report usage errors before inspecting the machine.
    let addresses = Addresses::of(options)?;
    addresses.node(options.nodes - 1)?;
    polyfs_fuse::check(&options.mountpoint)?;
    let data = data_dir(options.data.as_deref())?;
    path_checks::check(&data, &options.mountpoint)?;
    path_checks::check_data(&data)?;
    crate::machine::data_disk::check(&data)?;
    // Raft, the peer connections and the client share one thread, which is faster than two.
    cluster::block_on(up(options, &addresses, &data))
}

async fn up(options: &Up, addresses: &Addresses, data: &Path) -> anyhow::Result<()> {
    let memory_bytes = crate::machine::memory::per_node(options.nodes)?;
    check_node_count(data, options.nodes)?;
    let runtime = TokioRuntime::new();
    if options.listen.is_some() {
        runtime.keep_log_apart();
    }
    let http = Http::listen_with_link(options.http.as_deref()).await?;
    let mut end = signals::listen()?;
    let mut nodes = tokio::select! {
        biased;
        () = end.wait() => return Ok(()),
        nodes = start_nodes(&runtime, options, addresses, data, memory_bytes) => nodes?,
    };
    if cfg!(debug_assertions) {
        polyfs_cli_support::output::notice(DEVELOPMENT_BUILD);
    }
    http.attach(&nodes, &[]);
    let tasks = Vec::from_iter(
        (nodes.iter()).flat_map(|it| [hosts::report(&**it, None), notifier::start(&**it, &[])]),
    );
    let first = nodes.first_mut().context("there is at least one node")?;
    let access = first.handle().access();
    let result = async {
        if let Some(mode) = options.metadata {
            tokio::select! {
                biased;
                () = end.wait() => return Ok(Ended::Signalled),
                reason = first.ended() => return Err(reason),
                set = set_metadata(&access, mode) => set.context("cannot apply --metadata")?,
            }
        }
        mount::run_in_process(
            &mut **first,
            &options.mountpoint,
            options.mounting,
            &mut end,
        )
        .await
    }
    .await;
    drop((access, tasks));
    if options.listen.is_some() && matches!(result, Ok(Ended::Unmounted)) {
        tracing::warn!(
            "unmounted; this node and its waypoint are stopping too. Run polyfs up again if other nodes depend on them"
        );
    }
    for node in nodes {
        node.stop().await;
    }
    result.map(|_| ())
}

/// Sets the mode of the volume that is about to be mounted. Like the mount, it waits for a quorum without a limit.
async fn set_metadata(access: &ClusterAccess, mode: MetadataMode) -> Result<(), VolumeError> {
    let choice = mode.switches();
    loop {
        let set = async {
            volume::configure(access, &volume::find(access, VOLUME).await?, &choice).await
        };
        match set.await {
            Err(VolumeError::Unavailable) => tracing::warn!(
                "not mounted yet: the cluster has no quorum; start the nodes that polyfs status lists as unreachable"
            ),
            result => return result.map(drop),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Refuses to start fewer nodes than the directory holds: they might never reach a quorum.
fn check_node_count(data: &Path, nodes: u16) -> anyhow::Result<()> {
    let others = (nodes..NODES_MAX).map(|number| (number + 1, data.join(node_directory(number))));
    let mut left = others.filter(|(_, directory)| directory.is_dir());
    match left.next_back() {
        None => Ok(()),
        Some((count, _)) => Err(usage(format!(
            "{} holds {count} nodes; pass --nodes {count}. To run fewer, first drain and remove the last ones, then delete their subdirectories",
            data.display()
        ))),
    }
}

/// The first node's data is in `data` itself, so that it can also run alone. The others use subdirectories.
async fn start_nodes(
    runtime: &TokioRuntime,
    options: &Up,
    addresses: &Addresses,
    data: &Path,
    memory_bytes: u64,
) -> anyhow::Result<Vec<Box<dyn RunningNode>>> {
    let (mut opened, headroom) = (Vec::new(), crate::node::headroom(options.headroom));
    for number in 0..options.nodes {
        let data = match number {
            0 => data.to_path_buf(),
            _ => data.join(node_directory(number)),
        };
        let (listen, memory) = (addresses.node(number)?, Some(memory_bytes));
        let limits = node::Limits {
            headroom,
            capacity_bytes: 0,
            memory_bytes: memory,
            role: NodeRole::Storage,
        };
        opened.push(node::open(runtime, &data, None, limits, &listen, None).await?);
    }
    let migration = migration(options, &*opened[0])?;
    for node in &opened {
        node.persist_tls_mode(migration.clone())?;
    }
    let is_new = !opened.iter().any(|node| node.is_member());
    // Without `--listen` no other machine can be bootstrapping, so the waypoint's start-up delay can be skipped.
    if is_new && options.listen.is_none() {
        opened[0].bootstrap_alone()?;
    }
    if let Some(listen) = options.listen.filter(|_| opened.len() > 1) {
        share_zone(&opened, listen)?;
    }
    if options.listen.is_some() {
        crate::machine::boot_id::warn_without(&opened[0].zone(None)?);
    }
    let waypoint = match options.listen {
        Some(listen) => crate::waypoint::serve_in(runtime, &listen.to_string(), data).await?,
        None => serve_local_waypoint(runtime).await?,
    };
    // Start the members first: they admit the nodes that have lost their data.
    let (members, fresh): (Vec<_>, Vec<_>) = opened.into_iter().partition(|node| node.is_member());
    let mut nodes = Vec::new();
    for node in members.into_iter().chain(fresh) {
        let joining = JoinConfig {
            waypoints: vec![waypoint.clone()],
            address: node.address().to_owned(),
            zone: node.zone(None)?,
            capacity: 0,
            expect: 1,
            // Only the first node of a new cluster may bootstrap, and only if the waypoint knows no cluster.
            join_only: !(is_new && nodes.is_empty()),
        };
        let running = node.serve(joining).await?;
        crate::machine::tags::report(&*running, data);
        nodes.push(running);
    }
    Ok(nodes)
}

/// Gives the nodes without a zone that of another one, or else the machine's address as their zone. The master would
/// otherwise take them for separate machines, and keep all replicas of a region here after others have joined.
fn share_zone(nodes: &[Box<dyn OpenedNode>], listen: SocketAddr) -> anyhow::Result<()> {
    let zones: anyhow::Result<Vec<_>> = nodes.iter().map(|it| it.zone(None)).collect();
    let zones = zones?;
    let named = zones.iter().find(|it| !it.is_empty());
    let shared = named.cloned().unwrap_or_else(|| listen.ip().to_string());
    for (node, _) in nodes.iter().zip(&zones).filter(|(_, it)| it.is_empty()) {
        node.zone(Some(&shared))?;
    }
    Ok(())
}

/// A filesystem that was open is closed at once, unless other machines may depend on it: it has other members, or it was on
/// the network and its operator has put a secret in place.
fn migration(options: &Up, first: &dyn OpenedNode) -> anyhow::Result<Option<PlaintextPeers>> {
    let addresses = first.saved_addresses()?;
    let has_others = addresses.len() > usize::from(options.nodes);
    let was_shared = !addresses.iter().all(|it| is_loopback(it));
    let is_needed = has_others || was_shared && !default_secret::is_new();
    Ok(default_secret::migration(&addresses).filter(|_| is_needed && options.listen.is_some()))
}

/// Serves at the default local address. If that is taken, as by another `polyfs up`, picks a free port and logs it.
async fn serve_local_waypoint(runtime: &TokioRuntime) -> Result<String, WaypointError> {
    let taken = match waypoint::serve(runtime, LOCAL_WAYPOINT, None).await {
        Err(WaypointError::Net(error)) => error,
        served => return served,
    };
    let address = waypoint::serve(runtime, "127.0.0.1:0", None).await?;
    tracing::warn!(
        "{taken}: polyfs status, fsck and mount find this filesystem with --waypoint {address}"
    );
    Ok(address)
}

/// The addresses of the nodes: free ports on loopback, or the ports after that of `--listen`.
struct Addresses {
    listen: Option<SocketAddr>,
}

impl Addresses {
    fn of(options: &Up) -> anyhow::Result<Self> {
        if let Some(listen) = options.listen {
            if listen.ip().is_unspecified() || listen.port() == 0 {
                return Err(usage(format!(
                    "--listen {listen}: use a local address that other machines can reach, with a port from 1 to 65535"
                )));
            }
            warn_if_open(&listen.to_string());
        }
        Ok(Self {
            listen: options.listen,
        })
    }

    fn node(&self, number: u16) -> anyhow::Result<String> {
        let Some(listen) = self.listen else {
            return Ok("127.0.0.1:0".into());
        };
        let port = listen.port().checked_add(number + 1);
        let port = port.ok_or_else(|| {
            usage("--listen: too few ports above this one for the nodes; choose a lower port")
        })?;
        Ok(SocketAddr::new(listen.ip(), port).to_string())
    }
}
