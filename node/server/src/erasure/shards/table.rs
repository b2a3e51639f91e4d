//! How shards lie in the state database: a record and a page map under the same key. Reading needs no running node.

use bytes::Bytes;
use polyfs_schema::erasure::{AttemptId, ContentHash, ShardId};
use polyfs_schema::ids::Lineage;
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::request::{ChunkName, ChunkState};
use polyfs_schema::shard::{ShardCounts, ShardError, ShardRange, ShardRecord};
use polyfs_schema::stored::Stored;
use polyfs_store::disk::Dir;
use polyfs_store::state::{LineageState, RegionKv as _, StateView, StoreError};

/// The lineage of all shards. No replica holds it.
pub(crate) const LINEAGE: Lineage = polyfs_raft::store::SHARD_LINEAGE;
/// The keys that a count holds in memory.
const COUNT_BATCH: usize = 4096;

/// The lowest key at a place. A region's shards are adjacent.
pub(super) fn first_key(place: Place) -> Vec<u8> {
    place.0.to_be_bytes().to_vec()
}

pub(crate) fn key(id: ShardId) -> Vec<u8> {
    let mut key = first_key(id.chunk.place());
    for field in [
        id.chunk.ino.0,
        id.chunk.number,
        id.chunk.version,
        id.attempt.0,
    ] {
        key.extend(field.to_be_bytes());
    }
    key.push(id.index);
    key
}

/// The key at which a listing continues after this shard.
pub(crate) fn key_after(id: ShardId) -> Vec<u8> {
    [&key(id)[..], &[0]].concat()
}

fn parse(key: &[u8]) -> Option<ShardId> {
    let (&[ino, number, version, attempt], &[index]) = key.get(4..)?.as_chunks::<8>() else {
        return None;
    };
    let [ino, number, version, attempt] = [ino, number, version, attempt].map(u64::from_be_bytes);
    Some(ShardId {
        chunk: ChunkName {
            ino: Ino(ino),
            version,
            number,
        },
        attempt: AttemptId(attempt),
        index,
    })
}

/// Up to `limit` shards from the key `from` on.
pub(crate) fn list<D: Dir>(
    view: &StateView<D>,
    from: &[u8],
    limit: usize,
) -> Result<Vec<ShardId>, StoreError> {
    let checked = |stored: &Vec<u8>| {
        let id = parse(stored).filter(|id| key(*id) == *stored);
        id.ok_or_else(|| StoreError::Corrupt {
            lineage: LINEAGE,
            what: format!("the shard key {stored:02x?}"),
        })
    };
    view.keys(LINEAGE, from, None, limit)?
        .iter()
        .map(checked)
        .collect()
}

/// Classifies a failed read. An unreadable sector counts as damage, so that the shard is replaced.
pub(super) fn read_error(error: StoreError) -> ShardError {
    polyfs_log::debug!(%error, "cannot read a shard");
    match error {
        StoreError::Corrupt { .. } | StoreError::Decode(_) | StoreError::Disk(_) => {
            ShardError::Damaged
        }
        _ => ShardError::Unavailable,
    }
}

pub(crate) fn record<D: Dir>(view: &StateView<D>, id: ShardId) -> Result<ShardRecord, ShardError> {
    let key = key(id);
    let stored = view
        .get(LINEAGE, &key)
        .map_err(read_error)?
        .ok_or(ShardError::Missing)?;
    // Without a page map, the shard would read as zeros.
    view.chunk_map(LINEAGE, &key)
        .map_err(read_error)?
        .ok_or(ShardError::Damaged)?;
    let record = ShardRecord::from_stored(&stored).ok();
    record
        .filter(|it| ChunkName::has_room_for(0, it.bytes))
        .ok_or(ShardError::Damaged)
}

/// Reads a range and verifies its page checksums.
pub(super) fn read<D: Dir>(view: &StateView<D>, range: ShardRange) -> Result<Bytes, ShardError> {
    let record = record(view, range.id)?;
    if record.hash != range.hash {
        return Err(ShardError::Missing);
    }
    if range.offset.saturating_add(range.len) > record.bytes {
        return Err(ShardError::Invalid);
    }
    view.read_chunk(
        LINEAGE,
        &key(range.id),
        range.offset.into(),
        range.len as usize,
    )
    .map_err(read_error)
}

/// Whether [`read`] is expected to wait for the disk.
pub(super) fn read_waits<D: Dir>(view: &StateView<D>, range: ShardRange) -> bool {
    ChunkName::has_room_for(range.offset, range.len)
        && view
            .chunk_read_waits(
                LINEAGE,
                &key(range.id),
                range.offset.into(),
                range.len as usize,
            )
            .unwrap_or(false)
}

/// Reads a shard and verifies its hash.
pub(crate) fn read_whole<D: Dir>(view: &StateView<D>, id: ShardId) -> Result<Bytes, ShardError> {
    let ShardRecord {
        hash, bytes: len, ..
    } = record(view, id)?;
    let bytes = read(
        view,
        ShardRange {
            id,
            hash,
            offset: 0,
            len,
        },
    )?;
    (ContentHash::of(&bytes) == hash)
        .then_some(bytes)
        .ok_or(ShardError::Damaged)
}

/// A shard's recorded state. With `verify`, also checks the disk, bypassing the page cache, and the hash.
pub(super) fn probe<D: Dir>(
    view: &StateView<D>,
    id: ShardId,
    verify: bool,
) -> Result<ChunkState, ShardError> {
    let checked = record(view, id).and_then(|record| {
        if verify {
            view.verify_chunk(LINEAGE, &key(id)).map_err(read_error)?;
            read_whole(view, id)?;
        }
        Ok(record.is_damaged)
    });
    match checked {
        Ok(false) => Ok(ChunkState::Whole),
        Ok(true) | Err(ShardError::Damaged) => Ok(ChunkState::Damaged),
        Err(ShardError::Missing) => Ok(ChunkState::Absent),
        Err(error) => Err(error),
    }
}

pub(super) fn counts<D: Dir>(view: &StateView<D>) -> Result<ShardCounts, StoreError> {
    let (mut counts, mut next) = (ShardCounts::default(), Some(Vec::new()));
    while let Some(from) = next {
        let ids = list(view, &from, COUNT_BATCH)?;
        next = ids.last().copied().map(key_after);
        for record in ids.into_iter().map(|id| record(view, id).ok()) {
            counts.shards += 1;
            counts.bytes += record.map_or(0, |it| u64::from(it.bytes));
            counts.damaged += u64::from(record.is_none_or(|it| it.is_damaged));
        }
    }
    Ok(counts)
}

/// Removes a shard, even if its page map is unreadable.
pub(super) fn remove<D: Dir>(
    shards: &mut LineageState<'_, D>,
    id: ShardId,
) -> Result<(), StoreError> {
    shards.delete_chunks(&key(id), Some(&key_after(id)), 1)?;
    shards.delete(&key(id))
}
