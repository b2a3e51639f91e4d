//! Ends a service whose secret the cluster no longer accepts. If it kept retrying, its supervisor would show it as healthy.

use std::time::Duration;

use polyfs_cli_support::output;
use polyfs_command_line::Cluster;
use polyfs_connect::cluster::{ClusterAddress, LOCAL_WAYPOINT};
use polyfs_net::find::{FindError, Finder};
use polyfs_runtime_tokio::TokioRuntime;

use crate::cluster;

const INTERVAL: Duration = Duration::from_secs(10);
/// The process may be about to reread its secret file.
const CONFIRM_AFTER: Duration = Duration::from_secs(3);

/// Completes when the cluster has rejected this process twice in a row.
pub(crate) async fn wait(address: ClusterAddress) -> FindError {
    let runtime = TokioRuntime::new();
    let finder = match address {
        ClusterAddress { nodes, .. } if !nodes.is_empty() => Finder::nodes(runtime, nodes),
        it if it.waypoints.is_empty() => Finder::waypoints(runtime, vec![LOCAL_WAYPOINT.into()]),
        it => Finder::waypoints(runtime, it.waypoints),
    };
    let mut was_denied = false;
    loop {
        tokio::time::sleep(if was_denied { CONFIRM_AFTER } else { INTERVAL }).await;
        match finder.find().await {
            Err(error @ FindError::Denied { .. }) if was_denied => return error,
            result => was_denied = matches!(result, Err(FindError::Denied { .. })),
        }
    }
}

/// Exits with 1 after [`wait`]. It is for blocking code that can be killed at any point.
pub(crate) fn exit_in_background(flags: &Cluster) -> anyhow::Result<()> {
    let address = cluster::address(flags);
    let executor = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    std::thread::Builder::new()
        .name("rejection".into())
        .spawn(move || {
            let _ = output::fail(&executor.block_on(wait(address)).into());
            std::process::exit(1);
        })?;
    Ok(())
}
