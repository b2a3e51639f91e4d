//! `polyfs mount`: a cluster's filesystem, served by a [`keeper`] and a [`worker`] process (docs/design/mount-keeper.md).
//!
//! This file chooses the role of the process, and opens a worker's client.

mod channel;
mod disk_cache;
mod keeper;
pub(crate) mod kept_secret;
mod pause;
mod process;
pub(crate) mod reload;
mod upgrade;
pub(crate) mod worker;

use std::time::{Duration, Instant};

use anyhow::bail;
use polyfs_client::ClientConfig;
use polyfs_node::client::{self, ClientHandle};
use polyfs_node::find::FindError;
use polyfs_node::volume::clones::CloneError;
use polyfs_node::volume::{self, history};
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::volume::VolumeError;

use crate::arguments::{Cluster, Mount};
use crate::cluster::Reached;
use crate::{background, cluster, up};

/// A master that does not answer by then is not there.
const MASTER_DEADLINE: Duration = Duration::from_secs(4);

/// Between two tries.
const PAUSE: Duration = Duration::from_millis(500);

/// Whether this process only starts the one that serves.
pub(crate) fn goes_to_background(options: &Mount) -> bool {
    options.daemon && !background::is_child() && !worker::is_worker()
}

/// Runs until told to stop, or until it is mounted when it goes on in the background.
pub(crate) fn run(options: &Mount) -> anyhow::Result<()> {
    if worker::is_worker() {
        return worker::run(options);
    }
    if goes_to_background(options) {
        return background::start();
    }
    if background::is_child() {
        background::stay_with_parent()?;
    }
    // What is wrong with the mountpoint is said before anybody is looked for.
    polyfs_fuse::check(&options.mountpoint)?;
    disk_cache::check(options)?;
    keeper::run(options)
}

/// A snapshot from before a restore is mounted from the volume that the restore replaced, which a token cannot look up.
async fn client_config(options: &Mount, access: &Reached) -> anyhow::Result<ClientConfig> {
    let mut volume = options.tree.volume().to_owned();
    if let Some(snapshot) = &options.tree.snapshot
        && crate::token::installed().is_none()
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
        ..up::client_config(options.read_only)
    })
}

/// The first worker's client, the volume's root, and the directory to mount. Later workers inherit the directory.
async fn open(options: &Mount) -> anyhow::Result<(Reached, ClientHandle, Ino, Ino)> {
    let end = Instant::now() + options.wait;
    let access = reach(&options.cluster, end).await?;
    let (client, root) = open_session(options, &access, end).await?;
    let directory = crate::volume::resolve_subdir(&client, root, &options.tree).await?;
    Ok((access, client, root, directory))
}

async fn open_session(
    options: &Mount,
    access: &Reached,
    end: Instant,
) -> anyhow::Result<(ClientHandle, Ino)> {
    let config = client_config(options, access).await?;
    let deadline = access.links().deadline(MASTER_DEADLINE);
    let opened = async {
        crate::token::check(access, &config).await?;
        anyhow::Ok(match &options.tree.snapshot {
            Some(name) => client::open_snapshot(access.clone(), config, name).await?,
            None => client::open_through(access.clone(), config).await?,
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
            bail!("cannot reach the master; run `polyfs status` for the cause, then try again")
        }
    }
}

/// Tries until somebody answers or the time is over; says why it waits, and again when that changes.
async fn reach(named: &Cluster, end: Instant) -> Result<Reached, FindError> {
    let mut told = String::new();
    loop {
        let error = match cluster::reach(named).await {
            denied @ Err(FindError::Denied { .. }) => return denied,
            Err(error) if Instant::now() < end => error.to_string(),
            done => return done,
        };
        if error != told {
            tracing::warn!("waiting: {error}");
            told = error;
        }
        tokio::time::sleep(PAUSE).await;
    }
}
