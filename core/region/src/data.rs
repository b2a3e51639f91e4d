//! Writes, zeroes, fences and deletes the chunks of a data region (P8, P9).
//!
//! Each chunk keeps a fence, and a tombstone refuses late writes to a deleted chunk. Files are unknown here: their chunk
//! maps determine which chunks are in use.

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::erasure::Stage;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::Fence;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::{EXTENT_PAYLOAD_BYTES_MIN, SESSION_RENEWAL, SESSION_TERM};
use polyfs_schema::open_tail::{TailEnd, TailId};
use polyfs_schema::place::Places;
use polyfs_schema::planted;
pub(super) use polyfs_schema::records::Chunk;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{Answer, ChunkName, DataOp, DataReply, Refusal};
use polyfs_schema::stored::Stored;
use polyfs_schema::time::Timestamp;

use super::erasure::sealed;
use super::erasure::sealed::changes::{Admission, Fill};
use super::snapshot::{era, old_pages};
use super::{clock, lost, open_tail, record, tail_clears};

/// Each deletion examines this many old tombstones per new one, plus a fixed number, so that removal keeps pace with any
/// batch size.
const TOMBSTONES_PER_NEW: usize = 2;
const TOMBSTONES_PER_STEP: usize = 64;

pub(super) fn chunk(state: &dyn KvRead, name: &ChunkName) -> Result<Option<Chunk>, KvError> {
    record::read(state, "chunk", &key::chunk(Kind::Chunk, name))
}

/// After this long, no request from before a deletion can still be in flight: two session renewals and a session term.
fn tombstone_life() -> Duration {
    SESSION_RENEWAL * 2 + SESSION_TERM
}

/// Applies an operation on chunks.
pub(super) fn apply(
    state: &mut dyn Kv,
    time: Timestamp,
    op: &DataOp,
    payload: &Bytes,
) -> Result<Answer, KvError> {
    match op {
        DataOp::Write {
            chunk,
            fence,
            offset,
        } => write(state, chunk, *fence, *offset, payload),
        DataOp::Append {
            chunk,
            tail,
            offset,
            mtime,
        } => append(state, chunk, (*tail, *mtime), *offset, payload),
        DataOp::Zero {
            chunk,
            fence,
            offset,
            len,
        } => zero(state, chunk, *fence, (*offset, *len)),
        DataOp::ClearTail {
            chunk,
            fence,
            offset,
            len,
            serial,
        } => {
            let answer = zero(state, chunk, *fence, (*offset, *len))?;
            if matches!(answer, Answer::Data(Ok(_))) {
                tail_clears::set_applied(state, chunk, *serial)?;
            }
            Ok(answer)
        }
        DataOp::Scatter {
            chunk,
            fence,
            parts,
        } => {
            let Some(pieces) = split_payload(payload, parts) else {
                return Ok(Answer::Data(Err(FsError::Invalid)));
            };
            write_pieces(state, chunk, *fence, parts, &pieces)
        }
        DataOp::ScatterChunks {
            chunk,
            fence,
            parts,
            others,
        } => {
            let mut writes = Vec::from([(chunk, parts.as_slice())]);
            writes.extend(others.iter().map(|(name, parts)| (name, parts.as_slice())));
            scatter_chunks(state, &writes, *fence, payload)
        }
        DataOp::Unshare {
            chunk: name, fence, ..
        } => {
            // A delayed copy must not undo the writes that followed an earlier one.
            if chunk(state, name)?.is_some_and(|it| it.written) {
                return under_fence(state, name, *fence, &[], Fill::Payload, |_| Ok(()));
            }
            write(state, name, *fence, 0, payload)
        }
        DataOp::Copy { .. } => Ok(Answer::Data(Err(FsError::Stale))),
        DataOp::RaiseFence { chunk, fence } => raise_fence(state, chunk, *fence),
        DataOp::Erasure(op) => sealed::entries::apply(state, time, op, payload),
        DataOp::Delete { chunks } => delete(state, time, chunks),
        DataOp::DeleteInEras { chunks, eras } => {
            for stamp in eras {
                era::raise(state, *stamp)?;
            }
            delete(state, time, chunks)
        }
    }
}

fn payload_len(payload: &Bytes) -> u32 {
    u32::try_from(payload.len()).unwrap_or(u32::MAX)
}

fn write(
    state: &mut dyn Kv,
    name: &ChunkName,
    fence: Fence,
    offset: u32,
    payload: &Bytes,
) -> Result<Answer, KvError> {
    let parts = [(offset, payload_len(payload))];
    under_fence(state, name, fence, &parts, Fill::Payload, |state| {
        state.write_chunk(name, offset, payload)
    })
}

fn write_pieces(
    state: &mut dyn Kv,
    name: &ChunkName,
    fence: Fence,
    parts: &[(u32, u32)],
    pieces: &[(u32, Bytes)],
) -> Result<Answer, KvError> {
    under_fence(state, name, fence, parts, Fill::Payload, |state| {
        let mut pieces = pieces.iter();
        pieces.try_for_each(|(offset, piece)| state.write_chunk(name, *offset, piece))
    })
}

/// A chunk, and the offsets and lengths that are written to it.
type ChunkParts<'a> = (&'a ChunkName, &'a [(u32, u32)]);

/// Writes one or more chunks. A refusal changes none. Only EIO from a chunk with lost bytes leaves earlier ones written.
fn scatter_chunks(
    state: &mut dyn Kv,
    writes: &[ChunkParts<'_>],
    fence: Fence,
    payload: &Bytes,
) -> Result<Answer, KvError> {
    let all: Vec<(u32, u32)> = writes.iter().flat_map(|it| it.1).copied().collect();
    // A token's rights were checked for the first chunk.
    let file_of = |it: &ChunkParts<'_>| (it.0.ino, it.0.volume());
    let is_one_file = writes.iter().all(|it| file_of(it) == file_of(&writes[0]));
    let is_valid = is_one_file && all.iter().all(|it| ChunkName::has_room_for(it.0, it.1));
    let Some(pieces) = split_payload(payload, &all).filter(|_| is_valid) else {
        return Ok(Answer::Data(Err(FsError::Invalid)));
    };
    let places = record::descriptor(state)?.places;
    for &(name, _) in writes {
        if !places.contains(name.place()) {
            return Ok(Answer::Refused(Refusal::Changed));
        }
        let before = chunk(state, name)?;
        if is_fenced(state, name, before, fence)? {
            return Ok(Answer::Refused(Refusal::Fenced));
        }
        if before.is_some_and(|it| it.stage == Stage::Sealed) {
            return Ok(Answer::Refused(Refusal::Changed));
        }
    }
    let mut rest = pieces.as_slice();
    for &(name, parts) in writes {
        let (own, later) = rest.split_at(parts.len());
        let answer = write_pieces(state, name, fence, parts, own)?;
        if !matches!(answer, Answer::Data(Ok(_))) {
            return Ok(answer);
        }
        rest = later;
    }
    Ok(Answer::Data(Ok(DataReply::Done)))
}

/// The bytes and their end are one entry, so no crash separates them (P17).
fn append(
    state: &mut dyn Kv,
    name: &ChunkName,
    (id, mtime): (TailId, Timestamp),
    offset: u32,
    payload: &Bytes,
) -> Result<Answer, KvError> {
    let answer = write(state, name, id.fence, offset, payload)?;
    if matches!(answer, Answer::Data(Ok(_))) {
        let offset = offset + payload_len(payload);
        open_tail::advance_end(state, name, TailEnd { id, offset, mtime })?;
    }
    Ok(answer)
}

fn zero(
    state: &mut dyn Kv,
    name: &ChunkName,
    fence: Fence,
    (offset, len): (u32, u32),
) -> Result<Answer, KvError> {
    under_fence(state, name, fence, &[(offset, len)], Fill::Zeros, |state| {
        state.zero_chunk(name, offset, len)
    })
}

fn raise_fence(state: &mut dyn Kv, name: &ChunkName, fence: Fence) -> Result<Answer, KvError> {
    let before = chunk(state, name)?;
    let after = Chunk {
        fence: before.map_or(fence, |chunk| chunk.fence.max(fence)),
        written: before.is_some_and(|chunk| chunk.written),
        stage: before.map_or(Stage::Active, |chunk| chunk.stage),
    };
    replace(state, name, before, after)?;
    Ok(Answer::Data(Ok(DataReply::Done)))
}

fn delete(state: &mut dyn Kv, time: Timestamp, chunks: &[ChunkName]) -> Result<Answer, KvError> {
    for name in chunks {
        if !sealed::changes::before_delete(state, name)? {
            old_pages::before_delete(state, name)?;
        }
        state.delete_chunk(name)?;
        state.delete(&key::chunk(Kind::Chunk, name))?;
        lost::release(state, name)?;
        tail_clears::drop_applied(state, name)?;
        open_tail::delete_end(state, name)?;
        record::write(state, &key::chunk(Kind::Tombstone, name), &time)?;
    }
    let limit = TOMBSTONES_PER_STEP + chunks.len() * TOMBSTONES_PER_NEW;
    drop_old_tombstones(state, time, limit)?;
    Ok(Answer::Data(Ok(DataReply::Done)))
}

fn replace(
    state: &mut dyn Kv,
    name: &ChunkName,
    before: Option<Chunk>,
    after: Chunk,
) -> Result<(), KvError> {
    debug_assert!(
        before.is_none_or(|it| it.fence <= after.fence || it.fence == lost::GUARD_FENCE)
            || planted!("chunk_fence_unchecked"),
        "a chunk's fence only rises (P8)"
    );
    put(state, name, after)
}

pub(super) fn put(state: &mut dyn Kv, name: &ChunkName, chunk: Chunk) -> Result<(), KvError> {
    state.put(&key::chunk(Kind::Chunk, name), &chunk.to_stored())
}

/// The pieces of a scattered write, each with its offset. `None` if the payload does not match the parts.
fn split_payload(payload: &Bytes, parts: &[(u32, u32)]) -> Option<Vec<(u32, Bytes)>> {
    let mut rest = payload.clone();
    let mut pieces = Vec::new();
    for (offset, len) in parts {
        let len = usize::try_from(*len)
            .ok()
            .filter(|len| *len <= rest.len())?;
        pieces.push((*offset, rest.split_to(len)));
    }
    (rest.is_empty() && payload.len() < EXTENT_PAYLOAD_BYTES_MIN).then_some(pieces)
}

/// Whether the chunk with this record is deleted, or has seen a higher fence.
fn is_fenced(
    state: &dyn KvRead,
    name: &ChunkName,
    stored: Option<Chunk>,
    fence: Fence,
) -> Result<bool, KvError> {
    if state.get(&key::chunk(Kind::Tombstone, name))?.is_some() {
        return Ok(true);
    }
    let seen = stored.map_or(Fence(0), |chunk| chunk.fence);
    let lifts_guard = seen == lost::GUARD_FENCE && lost::is_tracked(state, name)?;
    if fence < seen && !lifts_guard && !planted!("chunk_fence_unchecked") {
        return Ok(true);
    }
    // A block that snapshots keep outlives its chunk's tombstone.
    Ok(!stored.is_some_and(|it| it.written) && sealed::block(state, name)?.is_some())
}

/// Changes a chunk, unless it is deleted or the writer is fenced.
fn under_fence(
    state: &mut dyn Kv,
    name: &ChunkName,
    fence: Fence,
    parts: &[(u32, u32)],
    fill: Fill,
    change: impl FnOnce(&mut dyn Kv) -> Result<(), KvError>,
) -> Result<Answer, KvError> {
    let fits = |(offset, len): &(u32, u32)| ChunkName::has_room_for(*offset, *len);
    if !parts.iter().all(fits) {
        return Ok(Answer::Data(Err(FsError::Invalid)));
    }
    let before = chunk(state, name)?;
    if is_fenced(state, name, before, fence)? {
        return Ok(Answer::Refused(Refusal::Fenced));
    }
    // A placeholder is never sealed, so nothing below refuses the write.
    if lost::is_tracked(state, name)? && !lost::record_write(state, name, parts)? {
        return Ok(Answer::Data(Err(FsError::Io)));
    }
    let mut missed = lost::MissedRanges::of(state, name)?;
    if let Some(ranges) = missed {
        missed = ranges.after_write(era::of(state, name.volume())?.era, parts);
        if missed.is_none() {
            return Ok(Answer::Data(Err(FsError::Io)));
        }
    }
    let stage = before.map_or(Stage::Active, |chunk| chunk.stage);
    let stage = match sealed::changes::before_write(state, name, stage, parts, fill)? {
        Admission::Unseal => return Ok(Answer::Refused(Refusal::Busy)),
        Admission::Skip => stage,
        Admission::Write => {
            old_pages::before_write(state, name, parts)?;
            change(state)?;
            Stage::Active
        }
    };
    if let Some(ranges) = missed {
        ranges.store(state, name)?;
    }
    let after = Chunk {
        fence,
        written: true,
        stage,
    };
    if before != Some(after) {
        replace(state, name, before, after)?;
    }
    Ok(Answer::Data(Ok(DataReply::Done)))
}

fn drop_old_tombstones(state: &mut dyn Kv, now: Timestamp, limit: usize) -> Result<(), KvError> {
    let (from, to) = key::all_of(Kind::Tombstone);
    for (key, value) in state.scan(&from, &to, limit)? {
        let since = Timestamp::from_stored(&value)?;
        if since + tombstone_life() < now {
            state.delete(&key)?;
        } else if clock::is_misdated(state, since, now)? {
            // It would hide the tombstones behind it until that time.
            record::write(state, &key, &now)?;
        }
    }
    Ok(())
}

/// Up to `limit` chunks in `places`, in key order, starting behind `after`.
pub(super) fn list(
    state: &dyn KvRead,
    places: Places,
    after: Option<&ChunkName>,
    limit: usize,
) -> Result<Vec<ChunkName>, KvError> {
    let (mut from, to) = key::kind_in(Kind::Chunk, places);
    if let Some(name) = after {
        from = key::chunk(Kind::Chunk, name);
        from.push(0);
    }
    let truncated = || KvError::Corrupt("truncated chunk key".into());
    state
        .scan(&from, &to, limit)?
        .iter()
        .map(|(key, _)| key::chunk_name(key).ok_or_else(truncated))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mem::MemKv;
    use polyfs_schema::place::Ino;

    const CHUNK: ChunkName = ChunkName {
        ino: Ino(7),
        version: 1,
        number: 0,
    };

    fn written(state: &mut MemKv, fence: u64) -> Answer {
        let op = DataOp::Write {
            chunk: CHUNK,
            fence: Fence(fence),
            offset: 0,
        };
        let payload = Bytes::from_static(b"x");
        apply(state, Timestamp::default(), &op, &payload).expect("memory")
    }

    /// P8: a dead holder's write that is still in a log cannot change what the next holder has written or read, even in an
    /// unwritten chunk.
    #[test]
    fn a_chunk_refuses_fences_below_the_highest_it_saw() {
        let done = Answer::Data(Ok(DataReply::Done));
        let refused = Answer::Refused(Refusal::Fenced);
        let mut state = MemKv::default();
        assert_eq!(written(&mut state, 2), done);
        assert_eq!(written(&mut state, 1), refused);
        assert_eq!(written(&mut state, 2), done);

        let mut unwritten = MemKv::default();
        let raised = DataOp::RaiseFence {
            chunk: CHUNK,
            fence: Fence(2),
        };
        let raised = apply(&mut unwritten, Timestamp::default(), &raised, &Bytes::new());
        assert_eq!(raised.expect("memory"), done);
        assert_eq!(written(&mut unwritten, 1), refused);
    }

    /// The lengths come from a peer. If they do not add up, nothing changes.
    #[test]
    fn a_scattered_write_is_all_its_parts_or_nothing() {
        let mut state = MemKv::default();
        let mut scatter = |parts: &[(u32, u32)], payload: &'static [u8]| {
            let op = DataOp::Scatter {
                chunk: CHUNK,
                fence: Fence(1),
                parts: parts.to_vec(),
            };
            let payload = Bytes::from_static(payload);
            apply(&mut state, Timestamp::default(), &op, &payload).expect("memory")
        };
        let invalid = Answer::Data(Err(FsError::Invalid));
        assert_eq!(scatter(&[(0, 2), (9, 2)], b"abc"), invalid);
        assert_eq!(scatter(&[(0, 2)], b"abc"), invalid);
        assert_eq!(scatter(&[(0, 2), (u32::MAX, 1)], b"abc"), invalid);
        assert_eq!(
            scatter(&[(0, 2), (9, 1)], b"abc"),
            Answer::Data(Ok(DataReply::Done))
        );
        let found = state.read_chunk(&CHUNK, 0, 10).expect("memory");
        assert_eq!(found.as_deref(), Some(&b"ab\0\0\0\0\0\0\0c"[..]));
    }

    /// Writes to [`CHUNK`] and `other` under fence 1, after `prepare`. Returns the response, and whether the first changed.
    fn scattered(other: ChunkName, offset: u32, prepare: Option<DataOp>) -> (Answer, bool) {
        let (mut state, time) = (MemKv::default(), Timestamp::default());
        let descriptor = polyfs_schema::command::Descriptor {
            space: polyfs_schema::request::Space::Data,
            places: Places::ALL,
            epoch: polyfs_schema::ids::Epoch(1),
        };
        crate::bootstrap(&mut state, &descriptor, None).unwrap();
        if let Some(op) = prepare {
            apply(&mut state, time, &op, &Bytes::new()).unwrap();
        }
        let op = DataOp::ScatterChunks {
            chunk: CHUNK,
            fence: Fence(1),
            parts: [(0, 1)].into(),
            others: Vec::from([(other, Vec::from([(offset, 2)]))]),
        };
        let answer = apply(&mut state, time, &op, &Bytes::from_static(b"abc")).unwrap();
        (answer, chunk(&state, &CHUNK).unwrap().is_some())
    }

    #[test]
    fn one_fenced_chunk_refuses_a_write_to_several() {
        let other = ChunkName { number: 5, ..CHUNK };
        assert_eq!(
            scattered(other, 0, None),
            (Answer::Data(Ok(DataReply::Done)), true)
        );
        let raise = DataOp::RaiseFence {
            chunk: other,
            fence: Fence(2),
        };
        for op in [raise, DataOp::delete([other].into(), &[])] {
            let refused = (Answer::Refused(Refusal::Fenced), false);
            assert_eq!(
                scattered(other, 0, Some(op)),
                refused,
                "a fenced writer changed a chunk"
            );
        }
    }

    #[test]
    fn a_write_to_several_chunks_stays_in_its_file_and_volume() {
        let version = polyfs_schema::volume::chunk_version(polyfs_schema::ids::VolumeId(9), 1);
        for (other, offset) in [
            (ChunkName { version, ..CHUNK }, 0),
            (
                ChunkName {
                    ino: Ino(8),
                    ..CHUNK
                },
                0,
            ),
            (ChunkName { number: 5, ..CHUNK }, u32::MAX),
        ] {
            let invalid = (Answer::Data(Err(FsError::Invalid)), false);
            assert_eq!(
                scattered(other, offset, None),
                invalid,
                "an invalid write was applied"
            );
        }
    }

    /// Large files are deleted one after the other.
    #[test]
    fn tombstones_do_not_pile_up() {
        let mut state = MemKv::default();
        for file in 0..100_u64 {
            let name = |number| ChunkName {
                ino: Ino(file + 1),
                version: 1,
                number,
            };
            let op = DataOp::Delete {
                chunks: (0..256).map(name).collect(),
            };
            let time =
                Timestamp::default() + tombstone_life() * u32::try_from(file).expect("small") * 2;
            apply(&mut state, time, &op, &Bytes::new()).expect("memory");
        }
        assert!(
            state.pairs().len() < 2000,
            "{} are kept",
            state.pairs().len()
        );
    }

    #[test]
    fn a_tombstone_from_a_wrong_clock_lasts_one_more_life() {
        let mut state = MemKv::default();
        let descriptor = polyfs_schema::command::Descriptor {
            space: polyfs_schema::request::Space::Data,
            places: Places::ALL,
            epoch: polyfs_schema::ids::Epoch(1),
        };
        crate::bootstrap(&mut state, &descriptor, None).unwrap();
        crate::raise_level(&mut state, polyfs_schema::level::Level::BASE).unwrap();
        let at = |lives| Timestamp::default() + tombstone_life() * lives;
        let name = ChunkName {
            ino: Ino(7),
            version: 1,
            number: 0,
        };
        delete(&mut state, at(1_000_000), &[name]).unwrap();
        for (lives, is_kept) in [(1, true), (2, true), (3, false)] {
            delete(&mut state, at(lives), &[]).unwrap();
            let tombstone = key::chunk(Kind::Tombstone, &name);
            assert_eq!(state.pairs().contains_key(&tombstone), is_kept);
        }
    }
}
