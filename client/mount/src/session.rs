//! Connects a worker to its cluster, and opens its client's session.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};
use std::time::{Duration, Instant};

use anyhow::bail;
use polyfs_access::placement;
use polyfs_access::volume::clones::CloneError;
use polyfs_access::volume::{self, history};
use polyfs_cli_support::output;
use polyfs_client::ClientConfig;
use polyfs_connect::client;
use polyfs_connect::cluster;
use polyfs_connect::cluster::ClusterAccess;
use polyfs_connect::cluster::ClusterAddress;
use polyfs_driver::ClientHandle;
use polyfs_net::find::FindError;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::WRITE_BACK_BYTES_MAX;
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::vfs::{Call, Reply};
use polyfs_schema::volume::VolumeError;

use crate::config::MountConfig;
use crate::{stale, token};

/// After this long, the master counts as unreachable.
const MASTER_DEADLINE: Duration = Duration::from_secs(4);

/// The delay between connection attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A snapshot from before a restore is mounted from the volume that the restore replaced, which a token cannot look up.
pub(crate) async fn client_config(
    options: &MountConfig,
    access: &ClusterAccess,
) -> anyhow::Result<ClientConfig> {
    let mut volume = token::resolve(access, &options.volume).await;
    if let Some(snapshot) = &options.snapshot
        && token::installed().is_none()
    {
        let found =
            async { history::find(access, &volume::find(access, &volume).await?, snapshot).await };
        match found.await {
            Ok(found) => volume = found.volume,
            // Opening the session waits for the master.
            Err(
                CloneError::Volume(VolumeError::Unavailable)
                | CloneError::Snapshot(SnapshotError::Unavailable),
            ) => {}
            Err(error) => {
                let context = format!("cannot mount a snapshot of --volume {volume}");
                return Err(anyhow::Error::from(error).context(context));
            }
        }
    }
    Ok(ClientConfig {
        volume,
        read_only: options.read_only,
        write_back_bytes_max: WRITE_BACK_BYTES_MAX,
    })
}

/// The first worker's client, the volume's root, and the directory to mount. Later workers inherit the directory.
pub(crate) async fn open(
    options: &MountConfig,
) -> anyhow::Result<(ClusterAccess, ClientHandle, Ino, Ino)> {
    let end = Instant::now() + options.wait;
    let access = match reach(&options.cluster, end).await {
        Err(error @ FindError::NoWaypoint(_)) if stale::is_enabled() => {
            bail!("{error}. If the waypoints are off, name a running node with --node HOST[:PORT]")
        }
        reached => reached?,
    };
    let open = async || open_session(options, &access, end, None).await;
    let (client, root) = client::wait_for_volume(Some(end), open).await?;
    let directory = resolve_subdir(&client, root, options.subdir.as_deref()).await?;
    warn_of_outage(&access, &options.volume).await;
    Ok((access, client, root, directory))
}

/// The mount goes on, because its nodes may be starting too, and the volume's other files can be read.
async fn warn_of_outage(access: &ClusterAccess, name: &str) {
    if stale::is_enabled() || token::installed().is_some() {
        return;
    }
    let outage =
        async { placement::outage(access, volume::find(access, name).await.ok()?.id).await };
    if let Ok(Some(outage)) = tokio::time::timeout(MASTER_DEADLINE, outage).await {
        output::notice(&format!("warning: {outage}"));
    }
}

/// `crashed` has the latest session of the worker that this one follows, and its volume's root.
pub(crate) async fn open_session(
    options: &MountConfig,
    access: &ClusterAccess,
    end: Instant,
    crashed: Option<(SessionId, Ino)>,
) -> anyhow::Result<(ClientHandle, Ino)> {
    let config = client_config(options, access).await?;
    if stale::is_enabled() {
        let volume = stale::find(access, &options.volume, end).await?;
        return Ok(client::open_stale(volume, config).await?);
    }
    let deadline = access.links().deadline(MASTER_DEADLINE);
    let opened = async {
        token::check(access, &config).await?;
        anyhow::Ok(match (&options.snapshot, crashed) {
            (Some(name), _) => client::open_snapshot(access.clone(), config, name.clone()).await?,
            (None, Some((previous, root))) => {
                client::reopen(access.clone(), config, previous, root).await?
            }
            (None, None) => client::open(access.clone(), config).await?,
        })
    };
    let left = end.saturating_duration_since(Instant::now());
    match tokio::time::timeout(deadline.max(left), opened).await {
        Ok(opened) => {
            let opened = opened?;
            access.await_level().await;
            Ok(opened)
        }
        Err(_) => {
            bail!(
                "cannot reach the master; run `polyfs status` for the cause, then try again. Without a quorum, `polyfs mount MOUNTPOINT --stale` reads what the running nodes have"
            )
        }
    }
}

/// Retries until it connects or `end` has passed. Logs the error whenever it changes.
pub(crate) async fn reach(
    address: &ClusterAddress,
    end: Instant,
) -> Result<ClusterAccess, FindError> {
    let mut last_logged = String::new();
    loop {
        let error = match cluster::reach(address.clone()).await {
            denied @ Err(FindError::Denied { .. }) => return denied,
            Err(error) if Instant::now() < end => error.to_string(),
            done => return done,
        };
        if error != last_logged {
            tracing::warn!("waiting: {error}");
            last_logged = error;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// The directory to mount. Symlinks are not followed. On failure the session is closed, so that it cannot block a removal.
async fn resolve_subdir(
    client: &ClientHandle,
    root: Ino,
    subdir: Option<&Path>,
) -> anyhow::Result<Ino> {
    let Some(path) = subdir else {
        return Ok(root);
    };
    let mut dir = root;
    for part in path.components() {
        let Component::Normal(name) = part else {
            continue;
        };
        let (done, outcome) = tokio::sync::oneshot::channel();
        let lookup = Call::Lookup {
            dir,
            name: name.as_bytes().to_vec(),
        };
        client.call(lookup, Box::new(move |outcome| drop(done.send(outcome))));
        dir = match outcome.await? {
            Ok(Reply::Attr(attr)) if attr.kind == FileKind::Directory => attr.ino,
            other => {
                let (done, closed) = tokio::sync::oneshot::channel();
                client.unmount(Box::new(move || done.send(()).unwrap_or(())));
                closed.await?;
                let error = other.err().unwrap_or(FsError::NotDirectory);
                bail!(
                    "cannot mount --subdir {}: {}: {error}",
                    path.display(),
                    name.display()
                );
            }
        };
    }
    Ok(dir)
}
