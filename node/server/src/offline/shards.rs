//! Lists and reads the shards of stopped nodes.

use bytes::Bytes;
use polyfs_region::offline::{self, ResealedLayouts};
use polyfs_region::sealed;
use polyfs_schema::erasure::{AttemptId, ContentHash, Layout, ShardId};
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::ChunkName;
use polyfs_store::disk::Disk;

use super::{Image, OfflineError};
use crate::shard::table;

/// A node has one shard of a chunk, and a few more while they await collection.
const PER_CHUNK_MAX: usize = 16;

/// The shards of a node, without those that it knows to be damaged.
///
/// # Errors
/// When the state database cannot be read.
pub fn held_shards<K: Disk>(image: &Image<K>) -> Result<Vec<(ShardId, ContentHash)>, OfflineError> {
    let ids = table::list(&image.view, &[], usize::MAX)?.into_iter();
    let intact = ids.filter_map(|id| {
        let record = table::record(&image.view, id).ok()?;
        (!record.is_damaged).then_some((id, record.hash))
    });
    Ok(intact.collect())
}

/// The layouts of the blocks that were sealed again, narrower, since a replica in these images stopped.
///
/// # Errors
/// When the state database cannot be read.
pub fn resealed_layouts<K: Disk>(images: &[Image<K>]) -> Result<ResealedLayouts, OfflineError> {
    let mut found = ResealedLayouts::new();
    for image in images {
        let regions = image.replicas.iter().filter(|(it, _)| it.region.is_some());
        for (_, record) in regions {
            for (chunk, block) in sealed::blocks(&image.state(record), None, usize::MAX)? {
                if let Some(old) = block.layout
                    && !found.contains_key(&(chunk, old.hash))
                    && let Some((layout, _)) = resealed(images, chunk, &old)
                {
                    found.insert((chunk, old.hash), layout);
                }
            }
        }
    }
    Ok(found)
}

/// A later, narrower layout of a block, and its bytes.
pub(super) fn resealed<K: Disk>(
    images: &[Image<K>],
    chunk: ChunkName,
    old: &Layout,
) -> Option<(Layout, Bytes)> {
    let mut found = Vec::new();
    for (spare, image) in (0..=u64::MAX).rev().zip(images) {
        // Salvage also reads directories that have lost their identity.
        let member = image.identity.as_ref().and_then(|it| it.member);
        let node = member.map_or(NodeId(spare), |(_, node)| node);
        for id in shards_of(image, chunk) {
            if let Ok(record) = table::record(&image.view, id)
                && offline::is_resealed_shard(old, id, record.hash)
                && let Ok(bytes) = table::read_whole(&image.view, id)
            {
                found.push((node, id, bytes));
            }
        }
    }
    offline::resealed_layout(old, &found)
}

fn shards_of<K: Disk>(image: &Image<K>, chunk: ChunkName) -> Vec<ShardId> {
    let first = table::key(ShardId {
        chunk,
        attempt: AttemptId(0),
        index: 0,
    });
    let mut ids = table::list(&image.view, &first, PER_CHUNK_MAX).unwrap_or_default();
    ids.retain(|id| id.chunk == chunk);
    ids
}

/// The intact shards of a block, by index. They are matched by hash, because a stale layout may name other holders.
pub(super) fn gather<K: Disk>(
    images: &[Image<K>],
    chunk: ChunkName,
    layout: &Layout,
) -> Vec<Option<Bytes>> {
    let mut found = vec![None; layout.shards.len()];
    for image @ Image { view, .. } in images {
        let named = layout.holders(chunk).map(|(id, _)| id);
        for id in shards_of(image, chunk).into_iter().chain(named) {
            let index = usize::from(id.index);
            if found.get(index) == Some(&None)
                && table::record(view, id).is_ok_and(|it| it.hash == layout.shards[index].hash)
            {
                found[index] = table::read_whole(view, id).ok();
            }
        }
    }
    found
}
