//! The managed volume plugin: serves Docker's volume API, and supervises the host's waypoint, node and mounts.
//!
//! Docker starts plugins before containers and stops them after, so the node outlives the containers that use it.

mod admission;
mod api;
mod catalog;
mod claims;
mod compose;
mod containers;
mod creations;
mod fill_gate;
mod leaked_masks;
mod options;
mod postgres;
mod readers;
mod root_options;
mod strays;
mod writers;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use polyfs_supervisor::mount_table::Scope;
use polyfs_supervisor::mounts::{self, Mounts};
use polyfs_supervisor::reconciler::{Progress, Reconciler};
use polyfs_supervisor::socket::{self, listen};
use tokio::net::UnixListener;
use tokio::sync::watch;

use crate::control::{Request, Response, Survey};
use crate::host_dir::{Entry, HostDir};
use crate::log_file;
use admission::Admission;
use catalog::Catalog;
use claims::Claims;
use fill_gate::FillGate;

/// Where the plugin sees the host directory.
pub const HOST_DIR: &str = "/state";
/// Mounts below this directory propagate to the engine.
pub(crate) const MOUNT_ROOT: &str = "/mnt";
pub(crate) const SOCKET_NAME: &str = "polyfs.sock";
const SOCKET_DIR: &str = "/run/docker/plugins";

/// Docker kills a plugin 10 s after SIGTERM. The mounts get most of that, because they may hold unsaved writes.
const MOUNTS_GRACE: Duration = Duration::from_secs(7);
/// Docker abandons a mount request after 120 s.
const MOUNT_WAIT: Duration = Duration::from_secs(80);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the plugin until SIGTERM or SIGINT.
///
/// # Errors
/// If this process is not the managed plugin, or cannot open its sockets.
pub fn run() -> Result<()> {
    let dir = HostDir(HOST_DIR.into());
    ensure!(
        dir.path(Entry::Binary).exists(),
        "only Docker starts the plugin; install it with the agent, as docs/guides/docker.md describes"
    );
    reopen_log(&dir);
    crate::block_on(serve(dir))
}

async fn serve(dir: HostDir) -> Result<()> {
    let termination = crate::termination()?;
    // Docker disables a plugin whose socket appears late.
    let api_socket = listen(&Path::new(SOCKET_DIR).join(SOCKET_NAME))?;
    let control_socket = listen(&dir.path(Entry::ControlSocket))?;
    tracing::info!("plugin started");
    leaked_masks::remove();
    let catalog = Catalog::start(dir.clone());
    tokio::spawn(options::watch_compose(dir.clone()));
    tokio::spawn(strays::watch(dir.clone(), catalog.clone()));
    let config = mounts::Config {
        root: MOUNT_ROOT.into(),
        label: "docker",
        wait: MOUNT_WAIT,
        scope: Scope::AllNamespaces,
    };
    let mounts = Arc::new(Mounts::new(dir.clone(), config)?.for_engine());
    let (progress, progress_receiver) = watch::channel(Progress::default());
    let fills = Arc::new(FillGate::default());
    let admission = Admission {
        dir: dir.clone(),
        catalog: catalog.clone(),
        mounts: mounts.clone(),
        fills: fills.clone(),
        claims: Claims::start(dir.clone(), catalog.clone(), mounts.clone()),
    };
    let started = admission.claims.started();
    let router = api::router(admission);
    tokio::spawn(axum::serve(api_socket, router).into_future());
    tokio::spawn(serve_agent(
        control_socket,
        dir.clone(),
        catalog.clone(),
        mounts.clone(),
        progress_receiver,
    ));
    let mut reconciler = Reconciler::new(dir.clone(), mounts.clone());
    let upkeep = async {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            reopen_log(&dir);
            // No container has the mount of a long fill, so it would count as abandoned.
            for volume in fills.volumes() {
                mounts.renew(&mounts::Source::writable(&volume));
            }
            mounts.sweep(|name| catalog.contains(name)).await;
            readers::evict(&dir, &catalog, &mounts, started).await;
        }
    };
    tokio::select! {
        () = termination => {}
        () = reconciler.run(&progress) => {}
        () = upkeep => {}
    }
    if tokio::time::timeout(MOUNTS_GRACE, mounts.stop())
        .await
        .is_err()
    {
        tracing::error!("mounts did not stop in time; unsynced writes may be lost");
    }
    reconciler.stop().await;
    tracing::info!("plugin stopped");
    Ok(())
}

fn reopen_log(dir: &HostDir) {
    if let Err(error) = log_file::reopen(&dir.path(Entry::Log)) {
        tracing::warn!(%error, "cannot open the log file");
    }
}

async fn serve_agent(
    listener: UnixListener,
    dir: HostDir,
    catalog: Arc<Catalog>,
    mounts: Arc<Mounts>,
    progress: watch::Receiver<Progress>,
) {
    loop {
        let exchange = async {
            let (mut stream, _) = listener.accept().await?;
            let Request {
                mut containers,
                wants_survey,
                is_uninstalling,
            } = socket::receive(&mut stream, socket::TIMEOUT).await?;
            if is_uninstalling {
                catalog.deny_all();
            }
            let fenced = containers
                .iter()
                .filter(|container| mounts.is_fenced(container.pid));
            let fenced = fenced.map(|container| container.id.clone()).collect();
            containers
                .retain(|container| mounts.is_disconnected(container.pid, &container.volumes));
            let response = Response {
                progress: progress.borrow().clone(),
                mount_epoch: mounts.epoch(),
                disconnected: containers
                    .into_iter()
                    .map(|container| container.id)
                    .collect(),
                fenced,
                survey: wants_survey.then(|| Survey {
                    has_lost_propagation: mounts.has_lost_propagation(),
                    stranded: crate::stranded::names(MOUNT_ROOT.as_ref()).unwrap_or_default(),
                    empty_local_volumes: strays::empty_local_volumes(&dir),
                }),
                denies_volumes: is_uninstalling,
            };
            socket::send(&mut stream, &response).await
        };
        if let Err(error) = exchange.await {
            tracing::warn!(%error, "request from the agent failed");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}
