//! `polyfs up`: a filesystem of its own, in one process.
//!
//! Owns the order of coming up and going down: data directory, node, founding, client, mount, and back. Run again on the
//! same data it resumes.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use polyfs_args::{NODES_MAX, Up};
use polyfs_cli_support::output::usage;
use polyfs_cli_support::signals;
use polyfs_connect::cluster::LOCAL_WAYPOINT;
use polyfs_daemon::node::{self, JoinConfig, RunningNode};
use polyfs_daemon::waypoint::{self, WaypointError};
use polyfs_mount::in_process::Ended;
use polyfs_runtime_tokio::TokioRuntime;

use crate::data_dir::{data_dir, node_directory};
use crate::http::Http;
use crate::listen::warn_if_open;
use crate::{cluster, mount, path_checks};

/// Runs until told to stop.
pub(crate) fn run(options: &Up) -> anyhow::Result<()> {
    // What is wrong with the command is said before anything is asked of the machine.
    let addresses = Addresses::of(options)?;
    addresses.node(options.nodes - 1)?;
    polyfs_fuse::check(&options.mountpoint)?;
    let data = data_dir(options.data.as_deref())?;
    path_checks::check(&data, &options.mountpoint)?;
    path_checks::check_data(&data)?;
    // Raft, the peers and the client share one thread: two were slower.
    cluster::block_on(up(options, &addresses, &data))
}

async fn up(options: &Up, addresses: &Addresses, data: &Path) -> anyhow::Result<()> {
    none_is_left_out(data, options.nodes)?;
    let runtime = TokioRuntime::new();
    if options.listen.is_some() {
        runtime.keep_log_apart();
    }
    let http = Http::listen(options.http.as_deref()).await?;
    let mut end = signals::listen()?;
    let mut nodes = tokio::select! {
        biased;
        () = end.wait() => return Ok(()),
        nodes = start_nodes(&runtime, options, addresses, data) => nodes?,
    };
    http.attach(&nodes);
    let first = nodes.first_mut().context("there is at least one node")?;
    let result = mount::run_in_process(
        &mut **first,
        &options.mountpoint,
        options.mounting,
        &mut end,
    )
    .await;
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

/// A directory that held more nodes has their replicas: the first alone is no majority, and would wait for them.
fn none_is_left_out(data: &Path, nodes: u16) -> anyhow::Result<()> {
    let others = (nodes..NODES_MAX).map(|number| (number + 1, data.join(node_directory(number))));
    let mut left = others.filter(|(_, directory)| directory.is_dir());
    match left.next_back() {
        None => Ok(()),
        Some((count, _)) => Err(usage(format!(
            "{} holds {count} nodes; pass --nodes {count}, or move the unused ones away",
            data.display()
        ))),
    }
}

/// The first node's data lie in the directory itself, so that it can go on alone; those of the others below it.
async fn start_nodes(
    runtime: &TokioRuntime,
    options: &Up,
    addresses: &Addresses,
    data: &Path,
) -> anyhow::Result<Vec<Box<dyn RunningNode>>> {
    let mut opened = Vec::new();
    for number in 0..options.nodes {
        let data = match number {
            0 => data.to_path_buf(),
            _ => data.join(node_directory(number)),
        };
        opened.push(node::open(runtime, &data, &addresses.node(number)?, None).await?);
    }
    let is_new = !opened.iter().any(|node| node.is_member());
    // Where no other machine can have part of the cluster nobody else can be founding: the only waypoint does not answer yet.
    if is_new && options.listen.is_none() {
        opened[0].bootstrap_alone()?;
    }
    let waypoint = serve_waypoint(runtime, options.listen).await?;
    // Members first: it is they who let in one whose data were lost.
    let (members, fresh): (Vec<_>, Vec<_>) = opened.into_iter().partition(|node| node.is_member());
    let mut nodes = Vec::new();
    for node in members.into_iter().chain(fresh) {
        let joining = JoinConfig {
            waypoints: vec![waypoint.clone()],
            address: node.address().to_owned(),
            zone: node.zone(None)?,
            capacity: 0,
            expect: 1,
            // Another machine may know the cluster that this one has lost: the first asks before it founds.
            join_only: !(is_new && nodes.is_empty()),
        };
        nodes.push(node.serve(joining).await?);
    }
    Ok(nodes)
}

/// Where `--listen` says, else where this machine's other commands look. When something else is there, as another
/// `polyfs up` is, they must be told.
async fn serve_waypoint(
    runtime: &TokioRuntime,
    listen: Option<SocketAddr>,
) -> Result<String, WaypointError> {
    if let Some(listen) = listen {
        return waypoint::serve(runtime, &listen.to_string(), None).await;
    }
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

/// Where nodes listen: on loopback at any port, or at the ports after that of `--listen`.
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
