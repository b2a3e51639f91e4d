//! Opens filesystem clients. The client driver is instantiated here and nowhere else.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use polyfs_client::{ClientConfig, ImportError};
use polyfs_driver::{ClientHandle, OpenClientError, StaleError};
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::place::Ino;

use crate::cluster::ClusterAccess;

/// How often a waiting writer asks for an exclusive volume.
const HELD_INTERVAL: Duration = Duration::from_millis(250);
/// How much longer a writer waits for one that has already ended. All regions normally record that within a second.
const ENDING_GRACE: Duration = Duration::from_secs(8);

/// Resolves to a client and the root directory of its volume.
pub type Opening = LocalBoxFuture<'static, Result<(ClientHandle, Ino), OpenClientError>>;

/// Opens a session on a volume.
#[inline(never)]
pub fn open(access: ClusterAccess, config: ClientConfig) -> Opening {
    Box::pin(polyfs_driver::open_through(access, config))
}

/// Opens a session for a mount whose client has crashed. See [`polyfs_driver::reopen_through`].
#[inline(never)]
pub fn reopen(
    access: ClusterAccess,
    config: ClientConfig,
    previous: SessionId,
    root: Ino,
) -> Opening {
    Box::pin(polyfs_driver::reopen_through(
        access, config, previous, root,
    ))
}

/// Repeats `open` while it fails with [`OpenClientError::Held`], until `end` if there is one. Logs each new holder.
///
/// It waits longer for a holder that the master cannot name yet, which either renews its session or loses the volume.
pub async fn wait_for_volume<T>(
    end: Option<Instant>,
    mut open: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut logged = None;
    loop {
        let error = match open().await {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let Some(OpenClientError::Held {
            host, is_ending, ..
        }) = error.downcast_ref()
        else {
            return Err(error);
        };
        let is_named = !host.is_empty();
        let grace = match (is_named, *is_ending) {
            (false, _) => SESSION_TERM + ENDING_GRACE,
            (true, true) => ENDING_GRACE,
            (true, false) => Duration::ZERO,
        };
        if end.is_some_and(|end| Instant::now() >= end + grace) {
            return Err(error);
        }
        if is_named && !*is_ending && logged.replace(host.clone()).as_ref() != Some(host) {
            tracing::warn!("waiting: {error}");
        }
        tokio::time::sleep(HELD_INTERVAL).await;
    }
}

/// Opens a read-only session on the snapshot `name` of a volume.
#[inline(never)]
pub fn open_snapshot(access: ClusterAccess, config: ClientConfig, name: String) -> Opening {
    Box::pin(async move { polyfs_driver::open_snapshot(access, config, &name).await })
}

/// Resumes the session of a suspended client from its exported `record`.
#[inline(never)]
pub fn import(
    access: ClusterAccess,
    config: ClientConfig,
    record: &[u8],
) -> Result<(ClientHandle, Ino), ImportError> {
    polyfs_driver::import_through(access, config, record)
}

/// Creates the client that commits a crashed one's deferred changes. See [`polyfs_driver::rescue_through`].
#[inline(never)]
pub fn rescue(
    access: &ClusterAccess,
    config: ClientConfig,
    records: &[Vec<u8>],
) -> Result<ClientHandle, ImportError> {
    polyfs_driver::rescue_through(access, config, records)
}

/// A volume as the reachable nodes have it.
pub type StaleVolume = Arc<polyfs_driver::StaleVolume<TokioRuntime>>;

/// Finds a volume without a master.
#[inline(never)]
pub fn find_stale(
    access: ClusterAccess,
    name: String,
) -> LocalBoxFuture<'static, Result<StaleVolume, StaleError>> {
    Box::pin(polyfs_driver::StaleVolume::find(access, name))
}

/// Opens the client of a stale mount.
#[inline(never)]
pub fn open_stale(
    volume: StaleVolume,
    config: ClientConfig,
) -> LocalBoxFuture<'static, Result<(ClientHandle, Ino), StaleError>> {
    Box::pin(polyfs_driver::open_stale(volume, config))
}

/// [`import`] for a stale mount.
#[inline(never)]
pub fn import_stale(
    volume: StaleVolume,
    config: ClientConfig,
    record: &[u8],
) -> Result<(ClientHandle, Ino), ImportError> {
    polyfs_driver::import_stale(volume, config, record)
}
