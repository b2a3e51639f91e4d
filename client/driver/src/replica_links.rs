//! Decides which nodes a mount connects to before it has a request for them.
//!
//! It connects to all replicas of the regions that it uses. A failover then needs no handshake, and the handshakes reveal
//! the replicas on this machine.

use std::time::Duration;

use polyfs_access::Access;
use polyfs_collections::SortedSet;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

/// A new mount connects to all nodes of a cluster up to this size, since it will probably use most of them.
const SMALL_CLUSTER_NODES: usize = 8;
/// Replicas that have moved or restarted are connected within this time, if their region is still in use.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Makes the connections of a new mount.
pub(crate) fn connect_at_start<R: Runtime>(access: &Access<R>) {
    access.connect_on_demand();
    let nodes = access.links().addresses();
    if nodes.len() <= SMALL_CLUSTER_NODES {
        for node in nodes.into_keys() {
            access.keep_connected(node);
        }
    }
}

/// The regions whose replicas were connected recently.
#[derive(Default)]
pub(crate) struct ConnectedRegions {
    groups: SortedSet<GroupId>,
    until: Instant,
}

impl ConnectedRegions {
    /// Records the use of a region. Returns whether the caller must connect to its replicas.
    pub(crate) fn note_use(&mut self, now: Instant, group: GroupId) -> bool {
        if now >= self.until {
            self.groups.clear();
            self.until = now + RECHECK_INTERVAL;
        }
        self.groups.insert(group)
    }
}
