//! A node's measurements.

use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_schema::metrics::Histogram;

use crate::node::Node;
pub use crate::node_metrics::{Counters, NodeMetrics, REQUESTS};

/// How long the node's disk took to write and sync each batch of the log.
#[must_use]
pub fn sync_times<R: Runtime>(node: &Node<R>) -> Histogram {
    node.parts.context.log().sync_times()
}

/// The mean of [`sync_times`]; `None` before the first sync.
#[must_use]
pub fn mean_sync_time<R: Runtime>(node: &Node<R>) -> Option<Duration> {
    let times = sync_times(node);
    (times.count() > 0).then(|| times.sum.div_f64(times.count() as f64))
}
