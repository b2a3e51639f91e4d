//! Turns the measurements of connections into the client's input.

use polyfs_access::Access;
use polyfs_client::LinkSample;
use polyfs_net::runtime::Runtime;

/// Measurements of the live connections, each with its bulk bytes received. For the node of this process, those to its
/// peers count.
pub(crate) fn link_samples<R: Runtime>(access: &Access<R>) -> Vec<(LinkSample, u64)> {
    let links = access.links();
    let sample = |node| {
        let stats = links.stats(node)?;
        let sample = LinkSample {
            node,
            round_trip: stats.round_trip,
            transferred: stats.transferred,
        };
        Some((sample, links.received(Some(node))))
    };
    let mut samples: Vec<_> = links.addresses().into_keys().filter_map(sample).collect();
    if let Some(node) = access.local_node() {
        let sample = LinkSample {
            node,
            round_trip: links.round_trip(),
            transferred: links.transferred(),
        };
        samples.push((sample, links.received(None)));
    }
    samples
}
