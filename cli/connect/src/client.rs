//! Opens filesystem clients. The client driver is instantiated here and nowhere else.

use futures::future::LocalBoxFuture;
use polyfs_client::{ClientConfig, ImportError};
use polyfs_driver::{ClientHandle, OpenClientError};
use polyfs_schema::place::Ino;

use crate::cluster::ClusterAccess;

/// Resolves to a client and the root directory of its volume.
pub type Opening = LocalBoxFuture<'static, Result<(ClientHandle, Ino), OpenClientError>>;

/// Opens a session on a volume.
#[inline(never)]
pub fn open(access: ClusterAccess, config: ClientConfig) -> Opening {
    Box::pin(polyfs_driver::open_through(access, config))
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
