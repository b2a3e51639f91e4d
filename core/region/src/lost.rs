//! Placeholders: the chunks that stand for content that a recovery lost (P15).
//!
//! Recovery gives each missing chunk a new name whose change number lies in a reserved range. All bytes of such a chunk are
//! lost, apart from the ranges that its record lists as rewritten. The name alone carries the loss, so it survives in snapshots
//! and clones, and through another loss of the data region. A chunk that survives in part keeps its name; see `missed`.

mod missed;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::ops::Range;

use polyfs_schema::codec;
use polyfs_schema::ids::Fence;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::Era;
use polyfs_schema::volume::change_number;

pub(crate) use self::missed::MissedRanges;
use super::erasure::sealed;
use super::snapshot::era;
use crate::legacy::Rule;

/// The change numbers of placeholders. Each recovery takes the next one.
pub(crate) const CHANGE_NUMBERS: Range<u64> = 0xff_0000_0000..0xff_0100_0000;
/// The fence of a placeholder that was made below level 8. Releases that know no placeholders then refuse to write it.
pub(crate) const GUARD_FENCE: Fence = Fence(1 << 62);

const RECORD_NAME: &str = "rewritten ranges";
const RECORD_VERSION: u8 = 1;
/// A write that would leave more ranges fails. Whole pages never need more than 256.
const RANGES_MAX: usize = 1024;
pub(crate) const CHUNK_END: u32 = 1 << 20;
const _: () = assert!(CHUNK_END as u64 == CHUNK_BYTES);

/// The start and end of a range, and the era of the first write to it.
type Rewritten = (u32, u32, Era);

/// Whether recovery made this chunk in place of a lost one.
#[must_use]
pub fn is_placeholder(chunk: &ChunkName) -> bool {
    CHANGE_NUMBERS.contains(&change_number(chunk.version))
}

fn key_of(chunk: &ChunkName) -> Vec<u8> {
    key::chunk(Kind::LostRanges, chunk)
}

fn rewritten(state: &dyn KvRead, chunk: &ChunkName) -> Result<Vec<Rewritten>, KvError> {
    match state.get(&key_of(chunk))? {
        Some(value) => Ok(codec::decode_versioned(
            RECORD_NAME,
            RECORD_VERSION,
            &value,
        )?),
        None => Ok(Vec::new()),
    }
}

/// The parts of `within` that sorted ranges do not cover.
fn gaps<'a>(ranges: impl Iterator<Item = &'a Rewritten>, within: Range<u32>) -> Vec<Range<u32>> {
    let (mut found, mut at) = (Vec::new(), within.start);
    for &(start, end, _) in ranges {
        found.push(at..start.min(within.end));
        at = at.max(end);
    }
    found.push(at..within.end);
    found.retain(|gap| !gap.is_empty());
    found
}

/// The lost parts of a range of a chunk, at a snapshot or else at present.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn ranges(
    state: &dyn KvRead,
    chunk: &ChunkName,
    snapshot: Option<Era>,
    within: Range<u32>,
) -> Result<Vec<Range<u32>>, KvError> {
    if !is_placeholder(chunk) {
        let missed = MissedRanges::of(state, chunk)?;
        return Ok(missed.map_or_else(Vec::new, |it| it.within(snapshot, within)));
    }
    let all = rewritten(state, chunk)?;
    let is_visible = |(_, _, era): &&Rewritten| snapshot.is_none_or(|it| *era <= it);
    Ok(gaps(all.iter().filter(is_visible), within))
}

/// Whether a chunk may have lost bytes, at present or at a snapshot.
pub(crate) fn is_affected(state: &dyn KvRead, chunk: &ChunkName) -> Result<bool, KvError> {
    Ok(is_placeholder(chunk) || state.get(&key_of(chunk))?.is_some())
}

/// How many bytes of a chunk lie within a file of this size.
#[must_use]
pub fn length_within(size: u64, number: u64) -> u32 {
    let rest = size.saturating_sub(number.saturating_mul(CHUNK_BYTES));
    u32::try_from(rest).map_or(CHUNK_END, |rest| rest.min(CHUNK_END))
}

/// Whether apply keeps the rewritten ranges of this chunk.
pub(crate) fn is_tracked(state: &dyn KvRead, chunk: &ChunkName) -> Result<bool, KvError> {
    Ok(is_placeholder(chunk) && Rule::LostRanges.holds(state)?)
}

/// Records a write of these ranges (offset, length) to a tracked chunk. Returns false, and changes nothing, if the record
/// would get too large.
pub(crate) fn record_write(
    state: &mut dyn Kv,
    chunk: &ChunkName,
    parts: &[(u32, u32)],
) -> Result<bool, KvError> {
    let (before, era) = (
        rewritten(state, chunk)?,
        era::of(state, chunk.volume())?.era,
    );
    let mut after = before.clone();
    for &(offset, len) in parts {
        for gap in gaps(after.iter(), offset..offset + len) {
            let at = after.partition_point(|it| it.0 < gap.start);
            after.insert(at, (gap.start, gap.end, era));
        }
    }
    after.dedup_by(|next, previous| {
        let continues = (previous.1, previous.2) == (next.0, next.2);
        if continues {
            previous.1 = next.1;
        }
        continues
    });
    if after.len() > RANGES_MAX {
        return Ok(false);
    }
    if after != before {
        let value = codec::encode_versioned(RECORD_VERSION, &after);
        state.put(&key_of(chunk), &value)?;
    }
    Ok(true)
}

/// Makes a placeholder's bytes from `offset` on lost again, also for the snapshots that read them.
pub(crate) fn lose_rewritten(
    state: &mut dyn Kv,
    chunk: &ChunkName,
    offset: u32,
) -> Result<(), KvError> {
    let mut ranges = rewritten(state, chunk)?;
    ranges.retain_mut(|(start, end, _)| {
        *end = offset.min(*end);
        start < end
    });
    state.put(
        &key_of(chunk),
        &codec::encode_versioned(RECORD_VERSION, &ranges),
    )
}

/// Deletes a chunk's record once neither the live chunk, nor an old version, nor a block of it exists.
pub(crate) fn release(state: &mut dyn Kv, chunk: &ChunkName) -> Result<(), KvError> {
    if state.get(&key_of(chunk))?.is_none()
        || state.get(&key::chunk(Kind::Chunk, chunk))?.is_some()
        || sealed::block(state, chunk)?.is_some()
    {
        return Ok(());
    }
    let (from, to) = key::prefix(&key::chunk(Kind::OldChunk, chunk));
    if state.scan(&from, &to, 1)?.is_empty() {
        state.delete(&key_of(chunk))?;
    }
    Ok(())
}
