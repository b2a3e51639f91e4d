//! Finds a cluster and connects to it, from a process that is not one of its nodes.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use polyfs_access::Access;
use polyfs_net::find::{FindError, Finder};
use polyfs_net::runtime::NetError;
use polyfs_net::waypoint::{self, AskError};
use polyfs_runtime_tokio::{TokioRuntime, avoidable_delays, wait_for_lookups};
use polyfs_schema::waypoint::Request;

/// This process's connections to a cluster.
pub type ClusterAccess = Access<TokioRuntime>;

/// The default waypoint of `polyfs up`. Other commands try it when no cluster is named.
pub const LOCAL_WAYPOINT: &str = "127.0.0.1:7790";

/// How long a failed search waits for name lookups that are still in flight.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);

/// Where to look for a cluster.
#[derive(Clone, Debug)]
pub struct ClusterAddress {
    /// The addresses of waypoints.
    pub waypoints: Vec<String>,
    /// The addresses of nodes. They take precedence over `waypoints`.
    pub nodes: Vec<String>,
}

/// Connects to the cluster at `address`. If that is empty, connects to the one that `polyfs up` runs on this machine.
#[inline(never)]
pub fn reach(address: ClusterAddress) -> LocalBoxFuture<'static, Result<ClusterAccess, FindError>> {
    Box::pin(async move { find(&address).await })
}

async fn find(address: &ClusterAddress) -> Result<ClusterAccess, FindError> {
    let runtime = TokioRuntime::new();
    let finder = if !address.nodes.is_empty() {
        Finder::nodes(runtime.clone(), address.nodes.clone())
    } else if address.waypoints.is_empty() && is_up(&runtime).await {
        Finder::waypoints(runtime.clone(), vec![LOCAL_WAYPOINT.to_owned()])
    } else {
        Finder::waypoints(runtime.clone(), address.waypoints.clone())
    };
    loop {
        let known = avoidable_delays();
        let error = match Access::outside(runtime.clone(), finder.clone()).await {
            Err(
                error @ (FindError::NoWaypoint(_)
                | FindError::NoNode(_)
                | FindError::NoMember { .. }),
            ) => error,
            result => return result,
        };
        // A slow lookup or a dead address may have used up the search's time. Each retry needs a new one, so the loop ends.
        wait_for_lookups(LOOKUP_TIMEOUT).await;
        if avoidable_delays() <= known {
            return Err(error);
        }
    }
}

async fn is_up(runtime: &TokioRuntime) -> bool {
    let response = waypoint::ask(runtime, LOCAL_WAYPOINT, Request::Where);
    matches!(
        response.await,
        Ok(_) | Err(AskError::Net(NetError::Denied(_)))
    )
}
