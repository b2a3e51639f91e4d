//! Runs one [`Task`]. An attempt that fails stays pending until the next scan cancels it.

use bytes::Bytes;
use futures::future::join_all;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_region::erasure::sealed;
use polyfs_region::erasure::{Outcome, Placement, Task};
use polyfs_schema::erasure::{AttemptId, ErasureOp, ErasureReply, Layout, Replacement, ShardId};
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::ChunkName;

use super::leadership::Leadership;

/// Returns the outcome, and the number of blocks that the task was to move.
pub(super) async fn run<R: Runtime>(leader: &Leadership<R>, task: Task) -> (Outcome, usize) {
    let (kind, blocks, changed) = match task {
        Task::Commit(op) => ("commit", 0, change(leader, op, Bytes::new()).await),
        Task::Seal(chunks, placement) => {
            ("seal", chunks.len(), seal(leader, chunks, placement).await)
        }
        Task::Replace(blocks) => ("replace", blocks.len(), replace(leader, blocks).await),
        Task::Rewrite(blocks, placement) => (
            "rewrite",
            blocks.len(),
            rewrite(leader, blocks, placement).await,
        ),
    };
    polyfs_log::debug!(group = %leader.id, kind, blocks, ?changed, "erasure task ended");
    let outcome = match changed {
        None => Outcome::Failed,
        Some(1..) if blocks > 0 => Outcome::Progressed,
        Some(_) => Outcome::Done,
    };
    (outcome, blocks)
}

/// Commits an entry, and returns the number of chunks that it changed. Fails if it names none.
async fn change<R: Runtime>(
    leader: &Leadership<R>,
    op: ErasureOp,
    payload: Bytes,
) -> Option<usize> {
    if op.chunks().is_empty() {
        return None;
    }
    match leader.commit(op, payload).await? {
        ErasureReply::Changed(chunks) => Some(chunks.len()),
        _ => None,
    }
}

async fn begin<R: Runtime>(
    leader: &Leadership<R>,
    op: ErasureOp,
) -> Option<(AttemptId, Vec<ChunkName>)> {
    match leader.commit(op, Bytes::new()).await? {
        ErasureReply::Begun { attempt, chunks } => Some((attempt, chunks)),
        _ => None,
    }
}

/// Shards share `move_rate` with replicas.
async fn throttle<R: Runtime>(leader: &Leadership<R>, layout: &Layout, shards: usize) {
    let (node, bytes) = (&leader.node, layout.shard_bytes() as usize * shards);
    node.context
        .pace()
        .admit(node.context.runtime(), bytes)
        .await;
}

async fn seal<R: Runtime>(
    leader: &Leadership<R>,
    chunks: Vec<ChunkName>,
    placement: Placement,
) -> Option<usize> {
    let nodes = placement.nodes.clone();
    let (attempt, chunks) = begin(leader, ErasureOp::BeginSeal { chunks, nodes }).await?;
    let mut stores = Vec::new();
    // One at a time, which leaves the other threads to clients' reads.
    for chunk in chunks {
        let Placement { data_shards, nodes } = placement.clone();
        let encoded = leader.read(move |state| {
            let content = sealed::content(state, &chunk, attempt)?;
            Ok(content
                .and_then(|it| polyfs_erasure::encode(&it, attempt, data_shards, &nodes).ok()))
        });
        let Some((layout, shards)) = encoded.await? else {
            continue;
        };
        throttle(leader, &layout, shards.len()).await;
        let targets = layout.holders(chunk).collect();
        stores.push(async move {
            store(leader, &layout, shards, targets).await?;
            Some((chunk, layout))
        });
    }
    if stores.is_empty() {
        return Some(0);
    }
    let blocks = join_all(stores).await.into_iter().flatten().collect();
    change(leader, ErasureOp::Seal { blocks }, Bytes::new()).await
}

/// Sends shards to their holders. Succeeds once all of them are durable.
async fn store<R: Runtime>(
    leader: &Leadership<R>,
    layout: &Layout,
    shards: Vec<Bytes>,
    targets: Vec<(ShardId, NodeId)>,
) -> Option<()> {
    let router = &leader.node.router;
    let mut puts = Vec::new();
    for &(id, node) in &targets {
        let index = usize::from(id.index);
        puts.push(
            router
                .shards()
                .put(node, id, layout.shards[index].hash, shards[index].clone()),
        );
    }
    drop(shards);
    let results = join_all(puts).await;
    for (result, (shard, node)) in results.into_iter().zip(targets) {
        if let Err(error) = result {
            polyfs_log::debug!(?shard, %node, %error, "cannot send a shard");
            return None;
        }
    }
    Some(())
}

async fn fetch<R: Runtime>(
    leader: &Leadership<R>,
    chunk: ChunkName,
    layout: &Layout,
) -> Option<Bytes> {
    let router = &leader.node.router;
    let block = router.shards().fetch_block(chunk, layout).await;
    block
        .inspect_err(|error| polyfs_log::debug!(?chunk, %error, "cannot read a block to repair it"))
        .ok()
}

async fn replace<R: Runtime>(
    leader: &Leadership<R>,
    wanted: Vec<(Replacement, Layout)>,
) -> Option<usize> {
    let blocks = wanted.iter().map(|(it, _)| it.clone()).collect();
    let (attempt, begun) = begin(leader, ErasureOp::BeginReplace { blocks }).await?;
    let mut rebuilds = Vec::new();
    for (replacement, layout) in wanted {
        if begun.contains(&replacement.chunk) {
            throttle(leader, &layout, replacement.targets.len()).await;
            rebuilds.push(rebuild(leader, attempt, replacement, layout));
        }
    }
    let chunks = join_all(rebuilds).await.into_iter().flatten().collect();
    change(
        leader,
        ErasureOp::FinishReplace { attempt, chunks },
        Bytes::new(),
    )
    .await
}

async fn rebuild<R: Runtime>(
    leader: &Leadership<R>,
    attempt: AttemptId,
    replacement: Replacement,
    layout: Layout,
) -> Option<ChunkName> {
    let Replacement { chunk, targets, .. } = replacement;
    let block = fetch(leader, chunk, &layout).await?;
    let encode = move || (polyfs_erasure::rebuild(&layout, &block), layout);
    let (shards, layout) = leader
        .node
        .context
        .runtime()
        .blocking(Lane::Read, encode)
        .await;
    let targets = targets
        .into_iter()
        .map(|(index, node)| {
            (
                ShardId {
                    chunk,
                    attempt,
                    index,
                },
                node,
            )
        })
        .collect();
    store(leader, &layout, shards.ok()?, targets).await?;
    Some(chunk)
}

/// Seals the chunks again at once, so that only one batch at a time takes the space of replicas.
async fn rewrite<R: Runtime>(
    leader: &Leadership<R>,
    blocks: Vec<(ChunkName, Layout)>,
    placement: Option<Placement>,
) -> Option<usize> {
    let mut unseals = Vec::new();
    for (chunk, layout) in blocks {
        throttle(leader, &layout, layout.shards.len()).await;
        unseals.push(async move {
            let (attempt, block) = (layout.attempt, fetch(leader, chunk, &layout).await?);
            let changed = change(leader, ErasureOp::Unseal { chunk, attempt }, block).await?;
            (changed > 0).then_some(chunk)
        });
    }
    let chunks: Vec<ChunkName> = join_all(unseals).await.into_iter().flatten().collect();
    let mark = ErasureOp::MarkIdle {
        chunks: chunks.clone(),
    };
    change(leader, mark, Bytes::new()).await?;
    let unsealed = chunks.len();
    if let Some(placement) = placement {
        seal(leader, chunks, placement).await?;
    }
    Some(unsealed)
}
