//! A node's measurements.

use polyfs_net::runtime::Runtime;
use polyfs_schema::metrics::Histogram;

use crate::node::Node;
pub use crate::node_metrics::{Counters, NodeMetrics, REQUESTS};

/// How long the node's disk took to write and sync each batch of the log.
#[must_use]
pub fn sync_times<R: Runtime>(node: &Node<R>) -> Histogram {
    node.parts.context.log().sync_times()
}
