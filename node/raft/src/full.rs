//! What is still taken when the disk is full (P10).
//!
//! Owns the list: below the reserve only what frees space, and what others' waiting depends on. Checked where requests
//! arrive, by the leader: what was ordered before is applied everywhere, from the reserve if need be. Owns, too, what the
//! other nodes say of their disks. Deliberately looks at none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_schema::erasure::ErasureOp;
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::{DataOp, RequestBody};
use polyfs_schema::time::Instant;

/// Who has not said again for so long that its disk is full has room, or is gone.
const FULL_FOR: Duration = Duration::from_secs(2);

/// Nodes whose disks are full but for the reserve, as they say themselves.
#[derive(Debug, Default)]
pub struct FullNodes(Mutex<BTreeMap<NodeId, Instant>>);

impl FullNodes {
    /// One has said so.
    pub fn note(&self, node: NodeId, now: Instant) {
        self.0.lock().insert(node, now);
    }

    /// All that have, lately.
    pub fn all(&self, now: Instant) -> BTreeSet<NodeId> {
        let mut full = self.0.lock();
        full.retain(|_, said| now.since(*said) < FULL_FOR);
        full.keys().copied().collect()
    }
}

/// Whether a request is taken below the reserve: deletes, truncates, aborts, ends of sessions, and what they need. Locks
/// are: they take next to nothing, and a delete may wait for one. So is the size of data that was written before.
#[must_use]
pub fn is_taken(body: &RequestBody) -> bool {
    match body {
        RequestBody::MetaQuery(_)
        | RequestBody::DataQuery(_)
        | RequestBody::LeaseDone(_)
        | RequestBody::Txn(_) => true,
        RequestBody::InEra(_, body) | RequestBody::AtSnapshot(_, body) => is_taken(body),
        RequestBody::MetaOp(op) => !op.footprint().needs_space,
        RequestBody::DataOp(op) => match op {
            DataOp::Write { .. }
            | DataOp::Scatter { .. }
            | DataOp::Copy { .. }
            | DataOp::Unshare { .. } => false,
            DataOp::Erasure(op) => !matches!(op, ErasureOp::Unseal { .. }),
            DataOp::Zero { .. }
            | DataOp::RaiseFence { .. }
            | DataOp::Delete { .. }
            | DataOp::DeleteInEras { .. } => true,
        },
    }
}
