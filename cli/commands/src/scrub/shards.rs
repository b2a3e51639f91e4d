//! What `polyfs scrub` reports on the shards of sealed blocks.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_connect::checks;
use polyfs_region::audit::Finding;
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::ChunkName;
use serde_json::{Value, json};

use crate::cluster::ClusterAccess;

#[derive(Default)]
pub(super) struct ShardFindings {
    damaged: BTreeMap<NodeId, BTreeSet<ChunkName>>,
    lost: BTreeSet<ChunkName>,
    /// Why the check is incomplete.
    error: Option<String>,
}

impl ShardFindings {
    /// Adds the shards that are missing, or that their holders know to be damaged.
    pub(super) async fn collect(&mut self, access: &ClusterAccess) {
        let report = checks::probe_shards(access.clone()).await;
        self.error = report.as_ref().err().map(ToString::to_string);
        let mut unchecked = Vec::new();
        for finding in report.unwrap_or_default().findings {
            if let Finding::ShardDamaged { chunk, node } = finding {
                self.damaged.entry(node).or_default().insert(chunk);
            } else if let Finding::BlockLost { chunk, .. } = finding {
                self.lost.insert(chunk);
            } else if let Finding::HolderUnreachable { node, shards } = finding {
                unchecked.push(format!("{node} is unreachable, and holds {shards}"));
            }
        }
        if !unchecked.is_empty() {
            self.error = Some(unchecked.join("; "));
        }
    }

    pub(super) fn is_clean(&self) -> bool {
        self.damaged.is_empty() && self.lost.is_empty() && self.error.is_none()
    }

    pub(super) fn annotate_json(&self, mut report: Value) -> Value {
        let damaged = self
            .damaged
            .iter()
            .map(|(node, it)| json!({ "node": node.0, "shards": it.len() }));
        report["damaged_shards"] = damaged.collect();
        report["lost_blocks"] = json!(self.lost.len());
        report["shards_not_checked"] = json!(self.error);
        if !self.is_clean() {
            report["clean"] = json!(false);
        }
        report
    }

    pub(super) fn annotate_text(&self, report: String) -> String {
        if self.is_clean() {
            return report;
        }
        let mut text = report.replace(super::CLEAN, "all replicas are intact");
        for (node, chunks) in &self.damaged {
            text += &format!(
                "\n{} shards on node {node} are missing or damaged; they are rebuilt if their blocks can be read",
                chunks.len()
            );
        }
        if !self.lost.is_empty() {
            text += &format!(
                "\n{} sealed blocks cannot be read; `polyfs fsck` names their files",
                self.lost.len()
            );
        }
        if let Some(error) = &self.error {
            text += &format!("\nshards were not checked: {error}");
        }
        text
    }
}
