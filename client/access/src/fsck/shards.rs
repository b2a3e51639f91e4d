//! Checks that the holders have the shards that the layouts name.
//!
//! A shard counts as missing only if its block has the same layout before and after the probe. A member that does not
//! respond is one finding, however many shards it holds.

use std::time::Duration;

use futures::future::join_all;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_net::runtime::Runtime;
use polyfs_region::audit::Finding;
use polyfs_schema::erasure::{Layout, ShardId};
use polyfs_schema::ids::NodeId;
use polyfs_schema::place::Place;
use polyfs_schema::request::{ChunkName, ChunkState};

use super::reader::Reader;
use super::{FsckError, Progress, ROUNDS, Report};
use crate::Access;
use crate::erasure::shards::ShardClient;
use crate::status::{ClusterView, look};
use crate::volume::erasure;

const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);

type Suspects = SortedMap<ChunkName, (Layout, Vec<Finding>)>;

/// With `verify`, the holders read each shard. Otherwise they report only damage that they already know.
pub(super) async fn check<R: Runtime>(
    reader: &mut Reader<R>,
    verify: bool,
    progress: &(dyn Fn(Progress) + Sync),
    report: &mut Report,
) -> Result<(), FsckError> {
    let Some(status) = erasure::status(&reader.access)
        .await
        .map_err(|_| FsckError::NoMaster)?
    else {
        return Ok(());
    };
    let mut prober = Prober {
        access: reader.access.clone(),
        client: ShardClient::new(reader.access.clone()),
        verify,
        unreachable: SortedSet::new(),
        skipped: SortedMap::new(),
    };
    let mut unchecked = SortedMap::new();
    let (mut suspects, mut done) = (Suspects::new(), 0);
    for round in 0..ROUNDS {
        let (mut earlier, mut cursor) = (std::mem::take(&mut suspects), (Place(0), None));
        while let Some(mut page) = reader.layouts(&mut cursor).await? {
            page.retain(|(chunk, layout)| match earlier.remove(chunk) {
                Some((before, findings)) if before == *layout => {
                    report.findings.extend(findings);
                    false
                }
                suspect => round == 0 || suspect.is_some(),
            });
            progress(Progress {
                stage: "verifying shards",
                done,
                total: Some(status.blocks.max(done)),
            });
            done += page.len() as u64;
            suspects.extend(prober.suspects(page).await);
        }
        // Later rounds repeat some of the first one's shards.
        for (node, shards) in std::mem::take(&mut prober.skipped) {
            unchecked.entry(node).or_insert(shards);
        }
        if suspects.is_empty() {
            break;
        }
    }
    report.unsettled += suspects.len() as u64;
    report
        .findings
        .extend(unreachable_members(&reader.access, unchecked).await);
    Ok(())
}

/// A removed node is no finding: nothing on it is left to check, and repair replaces its shards.
async fn unreachable_members<R: Runtime>(
    access: &Access<R>,
    mut unchecked: SortedMap<NodeId, u64>,
) -> Vec<Finding> {
    if !unchecked.is_empty()
        && let ClusterView::Cluster(status) = look(access).await
    {
        unchecked.retain(|node, _| status.nodes.iter().any(|it| it.id == *node));
    }
    let finding = |(node, shards)| Finding::HolderUnreachable { node, shards };
    unchecked.into_iter().map(finding).collect()
}

struct Prober<R: Runtime> {
    access: Access<R>,
    client: ShardClient<R>,
    verify: bool,
    /// These nodes are not asked again, since each attempt may wait for a timeout.
    unreachable: SortedSet<NodeId>,
    /// The number of shards on each of them in the current round.
    skipped: SortedMap<NodeId, u64>,
}

impl<R: Runtime> Prober<R> {
    async fn probe(&self, node: NodeId, ids: &[ShardId]) -> Option<Vec<ChunkState>> {
        let timeout = self.access.links().deadline(CONTACT_TIMEOUT);
        if !self.access.links().addresses().contains_key(&node) {
            // It may have joined since the last refresh.
            self.access.renew_members().await;
        }
        for _ in 0..2 {
            // Verifying has a long timeout, which a paused node would use up.
            let contact = self.client.probe(node, ids[..1].to_vec(), false);
            if let Some(Ok(_)) = self.access.in_time(timeout, contact).await
                && let Ok(states) = self.client.probe(node, ids.to_vec(), self.verify).await
            {
                return Some(states);
            }
        }
        None
    }

    async fn suspects(&mut self, page: Vec<(ChunkName, Layout)>) -> Suspects {
        let mut by_node: SortedMap<NodeId, Vec<ShardId>> = SortedMap::new();
        for (id, node) in page
            .iter()
            .flat_map(|(chunk, layout)| layout.holders(*chunk))
        {
            by_node.entry(node).or_default().push(id);
        }
        by_node.retain(|node, _| !self.unreachable.contains(node));
        let probes: Vec<_> = by_node
            .iter()
            .map(|(node, ids)| self.probe(*node, ids))
            .collect();
        let (responses, mut states) = (join_all(probes).await, SortedMap::new());
        for ((node, ids), response) in by_node.into_iter().zip(responses) {
            self.unreachable.extend(response.is_none().then_some(node));
            states.extend(ids.into_iter().zip(response.unwrap_or_default()));
        }
        for shard in page.iter().flat_map(|(_, layout)| &layout.shards) {
            if self.unreachable.contains(&shard.node) {
                *self.skipped.entry(shard.node).or_default() += 1;
            }
        }
        let judged = page.into_iter().filter_map(|(chunk, layout)| {
            let findings = judge(chunk, &layout, &states);
            (!findings.is_empty()).then_some((chunk, (layout, findings)))
        });
        judged.collect()
    }
}

/// The findings about one block. `states` lacks the shards of unreachable holders.
fn judge(
    chunk: ChunkName,
    layout: &Layout,
    states: &SortedMap<ShardId, ChunkState>,
) -> Vec<Finding> {
    let (mut findings, mut intact, needed) = (Vec::new(), 0, layout.data_shards);
    for (id, node) in layout.holders(chunk) {
        match states.get(&id) {
            Some(ChunkState::Whole) => intact += 1,
            Some(_) => findings.push(Finding::ShardDamaged { chunk, node }),
            None => {}
        }
    }
    findings.extend((intact < needed).then_some(Finding::BlockLost {
        chunk,
        intact,
        needed,
    }));
    findings
}
