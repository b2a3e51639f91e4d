//! The sealed blocks in `polyfs status`.

use polyfs_access::shard_health;
use polyfs_access::status::Known;
use polyfs_cli_support::format::bytes;
use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Level;
use polyfs_schema::shard_health::ErasureStatus;
use serde_json::{Value, json};

use crate::cluster::ClusterAccess;

/// `None` without a master, or if the cluster has never used erasure coding.
#[derive(Default)]
pub(crate) struct SealedBlocks(Option<ErasureStatus>);

impl SealedBlocks {
    pub(crate) async fn fetch(access: &ClusterAccess, known: &Known) -> Self {
        match known {
            Known::Cluster(status) if status.level.current >= Level::ERASURE => {
                Self(shard_health::status(access).await)
            }
            Known::Cluster(_) | Known::Headless(_) => Self(None),
        }
    }

    /// Adds the blocks to both forms of a status.
    pub(crate) fn annotate(&self, (mut json, text): (Value, String)) -> (Value, String) {
        let Some(status) = &self.0 else {
            return (json, text);
        };
        json["erasure"] = json!({
            "blocks": status.blocks,
            "sealed_bytes": status.sealed_bytes,
            "stored_bytes": status.stored_bytes,
            "degraded_blocks": status.degraded_blocks,
            "lost_blocks": status.lost_blocks,
            "unreported_regions": status.unreported_regions,
            "fault_tolerance": status.fault_tolerance(),
            "block_tolerance": status.block_tolerance,
            "group_tolerance": status.group_tolerance,
        });
        for node in json["nodes"].as_array_mut().into_iter().flatten() {
            let shards = node["id"].as_u64().map(|id| status.shards_on(NodeId(id)));
            node["shards"] = json!(shards);
        }
        (json, text + &to_text(status))
    }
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
        let plain = (
            json!({ "nodes": [{ "id": 1 }, { "id": 2 }] }),
            String::new(),
        );
        assert_eq!(SealedBlocks(None).annotate(plain.clone()), plain);
        let status = ErasureStatus {
            shards: [(NodeId(2), 7)].into(),
            block_tolerance: Some(2),
            group_tolerance: 1,
            ..ErasureStatus::default()
        };
        let (json, text) = SealedBlocks(Some(status)).annotate(plain);
        assert_eq!(json["erasure"]["fault_tolerance"], 1);
        assert_eq!(json["nodes"][1]["shards"], 7);
        assert!(
            text.contains("1 node, limited by the Raft groups"),
            "{text}"
        );
    }
}
