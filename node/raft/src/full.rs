//! The requests that are still accepted when the disk is full (P10).
//!
//! Below the reserve, a leader accepts only requests that free space or that other requests wait for. Entries already
//! in the log are applied everywhere, from the reserve if necessary. This module also tracks which peers report a full
//! disk.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_collections::{CompactCollect as _, SortedMap};
use polyfs_schema::erasure::ErasureOp;
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::{DataOp, RequestBody};
use polyfs_schema::time::Instant;

/// A node that has not repeated its report for this long has space again, or is down.
const FULL_FOR: Duration = Duration::from_secs(2);

/// The nodes that report a disk that is full except for the reserve.
#[derive(Debug, Default)]
pub struct FullNodes(Mutex<SortedMap<NodeId, Instant>>);

impl FullNodes {
    /// Records a node's report.
    pub fn note(&self, node: NodeId, now: Instant) {
        self.0.lock().insert(node, now);
    }

    /// The nodes with a recent report.
    pub fn all(&self, now: Instant) -> BTreeSet<NodeId> {
        let mut full = self.0.lock();
        full.retain(|_, said| now.since(*said) < FULL_FOR);
        full.keys().copied().compact_collect()
    }
}

/// Whether a request is accepted below the reserve: deletes, truncates, aborts, the ends of sessions, and what these
/// need. Locks are accepted because they are tiny and a delete may wait for one. So are size updates for data that is
/// already written.
#[must_use]
pub fn is_accepted(body: &RequestBody) -> bool {
    match body {
        RequestBody::MetaQuery(_)
        | RequestBody::DataQuery(_)
        | RequestBody::LeaseDone(_)
        | RequestBody::Txn(_) => true,
        RequestBody::InEra(_, body) | RequestBody::AtSnapshot(_, body) => is_accepted(body),
        RequestBody::MetaOp(op) => !op.footprint().needs_space,
        RequestBody::DataOp(op) => match op {
            DataOp::Write { .. }
            | DataOp::Append { .. }
            | DataOp::Scatter { .. }
            | DataOp::ScatterChunks { .. }
            | DataOp::Copy { .. }
            | DataOp::Unshare { .. } => false,
            DataOp::Erasure(op) => !matches!(op, ErasureOp::Unseal { .. }),
            DataOp::Zero { .. }
            | DataOp::ClearTail { .. }
            | DataOp::RaiseFence { .. }
            | DataOp::Delete { .. }
            | DataOp::DeleteInEras { .. } => true,
        },
    }
}
