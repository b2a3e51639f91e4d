//! Reads and writes block records, and keeps the region's counters.

use alloc::format;
use alloc::vec::Vec;

use polyfs_schema::erasure::{AttemptId, Block, Layout, SealCounters};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::stored::Stored;
use polyfs_schema::time::Timestamp;

use crate::record;

/// A chunk's block record, if it owns shards.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn block(state: &dyn KvRead, chunk: &ChunkName) -> Result<Option<Block>, KvError> {
    record::read(state, "block", &key::chunk(Kind::Block, chunk))
}

/// Up to `limit` block records after `after`, in key order. This includes pending seals, and blocks of deleted chunks.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn blocks(
    state: &dyn KvRead,
    after: Option<&ChunkName>,
    limit: usize,
) -> Result<Vec<(ChunkName, Block)>, KvError> {
    list(state, Kind::Block, after, limit)
}

pub(super) fn list<T: Stored>(
    state: &dyn KvRead,
    kind: Kind,
    after: Option<&ChunkName>,
    limit: usize,
) -> Result<Vec<(ChunkName, T)>, KvError> {
    let (start, end) = key::all_of(kind);
    let from = after.map_or(start, |it| [&key::chunk(kind, it)[..], &[0]].concat());
    let mut found = Vec::new();
    for (key, value) in state.scan(&from, &end, limit)? {
        let chunk =
            key::chunk_name(&key).ok_or_else(|| KvError::Corrupt("truncated chunk key".into()))?;
        found.push((chunk, T::from_stored(&value)?));
    }
    Ok(found)
}

/// The layout of a chunk whose record says that it is sealed.
pub(super) fn layout(state: &dyn KvRead, chunk: &ChunkName) -> Result<Layout, KvError> {
    let layout = block(state, chunk)?.and_then(|it| it.layout);
    layout.ok_or_else(|| KvError::Corrupt(format!("sealed chunk {chunk:?} has no layout")))
}

/// Changes or creates a block record, and deletes it if it then owns no shards.
pub(super) fn update(
    state: &mut dyn Kv,
    chunk: ChunkName,
    change: impl FnOnce(&mut Block),
) -> Result<(), KvError> {
    let before = block(state, &chunk)?.unwrap_or_default();
    let mut after = before.clone();
    change(&mut after);
    let kept: Vec<_> = after.owned(chunk).collect();
    if before.owned(chunk).any(|it| !kept.contains(&it)) {
        let mut counters = counters(state)?;
        counters.releases += 1;
        record::write(state, &key::seal_counters(), &counters)?;
    }
    let key = key::chunk(Kind::Block, &chunk);
    if kept.is_empty() {
        return state.delete(&key);
    }
    record::write(state, &key, &after)
}

/// Releases all shards of a chunk.
pub(super) fn remove(state: &mut dyn Kv, chunk: ChunkName) -> Result<(), KvError> {
    update(state, chunk, |it| *it = Block::default())
}

pub(super) fn counters(state: &dyn KvRead) -> Result<SealCounters, KvError> {
    Ok(record::read(state, "seal counters", &key::seal_counters())?.unwrap_or_default())
}

/// A counter that rises whenever the region releases a shard.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn releases(state: &dyn KvRead) -> Result<u64, KvError> {
    Ok(counters(state)?.releases)
}

/// Assigns an ID. It also follows the clock, because recovery from a stale replica sets the counter back.
pub(super) fn next_attempt(state: &mut dyn Kv, time: Timestamp) -> Result<AttemptId, KvError> {
    let mut counters = counters(state)?;
    let floor = time.seconds.clamp(0, 1 << 40).cast_unsigned() << 20;
    counters.attempt = AttemptId(floor.max(counters.attempt.0 + 1));
    record::write(state, &key::seal_counters(), &counters)?;
    Ok(counters.attempt)
}
