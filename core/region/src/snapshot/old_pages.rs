//! Keeps the pages of chunks that snapshots still read, serves those reads, and frees the pages afterwards.
//!
//! Before a page's first change after a snapshot, it moves to an old version of its chunk. Snapshot `s` reads each page from
//! the first version with an era above `s` that covers it, or else from the live chunk. See docs/design/snapshots.md.

#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::ops::Range;

use bytes::Bytes;
use polyfs_collections::CompactSort as _;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::old_pages::OldChunkRecord as Record;
pub use polyfs_schema::old_pages::{OldChunk, PageMask};
use polyfs_schema::place::Places;
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, ChunkRead, ChunkState, DataReply, Refusal};
use polyfs_schema::snapshot::Era;
use polyfs_schema::stored::Stored;

use super::era;
use crate::data_result::DataFound;
use crate::erasure::sealed;
use crate::{data, lost, record};

pub(crate) const PAGE: u32 = 4096;
const _: () = assert!(PAGE as usize == PAGE_BYTES);

/// Versions that one log entry sweeps, or one query verifies.
const VERSIONS_PER_STEP: usize = 256;
/// Pages after which a query stops verifying, because the leader does nothing else meanwhile.
const VERIFIED_PAGES_MAX: usize = 2048;

type Version = (OldChunk, Record);

fn decode((key, value): &Pair) -> Result<Version, KvError> {
    let (Some(chunk), Some(era)) = (key::chunk_name(key), key::number(key, 3).map(Era)) else {
        return Err(KvError::Corrupt("truncated key of an old chunk".into()));
    };
    Ok((OldChunk { chunk, era }, Record::from_stored(value)?))
}

fn scan(state: &dyn KvRead, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Version>, KvError> {
    if from >= to {
        return Ok(Vec::new());
    }
    state.scan(from, to, limit)?.iter().map(decode).collect()
}

fn key_after(old: &OldChunk) -> Vec<u8> {
    [&key::old_chunk(old)[..], &[0]].concat()
}

/// The versions that the snapshot of `era` may read, oldest first.
fn versions_after(state: &dyn KvRead, chunk: ChunkName, era: Era) -> Result<Vec<Version>, KvError> {
    let (_, end) = key::prefix(&key::chunk(Kind::OldChunk, &chunk));
    scan(
        state,
        &key_after(&OldChunk { chunk, era }),
        &end,
        usize::MAX,
    )
}

/// The pages that were written, zeroed or deleted between two snapshots that both exist.
///
/// A sweep or a later write may put a page into a version of an earlier era, but never across a snapshot.
pub(super) fn changed_between(
    state: &dyn KvRead,
    chunk: ChunkName,
    since: Era,
    until: Era,
) -> Result<PageMask, KvError> {
    let [from, to] = [since, until].map(|era| key_after(&OldChunk { chunk, era }));
    let versions = scan(state, &from, &to, usize::MAX)?.into_iter();
    Ok(versions.fold(PageMask::NONE, |all, (_, it)| all.with(it.covered())))
}

fn is_written(state: &dyn KvRead, chunk: &ChunkName) -> Result<bool, KvError> {
    Ok(data::chunk(state, chunk)?.is_some_and(|it| it.written))
}

/// The pages that byte ranges (offset, length) touch, and those of them that no range covers completely.
fn pages_of(parts: &[(u32, u32)]) -> (PageMask, PageMask) {
    let (mut touched, mut whole) = (PageMask::NONE, PageMask::NONE);
    for &(offset, len) in parts.iter().filter(|(_, len)| *len > 0) {
        let end = offset.saturating_add(len);
        touched = touched.with(PageMask::of(offset / PAGE..end.div_ceil(PAGE)));
        whole = whole.with(PageMask::of(offset.div_ceil(PAGE)..end / PAGE));
    }
    (touched, touched.without(whole))
}

/// Whether zeroing a range may take space: a partial page is rewritten, and a snapshot keeps the old one.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn zeroing_allocates(
    state: &dyn KvRead,
    chunk: &ChunkName,
    offset: u32,
    len: u32,
) -> Result<bool, KvError> {
    Ok(pages_of(&[(offset, len)]).1 != PageMask::NONE
        && era::of(state, chunk.volume())?.newest_snapshot().is_some())
}

/// Saves what snapshots need of these byte ranges, which the caller must then overwrite.
pub(crate) fn before_write(
    state: &mut dyn Kv,
    chunk: &ChunkName,
    parts: &[(u32, u32)],
) -> Result<(), KvError> {
    let (touched, partial) = pages_of(parts);
    save(state, *chunk, touched, partial)
}

/// Saves what snapshots need of a chunk that the caller then deletes.
pub(crate) fn before_delete(state: &mut dyn Kv, chunk: &ChunkName) -> Result<(), KvError> {
    if era::of(state, chunk.volume())?.newest_snapshot().is_none() || !is_written(state, chunk)? {
        return Ok(());
    }
    save(state, *chunk, PageMask::ALL, PageMask::NONE)?;
    // Short-lived files leave nothing behind.
    if let [(old, Record::Absent)] = versions_after(state, *chunk, Era(0))?[..] {
        state.delete(&key::old_chunk(&old))?;
    }
    Ok(())
}

fn save(
    state: &mut dyn Kv,
    chunk: ChunkName,
    touched: PageMask,
    partial: PageMask,
) -> Result<(), KvError> {
    let eras = era::of(state, chunk.volume())?;
    let Some(newest) = eras.newest_snapshot() else {
        return Ok(());
    };
    let versions = versions_after(state, chunk, newest)?;
    let new = OldChunk {
        chunk,
        era: eras.era,
    };
    // A snapshot's chunk map may name a chunk that is written only later.
    if versions.is_empty() && !is_written(state, &chunk)? {
        return record::write(state, &key::old_chunk(&new), &Record::Absent);
    }
    move_unsaved(state, &versions, new, touched, partial)
}

/// Stores the block of a chunk that was deleted in `old.era` as the old pages that this deletion would have saved.
pub(crate) fn restore_deleted(
    state: &mut dyn Kv,
    old: OldChunk,
    block: &Bytes,
) -> Result<(), KvError> {
    let Some(newest) = era::of(state, old.chunk.volume())?.newest_before(old.era) else {
        return Ok(());
    };
    let versions = versions_after(state, old.chunk, newest)?;
    state.write_chunk(&old.chunk, 0, block)?;
    move_unsaved(state, &versions, old, PageMask::ALL, PageMask::NONE)?;
    state.delete_chunk(&old.chunk)
}

/// Moves the touched pages that `versions` lack to the last of them, or to `new` if there are none.
fn move_unsaved(
    state: &mut dyn Kv,
    versions: &[Version],
    new: OldChunk,
    touched: PageMask,
    partial: PageMask,
) -> Result<(), KvError> {
    let unsaved = versions
        .iter()
        .fold(touched, |pages, (_, it)| pages.without(it.covered()));
    if unsaved == PageMask::NONE {
        return Ok(());
    }
    let (old, saved) = versions
        .last()
        .map_or((new, PageMask::NONE), |(old, it)| (*old, it.covered()));
    state.save_pages(&old, unsaved, partial.within(unsaved))?;
    record::write(
        state,
        &key::old_chunk(&old),
        &Record::Pages(saved.with(unsaved)),
    )
}

/// Pages and the version that holds them; `None` is the live chunk, or the chunk's sealed block if it has one.
pub type Located = (Range<u16>, Option<OldChunk>);

/// Where a snapshot's pages of a chunk are, in page order. `None` if the chunk was not written at that time.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn locate(
    state: &dyn KvRead,
    snapshot: Era,
    chunk: &ChunkName,
) -> Result<Option<Vec<Located>>, KvError> {
    let versions = versions_after(state, *chunk, snapshot)?;
    let existed = match versions.first() {
        Some((_, first)) => *first != Record::Absent,
        None => {
            is_written(state, chunk)? || sealed::reads::layout_at(state, chunk, snapshot)?.is_some()
        }
    };
    let (mut found, mut rest) = (Vec::new(), PageMask::ALL);
    for (old, record) in versions {
        found.extend(
            rest.within(record.covered())
                .ranges()
                .map(|pages| (pages, Some(old))),
        );
        rest = rest.without(record.covered());
    }
    found.extend(rest.ranges().map(|pages| (pages, None)));
    found.compact_sort_by_key(|(pages, _)| pages.start);
    Ok(existed.then_some(found))
}

/// Reads from a chunk as of a snapshot, ignoring the fence. The snapshot must exist, and the region be in a later era.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn read(state: &dyn KvRead, snapshot: Era, read: &ChunkRead) -> Result<DataFound, KvError> {
    let ChunkRead {
        chunk,
        offset,
        len,
        absent_is_hole,
        ..
    } = *read;
    if !record::descriptor(state)?.places.contains(chunk.place()) {
        return Ok(DataFound::Refused(Refusal::NoRegion));
    }
    if !ChunkName::has_room_for(offset, len) {
        return Ok(DataFound::Error(FsError::Invalid));
    }
    let located = locate(state, snapshot, &chunk)?;
    // fsck asks with an empty read whether a chunk is complete.
    let is_probe = len == 0 && !lost::is_placeholder(&chunk);
    let end = if is_probe { u32::MAX } else { offset + len };
    let is_lost = !lost::ranges(state, &chunk, Some(snapshot), offset..end)?.is_empty();
    if is_lost || located.is_none() && !absent_is_hole {
        return Ok(DataFound::Error(FsError::Io));
    }
    let layout = sealed::reads::layout_at(state, &chunk, snapshot)?;
    let (mut bytes, mut overlay, mut reads_block) = (Vec::new(), PageMask::NONE, false);
    for (pages, old) in located.into_iter().flatten() {
        let [start, end] = [pages.start, pages.end]
            .map(|page| (u32::from(page) * PAGE).clamp(offset, offset + len));
        let part = match old {
            _ if start == end => continue,
            Some(old) => {
                overlay = overlay.with(PageMask::of(pages.start.into()..pages.end.into()));
                bytes.resize((start - offset) as usize, 0);
                state.read_old_pages(&old, start, end - start)?
            }
            None if layout.is_some() => {
                reads_block = true;
                continue;
            }
            None => state.read_chunk(&chunk, start, end - start)?,
        };
        match part {
            Some(part) if end - start == len => return Ok(DataFound::Reply(DataReply::Done, part)),
            Some(part) => bytes.extend_from_slice(&part),
            // A chunk that was only ever zeroed has no page map.
            None if old.is_none() && absent_is_hole => bytes.resize((end - offset) as usize, 0),
            None => return Ok(DataFound::Error(FsError::Io)),
        }
    }
    let reply = layout
        .filter(|_| reads_block)
        .map_or(DataReply::Done, |it| {
            sealed::reads::reply(chunk, (offset, len), it, overlay)
        });
    if reads_block && overlay == PageMask::NONE {
        return Ok(DataFound::Reply(reply, Bytes::new()));
    }
    bytes.resize(len as usize, 0);
    Ok(DataFound::Reply(reply, bytes.into()))
}

/// Whether a snapshot may lie between a version and its chunk's previous one.
fn is_needed(
    state: &dyn KvRead,
    previous: Option<Version>,
    old: &OldChunk,
) -> Result<bool, KvError> {
    let since = previous.map_or(Era(0), |(it, _)| it.era);
    Ok(era::of(state, old.chunk.volume())?.is_read_between(since, old.era))
}

/// Frees one batch of pages or blocks that no snapshot reads, from a key on. Returns the key to continue from, if there may be more.
/// It allocates no page, so it works on a full disk.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn sweep(state: &mut dyn Kv, places: Places, from: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
    let (start, end) = key::kind_in(Kind::OldChunk, places);
    let versions = scan(state, from.max(&start), &end, VERSIONS_PER_STEP)?;
    let mut previous: Option<Version> = None;
    for &(old, record) in &versions {
        previous = previous.filter(|(it, _)| it.chunk == old.chunk);
        if is_needed(state, previous, &old)? {
            previous = Some((old, record));
            continue;
        }
        // Earlier snapshots read through the previous version to this one.
        if let Some((into, Record::Pages(held))) = &mut previous
            && let inherited = record.covered().without(*held)
            && inherited != PageMask::NONE
            && !planted!("old_pages_not_merged")
        {
            *held = held.with(inherited);
            state.move_old_pages(&old, into, inherited)?;
            record::write(state, &key::old_chunk(into), &Record::Pages(*held))?;
        }
        if !planted!("old_pages_not_swept") {
            state.delete_old_pages(&old)?;
        }
        state.delete(&key::old_chunk(&old))?;
        lost::release(state, &old.chunk)?;
    }
    // The next batch starts with the version that its first ones may merge into.
    match versions.get(VERSIONS_PER_STEP - 1) {
        Some(last) => Ok(Some(key::old_chunk(&previous.unwrap_or(*last).0))),
        None => sealed::changes::sweep(state, from),
    }
}

/// The versions that a sweep would remove, for checkers.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn unneeded(state: &dyn KvRead) -> Result<Vec<OldChunk>, KvError> {
    let (from, to) = key::all_of(Kind::OldChunk);
    let (mut found, mut previous) = (Vec::new(), None::<Version>);
    for (old, record) in scan(state, &from, &to, usize::MAX)? {
        if !is_needed(
            state,
            previous.filter(|(it, _)| it.chunk == old.chunk),
            &old,
        )? {
            found.push(old);
        }
        previous = Some((old, record));
    }
    Ok(found)
}

/// Verifies the checksums of the next few versions. The result is empty at the end of the region.
pub(crate) fn verify(
    state: &dyn KvRead,
    after: Option<&OldChunk>,
) -> Result<Vec<(OldChunk, ChunkState)>, KvError> {
    let (start, end) = key::kind_in(Kind::OldChunk, record::descriptor(state)?.places);
    let (mut found, mut pages) = (Vec::new(), 0);
    for (old, record) in scan(
        state,
        &after.map_or(start, key_after),
        &end,
        VERSIONS_PER_STEP,
    )? {
        let Record::Pages(held) = record else {
            found.push((old, ChunkState::Whole));
            continue;
        };
        found.push(match state.verify_old_pages(&old) {
            Ok(true) => (old, ChunkState::Whole),
            Ok(false) => (old, ChunkState::Absent),
            Err(_) => (old, ChunkState::Damaged),
        });
        pages += held.ranges().flatten().count();
        if pages >= VERIFIED_PAGES_MAX {
            break;
        }
    }
    Ok(found)
}
