//! `polyfs docker stop`, `start` and `rejoin`, the same for Kubernetes, and the node's side of them.

use std::fs::TryLockError;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures::future::{join_all, select_ok};
use polyfs_access::status::{ClusterView, look};
use polyfs_cli_support::output;
use polyfs_connect::cluster::{ClusterAddress, reach};
use polyfs_master::controller::health::Verdict;
use polyfs_master::status::{ClusterStatus, NodeState};
use polyfs_net::links::cluster_at;
use polyfs_net::runtime::Net as _;
use polyfs_runtime_tokio::{
    LockError, SocketNet, TokioRuntime, lock_data_dir, lock_data_dir_shared,
};
use polyfs_schema::host::Installation;
use polyfs_supervisor::local_host::{Disk, LocalHost, Maintenance};
use tokio::time::sleep;

use super::exchange;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// The plugin waits up to 30 s before it restarts a node that keeps failing.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// After a recovery, the agent restarts the plugin.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// A node that the master refuses responds for a moment before it exits.
const RESPONSES_MIN: u32 = 3;
/// The error with which a stopped node exits.
const STOPPED: &str = "stopped for maintenance";

/// Completes once the node of this process may run, which in a native installation is at once.
pub(crate) async fn until_started() {
    if let Some(host) = LocalHost::detect().filter(LocalHost::is_stopped) {
        tracing::warn!(
            "stopped for maintenance; waiting for `polyfs {} start`",
            host.tool()
        );
        while host.is_stopped() {
            if !crate::machine::disk_assignment::is_child() {
                stand_in(&host).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Responds as a survivor, so that no other host recovers without this one. Yields the port to a recovery here.
async fn stand_in(host: &LocalHost) -> Option<()> {
    let is_idle = || host.is_stopped() && !host.recovery_dir().exists();
    let address = host.listen_address().ok().filter(|_| is_idle())?;
    let listener = SocketNet.listen(&address.to_string()).await.ok()?;
    let until_needed = async {
        while is_idle() {
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = until_needed => {}
        () = exchange::serve(listener, exchange::Shared::default()) => {}
    }
    Some(())
}

/// Completes once the node of this process must stop, which in a native installation is never.
pub(crate) async fn until_stopped() -> anyhow::Error {
    let Some(host) = LocalHost::detect() else {
        return std::future::pending().await;
    };
    while !host.is_stopped() {
        sleep(POLL_INTERVAL).await;
    }
    anyhow::anyhow!(STOPPED)
}

/// Returns when the nodes have released their data directories.
pub(crate) async fn stop(host: &LocalHost, maintenance: &Maintenance) -> anyhow::Result<()> {
    let disks = host.disks()?;
    maintenance.stop_node()?;
    let deadline = Instant::now() + STOP_TIMEOUT;
    loop {
        // A node that is just starting takes the lock in the meantime.
        sleep(POLL_INTERVAL).await;
        let mut errors = disks
            .iter()
            .filter_map(|it| lock_data_dir_shared(&it.data).err());
        // One failed disk must not prevent the maintenance of the others.
        match errors.find(|it| disks.len() == 1 || matches!(it, TryLockError::WouldBlock)) {
            None => return Ok(()),
            Some(TryLockError::WouldBlock) => ensure!(
                Instant::now() < deadline,
                "the node has not stopped within {STOP_TIMEOUT:?}; it may be hung, or still run an earlier release. Restart {} on this host, and run this command again",
                supervisor(host)
            ),
            Some(TryLockError::Error(error)) => return Err(error).context("cannot lock the data"),
        }
    }
}

/// What an operator starts in order to run the node.
fn supervisor(host: &LocalHost) -> &'static str {
    match host.installation() {
        Installation::Kubernetes { .. } => "the pod polyfs-host",
        _ => "Docker",
    }
}

/// Returns when the node serves.
pub(crate) async fn start(host: &LocalHost, maintenance: &Maintenance) -> anyhow::Result<()> {
    let disks = host.disks()?;
    maintenance.start_node()?;
    await_node(host, &disks, String::new()).await
}

/// Waits for the node of one of `disks`. Shows why none serves yet, except for the reason `shown`.
async fn await_node(host: &LocalHost, disks: &[Disk], mut shown: String) -> anyhow::Result<()> {
    let runtime = TokioRuntime::new();
    let (started, mut responses) = (Instant::now(), 0);
    let mut plugin_seen = started;
    loop {
        let probes = disks.iter().map(|it| cluster_at(&runtime, &it.address));
        if join_all(probes).await.iter().any(Result::is_ok) {
            responses += 1;
            if responses == RESPONSES_MIN {
                return Ok(());
            }
        } else {
            responses = 0;
            let pending = match host.pending().await {
                Ok(pending) => {
                    plugin_seen = Instant::now();
                    // A supervisor that has missed the stop, or is of an earlier release, takes it for a failure.
                    pending.filter(|reason| !reason.ends_with(STOPPED))
                }
                Err(_) if plugin_seen.elapsed() < PLUGIN_TIMEOUT => None,
                Err(error) => return Err(error).context(format!(
                    "the node's supervisor is not running; start {} and the PolyFS agent on this host", supervisor(host)
                )),
            };
            if let Some(reason) = pending.filter(|reason| *reason != shown) {
                output::notice(&format!("waiting: {reason}"));
                shown = reason;
            }
            ensure!(
                started.elapsed() < START_TIMEOUT,
                "the node has not started within {START_TIMEOUT:?}, and its supervisor keeps trying: {}",
                if shown.is_empty() {
                    "see its log"
                } else {
                    &shown
                }
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Replaces the host's nodes that are down with new ones. Only a cluster that serves all data without them can fill those.
pub(crate) async fn rejoin(host: &LocalHost) -> anyhow::Result<()> {
    let (maintenance, mut disks) = (host.maintain()?, host.disks()?);
    let Some(status) = available_status(host).await? else {
        bail!(
            "nothing was changed: the cluster is unavailable, and may need this host's data; see `polyfs status`"
        );
    };
    let own = status
        .nodes
        .iter()
        .filter(|node| disks.iter().any(|it| it.address == node.address));
    let is_down = |state| matches!(state, NodeState::Silent | NodeState::Dead);
    let (old, running): (Vec<_>, Vec<_>) = own.partition(|node| is_down(node.state));
    disks.retain(|disk| running.iter().all(|node| node.address != disk.address));
    if let Some(node) = running.first().filter(|_| disks.is_empty()) {
        bail!(
            "nothing was changed: this host is a running member, as node {}. To replace it anyway, run `polyfs {} stop` and wait 10 s",
            node.id,
            host.tool()
        );
    }
    if running.is_empty() {
        stop(host, &maintenance).await?;
    }
    for disk in disks.iter().filter(|it| it.data.exists()) {
        // A failing node takes the lock for a moment at each retry.
        let deadline = Instant::now() + PLUGIN_TIMEOUT;
        let _lock = loop {
            match lock_data_dir(&disk.data) {
                Err(LockError::InUse(_)) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                result => break result?,
            }
        };
        let aside = maintenance.set_aside(&disk.data)?;
        output::print(&format!(
            "the old data is in {}; delete it when `polyfs status` reports ok, unless you want to salvage from it",
            aside.display()
        ))?;
    }
    // The plugin repeats the old node's failure until the new one is ready.
    let outdated = host.pending().await.ok().flatten().unwrap_or_default();
    maintenance.start_node()?;
    await_node(host, &disks, outdated).await?;
    output::print("this host has joined as a new node")?;
    for node in old {
        let id = node.id;
        output::print(&format!("remove its old node: polyfs node remove {id}"))?;
    }
    Ok(())
}

/// The status of the cluster, if it is available. Each waypoint is asked alone, because those of fenced hosts still
/// name the old cluster.
pub(super) async fn available_status(host: &LocalHost) -> anyhow::Result<Option<ClusterStatus>> {
    let mut waypoints = host.waypoints(true)?;
    if waypoints.is_empty() {
        waypoints = host.waypoints(false)?;
    }
    ensure!(
        !waypoints.is_empty(),
        "this host's settings name no waypoint"
    );
    let attempts = waypoints.into_iter().map(|waypoint| {
        Box::pin(async move {
            let address = ClusterAddress {
                waypoints: vec![waypoint],
                nodes: Vec::new(),
            };
            match look(&reach(address).await.map_err(drop)?).await {
                ClusterView::Cluster(status) if status.health != Verdict::Unavailable => Ok(status),
                ClusterView::Cluster(_) | ClusterView::Headless(_) => Err(()),
            }
        })
    });
    Ok(select_ok(attempts).await.ok().map(|(status, _)| status))
}
