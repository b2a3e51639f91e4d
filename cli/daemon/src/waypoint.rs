//! Runs the waypoint service.

use std::path::Path;
use std::sync::Arc;

use futures::future::LocalBoxFuture;
use polyfs_runtime_tokio::{TokioDir, TokioRuntime};
use polyfs_server::waypoint;
pub use polyfs_server::waypoint::WaypointError;

use crate::credentials;

/// Starts a waypoint at `listen`, and resolves to the bound address. `state` is the directory and name of its state file.
#[inline(never)]
pub fn serve<'a>(
    runtime: &'a TokioRuntime,
    listen: &'a str,
    state: Option<(Arc<TokioDir>, String)>,
) -> LocalBoxFuture<'a, Result<String, WaypointError>> {
    Box::pin(waypoint::serve(runtime, listen, state))
}

/// Applies and maintains the files beside `state_file` that record whether the waypoint requires a secret.
pub fn persist_tls_mode(state_file: &Path) -> anyhow::Result<()> {
    credentials::persist_mode(|marker| state_file.with_added_extension(marker))
}
