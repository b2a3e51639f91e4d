//! The sealed blocks in `polyfs status`.

use polyfs_access::erasure::health;
use polyfs_access::status::ClusterView;
use polyfs_cli_support::format::bytes;
use polyfs_schema::ids::NodeId;
use polyfs_schema::shard_health::ErasureStatus;
use serde::Serialize;

use crate::cluster::ClusterAccess;

/// `None` without a master, or if the cluster has never used erasure coding.
#[derive(Default)]
pub(crate) struct SealedBlocks(pub(crate) Option<ErasureStatus>);

impl SealedBlocks {
    pub(crate) async fn fetch(access: &ClusterAccess, known: &ClusterView) -> Self {
        match known {
            ClusterView::Cluster(_) => Self(health::status(access).await),
            ClusterView::Headless(_) => Self(None),
        }
    }

    pub(crate) fn summary(&self) -> Option<ErasureSummary> {
        self.0.as_ref().map(|status| ErasureSummary {
            blocks: status.blocks,
            sealed_bytes: status.sealed_bytes,
            stored_bytes: status.stored_bytes,
            degraded_blocks: status.degraded_blocks,
            lost_blocks: status.lost_blocks,
            unreported_regions: status.unreported_regions,
            fault_tolerance: status.fault_tolerance(),
            block_tolerance: status.block_tolerance,
            group_tolerance: status.group_tolerance,
        })
    }

    pub(crate) fn shards_on(&self, node: NodeId) -> Option<u64> {
        self.0.as_ref().map(|status| status.shards_on(node))
    }

    /// The lines of `polyfs status`, each after a newline. `has_unreplicated` is whether some volume has one replica.
    pub(crate) fn to_text(&self, has_unreplicated: bool) -> String {
        match &self.0 {
            Some(status) if has_unreplicated => {
                to_text(status) + "; none for volumes with one replica"
            }
            Some(status) => to_text(status),
            None => String::new(),
        }
    }
}

/// `erasure` in `polyfs status --json`.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct ErasureSummary {
    blocks: u64,
    sealed_bytes: u64,
    stored_bytes: u64,
    degraded_blocks: u64,
    lost_blocks: u64,
    unreported_regions: u64,
    fault_tolerance: usize,
    block_tolerance: Option<usize>,
    group_tolerance: usize,
}

fn to_text(status: &ErasureStatus) -> String {
    let mut text = format!(
        "\nsealed: {} in {} blocks, stored as {}; {} degraded, {} lost",
        bytes(status.sealed_bytes),
        status.blocks,
        bytes(status.stored_bytes),
        status.degraded_blocks,
        status.lost_blocks
    );
    if status.unreported_regions > 0 {
        text += &format!("; {} regions not counted yet", status.unreported_regions);
    }
    let shards: Vec<_> = status
        .shards
        .iter()
        .map(|(node, count)| format!("{count} on {node}"))
        .collect();
    if !shards.is_empty() {
        text += &format!("\nshards: {}", shards.join(", "));
    }
    text += &match status.fault_tolerance() {
        1 => "\nfault tolerance: 1 node".to_owned(),
        count => format!("\nfault tolerance: {count} nodes"),
    };
    match status.block_tolerance {
        Some(blocks) if blocks > status.group_tolerance => {
            text + &format!(
                ", limited by the Raft groups (sealed blocks tolerate {blocks}; a group needs {} healthy replicas for that)",
                2 * blocks + 1
            )
        }
        Some(blocks) if blocks < status.group_tolerance => text + ", limited by sealed blocks",
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_raft_groups_limit_the_fault_tolerance() {
        let none = SealedBlocks(None);
        assert!(none.summary().is_none() && none.to_text(true).is_empty());
        assert_eq!(none.shards_on(NodeId(2)), None);
        let status = ErasureStatus {
            shards: [(NodeId(2), 7)].into(),
            block_tolerance: Some(2),
            group_tolerance: 1,
            ..ErasureStatus::default()
        };
        let blocks = SealedBlocks(Some(status));
        assert_eq!(blocks.summary().unwrap().fault_tolerance, 1);
        assert_eq!(blocks.shards_on(NodeId(2)), Some(7));
        let text = blocks.to_text(false);
        assert_eq!(
            blocks.to_text(true),
            format!("{text}; none for volumes with one replica")
        );
        assert!(
            text.contains("1 node, limited by the Raft groups"),
            "{text}"
        );
    }
}
