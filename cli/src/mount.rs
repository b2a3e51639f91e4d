//! `polyfs mount`: a cluster's filesystem in a process of its own.
//!
//! Owns the order of coming up. How it goes into the background is [`background`]'s.

use std::time::{Duration, Instant};

use anyhow::bail;
use polyfs_core::place::Ino;
use polyfs_node::client::{self, ClientHandle};
use polyfs_node::find::FindError;

use crate::arguments::{Cluster, Mount};
use crate::cluster::Reached;
use crate::{background, cluster, signals, up};

/// A master that does not answer by then is not there.
const MASTER_DEADLINE: Duration = Duration::from_secs(4);

/// Between two tries.
const PAUSE: Duration = Duration::from_millis(500);

/// Whether this process only starts the one that serves.
pub(crate) fn goes_to_background(options: &Mount) -> bool {
    options.daemon && !background::is_child()
}

/// Runs until told to stop, or until it is mounted when it goes on in the background.
pub(crate) fn run(options: &Mount) -> anyhow::Result<()> {
    if goes_to_background(options) {
        return background::start();
    }
    if background::is_child() {
        background::stay_with_parent()?;
    }
    // What is wrong with the mountpoint is said before anybody is looked for.
    polyfs_fuse::check(&options.mountpoint)?;
    cluster::block_on(mount(options))
}

async fn mount(options: &Mount) -> anyhow::Result<()> {
    let mut end = signals::end()?;
    let (client, root) = tokio::select! {
        biased;
        () = end.wait() => return Ok(()),
        opened = open(options) => opened?,
    };
    options.mounting.apply(&client);
    let mounted = up::mount(client, root, &options.mountpoint, options.read_only).await?;
    if background::is_child() {
        background::let_go()?;
    }
    up::serve(mounted, std::future::pending(), &mut end).await?;
    Ok(())
}

async fn open(options: &Mount) -> anyhow::Result<(ClientHandle, Ino)> {
    let end = Instant::now() + options.wait;
    let access = reach(&options.cluster, end).await?;
    let config = up::client_config(options.read_only);
    let deadline = access.links().deadline(MASTER_DEADLINE);
    let opened = client::open_through(access.clone(), config);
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
