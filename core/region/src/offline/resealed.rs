//! Derives the layout of a block that was sealed again, narrower, after the last surviving replica of its region had stopped.
//!
//! A shard does not record its code, so each possible one is tried. Only the hash of the old layout decides.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::erasure::{ContentHash, Layout, Shard, ShardId};
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::ChunkName;

/// The later layouts of blocks, by their owner and hash.
pub type ResealedLayouts = BTreeMap<(ChunkName, ContentHash), Layout>;

/// Whether a shard belongs to a later encoding of its chunk than `layout`.
#[must_use]
pub fn is_resealed_shard(layout: &Layout, id: ShardId, hash: ContentHash) -> bool {
    let known = layout.shards.get(usize::from(id.index));
    id.attempt > layout.attempt && known.is_none_or(|it| it.hash != hash)
}

/// The layout and the bytes of the block `old`, if `found` has enough shards of a narrower encoding of it.
#[must_use]
pub fn resealed_layout(
    old: &Layout,
    found: &[(NodeId, ShardId, Bytes)],
) -> Option<(Layout, Bytes)> {
    (1..old.data_shards).find_map(|data_shards| try_code(old, found, data_shards))
}

fn try_code(
    old: &Layout,
    found: &[(NodeId, ShardId, Bytes)],
    data_shards: u8,
) -> Option<(Layout, Bytes)> {
    let mut trial = Layout {
        data_shards,
        shards: Vec::new(),
        ..old.clone()
    };
    let mut chosen: Vec<&(NodeId, ShardId, Bytes)> = Vec::new();
    let width = usize::from(data_shards) + old.parity_shards();
    for index in 0..width {
        let fits = |(node, id, bytes): &&(NodeId, ShardId, Bytes)| {
            usize::from(id.index) == index
                && bytes.len() == trial.shard_bytes() as usize
                && chosen.iter().all(|it| it.0 != *node)
        };
        let newest = found.iter().filter(fits).max_by_key(|it| it.1.attempt);
        chosen.extend(newest);
    }
    trial.attempt = chosen.iter().map(|it| it.1.attempt).min()?;
    // The holders of the other shards are unknown. Any other nodes will do: repair finds those shards missing.
    let others = old.shards.iter().map(|it| it.node);
    let mut others = others.filter(|node| chosen.iter().all(|it| it.0 != *node));
    let mut shards = Vec::new();
    for index in 0..width {
        let held = chosen.iter().find(|it| usize::from(it.1.index) == index);
        shards.push(held.map(|it| it.2.clone()));
        trial.shards.push(match held {
            Some((node, id, bytes)) => Shard {
                node: *node,
                attempt: id.attempt,
                hash: ContentHash::of(bytes),
            },
            None => Shard {
                node: others.next()?,
                attempt: trial.attempt,
                hash: old.hash,
            },
        });
    }
    let block = polyfs_erasure::decode(&trial, &shards).ok()?;
    let nodes: Vec<NodeId> = trial.shards.iter().map(|it| it.node).collect();
    let (mut layout, _) =
        polyfs_erasure::encode(&block, trial.attempt, data_shards, &nodes).ok()?;
    for (shard, held) in layout.shards.iter_mut().zip(&trial.shards) {
        shard.attempt = held.attempt;
    }
    Some((layout, block))
}
