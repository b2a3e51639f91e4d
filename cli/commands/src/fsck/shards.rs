//! What `polyfs fsck` reports on shards that left the cluster with a removed node. They are no finding, and repair replaces them.

use polyfs_access::status::{ClusterView, look};
use polyfs_access::volume::erasure;

use crate::cluster::ClusterAccess;

/// The number of shards that layouts still place on removed nodes.
pub(super) struct RemovedShards(pub(super) u64);

impl RemovedShards {
    /// Zero if the master is unreachable.
    pub(super) async fn count(access: &ClusterAccess) -> Self {
        if let Ok(Some(mut erasure)) = erasure::status(access).await
            && let ClusterView::Cluster(status) = look(access).await
        {
            erasure
                .shards
                .retain(|node, _| status.nodes.iter().all(|it| it.id != *node));
            return Self(erasure.shards.values().sum());
        }
        Self(0)
    }

    pub(super) fn annotate_text(&self, report: String) -> String {
        if self.0 == 0 {
            return report;
        }
        format!(
            "{} shards were on removed nodes and are not rebuilt yet; see `polyfs status`\n{}",
            self.0,
            report.replace("all is well", "0 findings")
        )
    }
}

#[cfg(test)]
mod tests {
    use polyfs_access::fsck::{Coverage, Report};

    use super::*;

    #[test]
    fn all_is_not_well_until_a_removed_nodes_shards_are_rebuilt() {
        let report = || super::super::to_text(&Report::default(), &Coverage::default());
        assert!(
            RemovedShards(0)
                .annotate_text(report())
                .ends_with("all is well")
        );
        let text = RemovedShards(7).annotate_text(report());
        assert!(
            text.starts_with("7 shards") && text.ends_with("0 findings"),
            "{text}"
        );
    }
}
