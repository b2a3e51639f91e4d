//! Opens a client that reads a snapshot.

use futures::channel::oneshot;
use polyfs_access::Access;
use polyfs_client::{Client, ClientConfig};
use polyfs_net::runtime::Runtime;
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::volume::check_name;

use super::{ClientHandle, OpenClientError, start};

/// Opens a read-only client of the snapshot `name` of the configured volume. The snapshot cannot be removed meanwhile.
///
/// # Errors
/// When there is no such volume or snapshot, or the process stops.
pub async fn open_snapshot<R: Runtime>(
    access: Access<R>,
    config: ClientConfig,
    name: &str,
) -> Result<(ClientHandle, Ino), OpenClientError> {
    check_name(name).map_err(|_| SnapshotError::InvalidName)?;
    let runtime = access.runtime();
    let (volume, (mounted, wait)) = (config.volume.clone(), oneshot::channel());
    let client = Client::at_snapshot(config, name, runtime.random(), runtime.now());
    let handle = start(&access, client, Some(mounted));
    match wait.await {
        Ok(Ok(root)) => Ok((handle, root)),
        Ok(Err(refused)) if refused == volume.as_bytes() => Err(OpenClientError::NoVolume(volume)),
        Ok(Err(_)) => Err(SnapshotError::NotFound(name.into()).into()),
        Err(oneshot::Canceled) => Err(OpenClientError::Stopped),
    }
}
