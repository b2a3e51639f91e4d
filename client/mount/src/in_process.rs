//! A mount that runs in the same process as its node, for `polyfs up` and `polyfs node --mount`.

use std::path::Path;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use polyfs_cli_support::signals::{self, ShutdownSignals};
use polyfs_client::ClientConfig;
use polyfs_connect::client;
use polyfs_connect::cluster::ClusterAccess;
use polyfs_driver::ClientHandle;
use polyfs_fuse::Mounted;
use polyfs_schema::limits::WRITE_BACK_BYTES_MAX;
use polyfs_schema::metrics::MountReport;
use polyfs_threads::unblock;

use crate::config::ClientSettings;
use crate::shutdown::ShutdownSocket;
use crate::trace_socket;
use crate::{reporter, unmount};

/// The volume that is created when a cluster bootstraps.
pub const VOLUME: &str = "default";
/// How often to check for an external unmount.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same, while `polyfs umount` is waiting.
const POLL_INTERVAL_AWAITED: Duration = Duration::from_millis(20);
/// How often to warn while the cluster has no quorum.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// The node that a mount shares its process with.
pub struct HostNode<'a> {
    /// Access to the cluster through the node.
    pub access: ClusterAccess,
    /// Stores the mount's metrics in the node, and returns whether they were accepted.
    pub store_report: Box<dyn Fn(MountReport) -> bool + Send + Sync>,
    /// Resolves when the node has ended.
    pub ended: LocalBoxFuture<'a, NodeExit>,
}

/// Why a node ended.
pub struct NodeExit {
    /// The error to report.
    pub reason: anyhow::Error,
    /// Whether an operator removed the node. After any other exit the mount stays attached.
    pub is_planned: bool,
}

/// Why a mount ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The process received a shutdown signal.
    Signalled,
    /// Another process unmounted the filesystem.
    Unmounted,
}

/// An external unmount could not save all writes. A node in the same process keeps running.
#[derive(Debug)]
pub struct UnmountedWithLoss(anyhow::Error);

impl std::fmt::Display for UnmountedWithLoss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// Mounts the default volume through `node`, and serves it until the mount or the node ends.
#[inline(never)]
pub fn run<'a>(
    node: HostNode<'a>,
    mountpoint: &'a Path,
    settings: ClientSettings,
    end: &'a mut ShutdownSignals,
) -> LocalBoxFuture<'a, anyhow::Result<Ended>> {
    Box::pin(mount_and_serve(node, mountpoint, settings, end))
}

async fn mount_and_serve(
    node: HostNode<'_>,
    mountpoint: &Path,
    settings: ClientSettings,
    end: &mut ShutdownSignals,
) -> anyhow::Result<Ended> {
    let HostNode {
        access,
        store_report,
        ended: mut node_ended,
    } = node;
    let config = ClientConfig {
        volume: VOLUME.into(),
        read_only: false,
        write_back_bytes_max: WRITE_BACK_BYTES_MAX,
    };
    let is_held = std::cell::Cell::new(false);
    let mut opening = std::pin::pin!(async {
        // The node must keep serving, so the mount waits for an exclusive volume without a limit.
        let opened = client::wait_for_volume(None, async || {
            is_held.set(false);
            let opened = client::open(access.clone(), config.clone()).await;
            is_held.set(opened.is_err());
            Ok(opened?)
        })
        .await;
        access.await_level().await;
        opened
    });
    let (client, root) = loop {
        tokio::select! {
            biased;
            () = end.wait() => return Ok(Ended::Signalled),
            exit = &mut node_ended => return Err(exit.reason),
            opened = &mut opening => break opened?,
            () = tokio::time::sleep(WARN_INTERVAL) => if !is_held.get() {
                tracing::warn!("not mounted yet: the cluster has no quorum; start the nodes that polyfs status lists as unreachable");
            },
        }
    };
    settings.apply(&client);
    reporter::start_inside(&client, &access, store_report, VOLUME, mountpoint);
    let mounted = mount(client, root, mountpoint).await?;
    serve(mounted, node_ended, end).await
}

async fn mount(
    client: ClientHandle,
    root: polyfs_schema::place::Ino,
    mountpoint: &Path,
) -> anyhow::Result<Mounted> {
    let path = mountpoint.to_path_buf();
    let options = polyfs_fuse::Options { read_only: false };
    let mounting = unblock(move || {
        let mounted = Mounted::new(client, root, &path, &options)?;
        // Report success only once the mount responds.
        std::fs::metadata(mounted.path())
            .map(|_| mounted)
            .map_err(anyhow::Error::from)
    });
    mounting.await?
}

/// Announces the mount, and serves it until a signal, an external unmount, or the end of the node.
async fn serve(
    mut mounted: Mounted,
    mut node_ended: LocalBoxFuture<'_, NodeExit>,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<Ended> {
    // `polyfs umount` waits until this is dropped.
    let mut shutdown = mounted.device().and_then(ShutdownSocket::open);
    let mut traces = trace_socket::serve(&mounted);
    signals::announce("mounted", &mounted.path().display().to_string())?;
    let end = loop {
        let awaited = shutdown.as_mut().is_some_and(ShutdownSocket::has_waiters);
        let accept = async {
            match &mut shutdown {
                Some(shutdown) => shutdown.accept().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = signals.wait() => break Ok(Ended::Signalled),
            exit = &mut node_ended => break Err(exit),
            () = accept => {}
            never = &mut traces => match never {},
            () = tokio::time::sleep(if awaited { POLL_INTERVAL_AWAITED } else { POLL_INTERVAL }) => {
                if mounted.is_gone() {
                    break Ok(Ended::Unmounted);
                }
                shutdown = shutdown.or_else(|| mounted.device().and_then(ShutdownSocket::open));
            }
        }
    };
    drop(traces);
    if end.as_ref().is_err_and(|exit| !exit.is_planned) {
        mounted.stay_attached();
        tracing::warn!(
            "the node failed; {0} stays attached and returns errors, so that programs cannot write to the local disk instead. Start polyfs again, or run: polyfs umount {0}",
            polyfs_schema::escape::quoted(mounted.path().display())
        );
    }
    if let Some(shutdown) = &mut shutdown {
        if matches!(end, Ok(Ended::Unmounted)) {
            shutdown.close();
        }
        shutdown.notify_saving().await;
    }
    if !matches!(end, Ok(Ended::Unmounted)) {
        unmount::limit_volume_timeout(mounted.client());
    }
    let (client, has_failed) = (
        mounted.client().clone(),
        end.as_ref().is_err_and(|exit| !exit.is_planned),
    );
    let unmounted = tokio::select! {
        biased;
        unmounted = unmount::unmount(mounted, signals, shutdown.as_mut()) => unmounted,
        () = unmount::until_saved(&client), if has_failed => Ok(()),
    };
    if let (Some(shutdown), Err(error)) = (&mut shutdown, &unmounted) {
        shutdown.notify_failed(&error.to_string()).await;
    }
    match (end.map_err(|exit| exit.reason)?, unmounted) {
        (Ended::Unmounted, Err(error)) => Err(anyhow::Error::msg(UnmountedWithLoss(error))),
        (end, unmounted) => unmounted.map(|()| end),
    }
}
