//! Opens the client of a stale mount.

use std::sync::Arc;

use futures::channel::oneshot;
use polyfs_client::{Client, ClientConfig, ImportError};
use polyfs_net::runtime::Runtime;
use polyfs_schema::place::Ino;

use super::{ClientHandle, start_on};
use crate::stale::{StaleError, StaleVolume};

/// Opens a read-only client that needs no quorum, and changes nothing on the nodes.
///
/// # Errors
/// When the process stops.
pub async fn open_stale<R: Runtime>(
    volume: Arc<StaleVolume<R>>,
    config: ClientConfig,
) -> Result<(ClientHandle, Ino), StaleError> {
    let (access, (mounted, wait)) = (volume.access().clone(), oneshot::channel());
    let (seed, now) = (access.runtime().random(), access.runtime().now());
    let client = Client::at_snapshot(config, "stale", seed, now);
    let handle = start_on(&access, Some(volume), client, Some(mounted));
    match wait.await {
        Ok(Ok(root)) => Ok((handle, root)),
        _ => Err(StaleError::Stopped),
    }
}

/// [`crate::import_through`] for a client of [`open_stale`].
///
/// # Errors
/// If the record is unreadable or does not match `config`.
pub fn import_stale<R: Runtime>(
    volume: Arc<StaleVolume<R>>,
    config: ClientConfig,
    record: &[u8],
) -> Result<(ClientHandle, Ino), ImportError> {
    let access = volume.access().clone();
    let (seed, now) = (access.runtime().random(), access.runtime().now());
    let (client, root) = Client::import(config, seed, now, record)?;
    Ok((start_on(&access, Some(volume), client, None), root))
}
