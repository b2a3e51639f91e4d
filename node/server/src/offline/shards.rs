//! Lists and reads the shards of stopped nodes.

use bytes::Bytes;
use polyfs_region::offline::{self, ResealedLayouts, Scan};
use polyfs_schema::erasure::{AttemptId, Block, ContentHash, Layout, ShardId};
use polyfs_schema::ids::NodeId;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::Places;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::stored::Stored as _;
use polyfs_store::disk::Disk;

use super::{Image, OfflineError};
use crate::erasure::shards::table;

/// A node has one shard of a chunk, and a few more while they await collection.
const PER_CHUNK_MAX: usize = 16;
/// Shards listed at a time.
const PAGE: usize = 1024;

/// The shards of a node, without those that it knows to be damaged.
///
/// # Errors
/// When the state database cannot be read.
pub fn held_shards<K: Disk>(image: &Image<K>) -> Result<Vec<(ShardId, ContentHash)>, OfflineError> {
    let mut held = Vec::new();
    visit_shards(image, &mut |id, hash| {
        held.push((id, hash));
        Ok(())
    })?;
    Ok(held)
}

/// Passes the [`held_shards`] to `sink`.
pub(super) fn visit_shards<K: Disk>(
    image: &Image<K>,
    sink: &mut dyn FnMut(ShardId, ContentHash) -> Result<(), KvError>,
) -> Result<(), OfflineError> {
    let mut from = Vec::new();
    loop {
        let ids = table::list(&image.view, &from, PAGE)?;
        let Some(last) = ids.last() else {
            return Ok(());
        };
        from = table::key_after(*last);
        for id in ids {
            if let Ok(record) = table::record(&image.view, id)
                && !record.is_damaged
            {
                sink(id, record.hash)?;
            }
        }
    }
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
            let (state, mut blocks) = (image.state(record), Scan::of(Kind::Block, Places::DATA));
            while let Some((key, value)) = blocks.next(&state)? {
                if let Some(old) = Block::from_stored(&value)?.layout
                    && let Some(chunk) = key::chunk_name(&key)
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
