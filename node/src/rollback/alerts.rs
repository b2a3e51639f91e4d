//! What a node reports about rollbacks, and how status words it.

use polyfs_core::ids::NodeId;
use serde::{Deserialize, Serialize};

/// The conditions on one node that an operator must know of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alerts {
    /// Replicas that wait to catch up after this node's rollback.
    pub(super) held: usize,
    /// Replicas that are set aside.
    pub(super) set_aside: usize,
    /// Whether a replica is refusing its leader.
    pub(super) refuses_leader: bool,
}

impl Alerts {
    pub(super) fn sentences(self, node: NodeId) -> impl Iterator<Item = String> {
        let Self {
            held,
            set_aside,
            refuses_leader,
        } = self;
        let held = (held > 0).then(|| format!(
            "node {node} was rolled back and has lost writes that it acknowledged: {held} of its replicas wait to catch up; start all other nodes"
        ));
        let refuses = refuses_leader.then(|| format!(
            "node {node} has replicas that diverged from their leaders after a rollback: if this lasts, stop the node that was restored from a snapshot"
        ));
        let set_aside = (set_aside > 0).then(|| format!(
            "node {node} has set aside {set_aside} diverged replicas, which may hold acknowledged writes that the cluster lost in a rollback; they are replaced automatically. \
             To copy their files, stop the node and run `polyfs salvage --set-aside --data DIR --to OUT`. To delete them and free the space, run `polyfs node release {node}`"
        ));
        [held, refuses, set_aside].into_iter().flatten()
    }
}
