//! Runs the waypoint service.

use std::sync::Arc;

use futures::future::LocalBoxFuture;
use polyfs_runtime_tokio::{TokioDir, TokioRuntime};
use polyfs_server::waypoint;
pub use polyfs_server::waypoint::WaypointError;

/// Starts a waypoint at `listen`, and resolves to the bound address. `state` is the directory and name of its state file.
#[inline(never)]
pub fn serve<'a>(
    runtime: &'a TokioRuntime,
    listen: &'a str,
    state: Option<(Arc<TokioDir>, String)>,
) -> LocalBoxFuture<'a, Result<String, WaypointError>> {
    Box::pin(waypoint::serve(runtime, listen, state))
}
