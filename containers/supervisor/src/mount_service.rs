//! A supervisor that lends its mounts to a CSI driver in another process, and the driver's calls to it.
//!
//! A request holds a mount only while the driver binds it. After that the mount table decides, so neither a repeated nor
//! a missing request leaks a mount. The two sides may be of different releases: only add fields.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::host_dir::{Entry, HostDir};
use crate::mount_table::Scope;
use crate::mounts::{ActiveMount, Config, Mounts, Source};
use crate::reconciler::{Progress, Reconciler};
use crate::{cgroup, propagation, socket, volumes};

/// Short, because the orchestrator shows the reason only after a failure, and then retries.
const MOUNT_WAIT: Duration = Duration::from_secs(25);
/// How long the driver may take to bind a mount.
const HOLD: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const MOUNTS_GRACE: Duration = Duration::from_secs(35);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// With neither source, it only reads the state.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Request {
    acquire: Option<Source>,
    release: Vec<Source>,
    user: String,
    /// A bind mount of the driver, which the host must see.
    published: Option<PathBuf>,
}

/// The supervisor's response.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub progress: Progress,
    pub mounts: Vec<ActiveMount>,
    /// The cgroups of each container that a mount has fenced, as procfs lists them.
    pub fenced_cgroups: Vec<String>,
    error: Option<String>,
}

pub async fn state(dir: &HostDir) -> Result<State> {
    call(dir, &Request::default(), socket::TIMEOUT).await
}

/// Starts the mount if necessary. The caller must bind it within a minute.
pub async fn acquire(dir: &HostDir, source: &Source, user: &str) -> Result<ActiveMount> {
    let request = Request {
        acquire: Some(source.clone()),
        user: user.into(),
        ..Request::default()
    };
    let mut mounts = call(dir, &request, CALL_TIMEOUT).await?.mounts.into_iter();
    let mount = mounts.find(|mount| mount.source == *source);
    mount.context("the mount has exited")
}

/// Saves the writes to a volume, and stops its mounts if they are unused.
pub async fn release(dir: &HostDir, volume: &str, user: &str) -> Result<()> {
    let request = Request {
        release: vec![Source::writable(volume), Source::read_only(volume)],
        user: user.into(),
        ..Request::default()
    };
    call(dir, &request, CALL_TIMEOUT).await.map(drop)
}

/// Fails unless the driver's bind mount at `target` has reached the host. A supervisor of an earlier release does not check.
pub async fn confirm(dir: &HostDir, target: &Path) -> Result<()> {
    let request = Request {
        published: Some(target.into()),
        ..Request::default()
    };
    call(dir, &request, socket::TIMEOUT).await.map(drop)
}

async fn call(dir: &HostDir, request: &Request, limit: Duration) -> Result<State> {
    let state = socket::call::<State>(dir, request, limit).await;
    let state = state.context("cannot reach this host's supervisor")?;
    match state.error {
        Some(message) => bail!(message),
        None => Ok(state),
    }
}

/// Runs the supervisor until SIGTERM or SIGINT. The driver's bind mounts must propagate to this process or to the host.
pub fn run(dir: HostDir, label: &'static str) -> Result<()> {
    let root = dir.path(Entry::Mounts);
    std::fs::create_dir_all(&root)?;
    // Otherwise every user of the host could reach the volumes.
    std::fs::set_permissions(&root, std::fs::Permissions::from_mode(0o700))?;
    let config = Config {
        root,
        label,
        wait: MOUNT_WAIT,
        scope: Scope::OwnNamespace,
    };
    crate::block_on(supervise(dir, config))
}

async fn supervise(dir: HostDir, config: Config) -> Result<()> {
    let termination = crate::termination()?;
    let mounts = Arc::new(Mounts::new(dir.clone(), config)?);
    let listener = socket::listen(&dir.path(Entry::ControlSocket))?;
    let (progress, progress_receiver) = watch::channel(Progress::default());
    let mut reconciler = Reconciler::new(dir.clone(), mounts.clone());
    tracing::info!("supervisor started");
    tokio::select! {
        () = termination => {}
        () = reconciler.run(&progress) => {}
        () = accept(listener, &mounts, &progress_receiver) => {}
        () = sweep(&dir, &mounts) => {}
        () = prevent_group_kills() => {}
        () = follow_recoveries(&dir, &mounts) => {}
    }
    if timeout(MOUNTS_GRACE, mounts.stop()).await.is_err() {
        tracing::error!("mounts did not stop in time; unsynced writes may be lost");
    }
    reconciler.stop().await;
    tracing::info!("supervisor stopped");
    Ok(())
}

async fn sweep(dir: &HostDir, mounts: &Mounts) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        // The mount of a removed volume can never save its writes.
        let known = match mounts.has_unused() {
            true => volumes::list(dir).await.ok(),
            false => None,
        };
        let exists = |name: &str| known.iter().all(|all| all.iter().any(|it| it.name == name));
        mounts.sweep(exists).await;
    }
}

/// Repeated, because the runtime restores the setting when it updates the container's resources.
async fn prevent_group_kills() {
    let mut has_failed = false;
    loop {
        let result = cgroup::disable_group_kill();
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!("{error:#}");
        }
        has_failed = result.is_err();
        sleep(SWEEP_INTERVAL).await;
    }
}

/// No mount survives a recovery, and new workloads would share the dead ones.
async fn follow_recoveries(dir: &HostDir, mounts: &Mounts) {
    let mut known = None;
    loop {
        if let Ok(Some(cluster)) = dir.cluster()
            && known.replace(cluster).is_some_and(|old| old != cluster)
        {
            tracing::warn!(%cluster, "the cluster was recovered; stopping the old mounts");
            mounts.stop().await;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn accept(
    listener: UnixListener,
    mounts: &Arc<Mounts>,
    progress: &watch::Receiver<Progress>,
) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(respond(
                stream,
                mounts.clone(),
                progress.clone(),
            ))),
            Err(error) => {
                tracing::warn!(%error, "cannot accept the agent's connection");
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

async fn respond(
    mut stream: UnixStream,
    mounts: Arc<Mounts>,
    progress: watch::Receiver<Progress>,
) -> Result<()> {
    let request: Request = socket::receive(&mut stream, socket::TIMEOUT).await?;
    for source in &request.release {
        mounts.release(source, &request.user).await;
    }
    let hidden = request.published.filter(|it| propagation::host_lacks(it));
    let mut error = hidden.map(|target| {
        format!(
            "the mount at {} does not reach the host; make sure that kubelet's directory is a shared mount, and restart this node's agent",
            target.display()
        )
    });
    if let Some(source) = request.acquire {
        let (mounts, user) = (mounts.clone(), request.user);
        // The driver decides who may share an exclusive volume on this host.
        match mounts.acquire(&source, &user, || true).await {
            Ok(_) => drop(tokio::spawn(async move {
                sleep(HOLD).await;
                mounts.forget(&source, &user);
            })),
            Err(failure) => error = Some(format!("{failure:#}")),
        }
    }
    let cgroups = |pid| std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok();
    let state = State {
        progress: progress.borrow().clone(),
        mounts: mounts.active(),
        fenced_cgroups: Vec::from_iter(mounts.fenced_programs().into_iter().filter_map(cgroups)),
        error,
    };
    socket::send(&mut stream, &state).await
}
