//! What `polyfs scrub` reports on the shards of sealed blocks.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use polyfs_access::erasure::shards::ShardClient;
use polyfs_connect::checks;
use polyfs_region::audit::Finding;
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::ChunkName;

use crate::cluster::ClusterAccess;

#[derive(Default)]
pub(super) struct ShardFindings {
    damaged: BTreeMap<NodeId, BTreeSet<ChunkName>>,
    /// What each node's own pass has found. Those shards may be rebuilt before they can be listed.
    counted: BTreeMap<NodeId, u64>,
    pub(super) lost: BTreeSet<ChunkName>,
    /// Why the check is incomplete.
    pub(super) error: Option<String>,
}

impl ShardFindings {
    /// Adds the shards that are missing, or that their holders know to be damaged.
    pub(super) async fn collect(&mut self, access: &ClusterAccess) {
        match checks::probe_available_shards(access.clone()).await {
            Ok((report, skipped)) => {
                self.add(Ok(report.findings));
                if !skipped.is_empty() {
                    let why = format!("{} regions are unavailable", skipped.len());
                    self.error.get_or_insert(why);
                }
            }
            Err(error) => self.add(Err(error.to_string())),
        }
    }

    fn add(&mut self, listing: Result<Vec<Finding>, String>) {
        let mut error = listing.as_ref().err().cloned();
        let mut unchecked = Vec::new();
        for finding in listing.unwrap_or_default() {
            if let Finding::ShardDamaged { chunk, node } = finding {
                self.damaged.entry(node).or_default().insert(chunk);
            } else if let Finding::BlockLost { chunk, .. } = finding {
                self.lost.insert(chunk);
            } else if let Finding::HolderUnreachable { node, shards } = finding {
                unchecked.push(format!("{node} is unreachable, and holds {shards}"));
            }
        }
        if !unchecked.is_empty() {
            error = Some(unchecked.join("; "));
        }
        // A shard that an earlier listing missed may have been rebuilt since.
        self.error = error.or(self.error.take());
    }

    /// Adds the counts of these nodes, which have finished their passes.
    pub(super) async fn count(&mut self, access: &ClusterAccess, nodes: &[NodeId]) {
        let client = ShardClient::new(access.clone());
        let counts = join_all(nodes.iter().map(|node| client.scrub_damage(*node))).await;
        for (node, count) in nodes.iter().zip(counts) {
            match count {
                Ok(0) => {}
                Ok(shards) => drop(self.counted.insert(*node, shards)),
                Err(_) => drop(
                    self.error
                        .get_or_insert_with(|| format!("{node} is unreachable")),
                ),
            }
        }
    }

    /// The least number of bad shards on each node that has any.
    pub(super) fn bad_shards(&self) -> BTreeMap<NodeId, u64> {
        let mut all = self.counted.clone();
        for (node, chunks) in &self.damaged {
            let shards = all.entry(*node).or_default();
            *shards = (*shards).max(chunks.len() as u64);
        }
        all
    }

    pub(super) fn is_clean(&self) -> bool {
        self.bad_shards().is_empty() && self.lost.is_empty() && self.error.is_none()
    }

    pub(super) fn annotate_text(&self, report: String) -> String {
        if self.is_clean() {
            return report;
        }
        let mut text = report.replace(super::CLEAN, "all replicas are intact");
        for (node, shards) in self.bad_shards() {
            text += &format!(
                "\n{shards} shards on node {node} are missing or damaged; they are rebuilt if their blocks can be read"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clean_listing_does_not_make_up_for_an_incomplete_one() {
        let unreachable = Finding::HolderUnreachable {
            node: NodeId(2),
            shards: 3,
        };
        for first in [Err("no master".to_owned()), Ok(vec![unreachable])] {
            let mut findings = ShardFindings::default();
            findings.add(Ok(Vec::new()));
            assert!(findings.is_clean());
            findings.add(first);
            findings.add(Ok(Vec::new()));
            assert!(!findings.is_clean());
        }
    }
}
