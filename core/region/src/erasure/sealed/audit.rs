//! Checks that a replica's chunk records, block records and pages agree.

use alloc::vec::Vec;

use polyfs_schema::erasure::Stage;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::records::key::Kind;
use polyfs_schema::request::ChunkName;

use super::{changes, records};
use crate::data::{self, Chunk};

/// The violated invariants. There are none after any log entry.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn audit(state: &dyn KvRead) -> Result<Vec<(ChunkName, &'static str)>, KvError> {
    let mut found = Vec::new();
    for (chunk, record) in records::list::<Chunk>(state, Kind::Chunk, None, usize::MAX)? {
        if matches!(record.stage, Stage::Sealing(_) | Stage::Sealed)
            && records::block(state, &chunk)?.is_none()
        {
            found.push((chunk, "the block record is missing"));
        }
    }
    let last = records::counters(state)?.attempt;
    for (chunk, block) in records::blocks(state, None, usize::MAX)? {
        let stage = data::chunk(state, &chunk)?
            .filter(|it| it.written)
            .map(|it| it.stage);
        if !matches!(
            (stage, &block.layout, block.deleted),
            (Some(Stage::Sealing(_)), None, None)
                | (Some(Stage::Sealed), Some(_), None)
                | (None, Some(_), Some(_))
        ) {
            found.push((chunk, "the block record contradicts its chunk"));
        }
        if block.owned(chunk).any(|(id, _)| id.attempt > last) {
            found.push((chunk, "an attempt ID may be reused"));
        }
        if block.layout.is_some() && state.stored_pages(&chunk)?.is_some() {
            found.push((chunk, "a sealed chunk has pages"));
        }
        if block.layout.is_some_and(|it| !it.is_valid()) {
            found.push((chunk, "the layout is invalid"));
        }
    }
    Ok(found)
}

/// The blocks that a sweep would release.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn unneeded(state: &dyn KvRead) -> Result<Vec<ChunkName>, KvError> {
    let mut found = Vec::new();
    for (chunk, block) in records::blocks(state, None, usize::MAX)? {
        if let Some(era) = block.deleted
            && !changes::is_read_before(state, &chunk, era)?
        {
            found.push(chunk);
        }
    }
    Ok(found)
}
