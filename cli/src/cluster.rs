//! Reaching a cluster from a process that is no node of it.
//!
//! Owns the executor of such a process and what it is told on the command line. How a cluster is found is node's.

use std::time::Duration;

use polyfs_node::access::Access;
use polyfs_node::find::{FindError, Finder};
use polyfs_node::runtime::NetError;
use polyfs_node::waypoint::{self, AskError};
use polyfs_runtime_tokio::{TokioRuntime, avoidable_delays, wait_for_lookups};
use polyfs_schema::waypoint::Request;

use crate::arguments::Cluster;
use crate::open_files;

/// A cluster as such a process reaches it.
pub(crate) type Reached = Access<TokioRuntime>;

/// Where `polyfs up` can be asked by this machine's other commands, and where these look when nothing is named.
pub(crate) const HERE: &str = "127.0.0.1:7790";

/// How long a failed search waits for name lookups that are still in flight.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);

/// Finds the cluster that was named, else the one that `polyfs up` runs here.
pub(crate) async fn reach(named: &Cluster) -> Result<Reached, FindError> {
    let runtime = TokioRuntime::new();
    let finder = if !named.node.is_empty() {
        Finder::nodes(runtime.clone(), named.node.clone())
    } else if named.waypoint.is_empty() && is_up(&runtime).await {
        Finder::waypoints(runtime.clone(), vec![HERE.to_owned()])
    } else {
        Finder::waypoints(runtime.clone(), named.waypoint.clone())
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
    let asked = waypoint::ask(runtime, HERE, Request::Where);
    matches!(asked.await, Ok(_) | Err(AskError::Net(NetError::Denied(_))))
}

/// Runs `work` on an executor of one thread.
pub(crate) fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    open_files::raise_limit();
    let executor = polyfs_runtime_tokio::executor()?;
    let result = executor.block_on(work);
    executor.shutdown_timeout(Duration::from_secs(1));
    result
}
