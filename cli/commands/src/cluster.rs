//! Connects to the cluster that the command line names.

pub(crate) mod admin;
pub(crate) mod hosts;
pub(crate) mod node_names;
pub(crate) mod rejection;
pub(crate) mod tolerance;

use polyfs_command_line::Cluster;
pub(crate) use polyfs_connect::cluster::ClusterAccess;
use polyfs_connect::cluster::{self, ClusterAddress};
pub(crate) use polyfs_connect::executor::block_on;
use polyfs_net::find::FindError;

pub(crate) fn address(flags: &Cluster) -> ClusterAddress {
    ClusterAddress {
        waypoints: flags.waypoint.clone(),
        nodes: flags.node.clone(),
    }
}

/// Without flags, connects to the cluster that `polyfs up` runs on this machine.
pub(crate) async fn reach(flags: &Cluster) -> Result<ClusterAccess, FindError> {
    cluster::reach(address(flags)).await
}

/// A task of this process. Dropping it ends that.
pub(crate) struct Background(tokio::task::AbortHandle);

impl Background {
    pub(crate) fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::runtime::Handle::current().spawn(work).abort_handle())
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.0.abort();
    }
}
