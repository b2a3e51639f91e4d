//! Lists and reads the shards of stopped nodes.

use bytes::Bytes;
use polyfs_schema::erasure::{AttemptId, ContentHash, Layout, ShardId};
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

/// The intact shards of a block, by index. They are matched by hash, because a stale layout may name other holders.
pub(super) fn gather<K: Disk>(
    images: &[Image<K>],
    chunk: ChunkName,
    layout: &Layout,
) -> Vec<Option<Bytes>> {
    let first = table::key(ShardId {
        chunk,
        attempt: AttemptId(0),
        index: 0,
    });
    let mut found = vec![None; layout.shards.len()];
    for Image { view, .. } in images {
        let ids = table::list(view, &first, PER_CHUNK_MAX).unwrap_or_default();
        let named = layout.holders(chunk).map(|(id, _)| id);
        for id in ids.into_iter().filter(|id| id.chunk == chunk).chain(named) {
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
