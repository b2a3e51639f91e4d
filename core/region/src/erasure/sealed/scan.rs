//! Finds the chunks that are worth sealing, and measures those that are sealed.
//!
//! Apply must not use these: one replica may store a page of zeros where another has a hole.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::erasure::{AttemptId, Block, Stage};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::records::key::Kind;
use polyfs_schema::request::ChunkName;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Timestamp;

use super::{entries, records};
use crate::data::Chunk;
use crate::snapshot::old_pages::PageMask;

/// A chunk that stores less than 256 KiB stays replicated.
const PAGES_MIN: usize = 64;

/// A replicated chunk that is worth sealing once it is cold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The chunk, whose name includes its volume.
    pub chunk: ChunkName,
    /// The time of its idle mark. It has not been written since.
    pub idle_since: Option<Timestamp>,
}

/// The number of pages that a chunk stores, and the end of the last one.
fn extent(state: &dyn KvRead, chunk: &ChunkName) -> Result<(usize, usize), KvError> {
    let pages = state.stored_pages(chunk)?.unwrap_or(PageMask::NONE);
    Ok(pages.ranges().fold((0, 0), |(count, _), it| {
        (count + it.len(), usize::from(it.end))
    }))
}

/// Examines `limit` chunks after `after`. Returns the candidates in `wanted` volumes, including those with a pending seal,
/// and the chunk to continue after if there may be more.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn candidates(
    state: &dyn KvRead,
    after: Option<&ChunkName>,
    limit: usize,
    wanted: &dyn Fn(VolumeId) -> bool,
) -> Result<(Vec<Candidate>, Option<ChunkName>), KvError> {
    let batch = records::list::<Chunk>(state, Kind::Chunk, after, limit)?;
    let mut found = Vec::new();
    for &(chunk, record) in &batch {
        if !record.written || record.stage == Stage::Sealed || !wanted(chunk.volume()) {
            continue;
        }
        // Unsealing reads the whole block, which fails if any of it is lost.
        if crate::lost::is_affected(state, &chunk)? {
            continue;
        }
        // Shards store holes as zeros. Below two thirds, 2+2 takes more space than three replicas.
        let (stored, end) = extent(state, &chunk)?;
        if stored >= PAGES_MIN && 3 * stored >= 2 * end {
            found.push(Candidate {
                chunk,
                idle_since: record.stage.idle_since(),
            });
        }
    }
    Ok((
        found,
        batch
            .last()
            .filter(|_| batch.len() == limit)
            .map(|(chunk, _)| *chunk),
    ))
}

/// The bytes to encode, if this attempt to seal the chunk is pending and the chunk has pages.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn content(
    state: &dyn KvRead,
    chunk: &ChunkName,
    attempt: AttemptId,
) -> Result<Option<Bytes>, KvError> {
    let (_, end) = extent(state, chunk)?;
    if end == 0 || entries::pending(state, *chunk, attempt)?.is_none() {
        return Ok(None);
    }
    let len = u32::try_from(end * PAGE_BYTES).expect("a chunk is small");
    // A lease takeover zeroes all that follows a file's end. Without the last page's padding, that needs no unseal.
    Ok(state.read_chunk(chunk, 0, len)?.map(|bytes| {
        let padding = bytes
            .iter()
            .rev()
            .take(PAGE_BYTES - 1)
            .take_while(|it| **it == 0)
            .count();
        bytes.slice(..bytes.len() - padding)
    }))
}

/// The file data that a record keeps in shards. It counts towards a split, because writes can bring it back.
#[must_use]
pub fn sealed_bytes(key: &[u8], value: &[u8]) -> usize {
    if key.first() != Some(&(Kind::Block as u8)) {
        return 0;
    }
    Block::from_stored(value)
        .ok()
        .and_then(|it| it.layout)
        .map_or(0, |it| it.length as usize)
}
