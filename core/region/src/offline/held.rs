//! Adds to an extract which bytes of each chunk its replica holds, since reports have no content.

use alloc::vec::Vec;
use core::ops::Range;

use polyfs_schema::codec;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::recovery::RecordSink;
use polyfs_schema::request::ChunkName;

use super::{Extract, Scan, chunk_in, ino_in};
use crate::erasure::sealed;
use crate::{inline, runs};

pub(super) const PAGE: u32 = 4096;
const _: () = assert!(PAGE as usize == polyfs_schema::limits::PAGE_BYTES);

const RECORD_NAME: &str = "held ranges";
const RECORD_VERSION: u8 = 1;

fn key_of(chunk: &ChunkName) -> Vec<u8> {
    key::chunk(Kind::HeldRanges, chunk)
}

/// How many bytes of some stored pages were certainly written. The zeros at the end of the last may be padding.
#[must_use]
pub fn written_length(pages: &[u8]) -> usize {
    let last_page = pages.iter().rev().take(PAGE as usize - 1);
    let padding = last_page.take_while(|byte| **byte == 0).count();
    pages.len() - padding
}

/// As [`Extract::of`], with the ranges that the replica holds of each chunk that is not full.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn extract(state: &dyn KvRead) -> Result<Extract, KvError> {
    let mut extract = Extract::of(state)?;
    visit_held_ranges(state, &mut |key, value| {
        extract.0.push((key, value));
        Ok(())
    })?;
    Ok(extract)
}

/// Passes the records that [`extract`] adds to `sink`. No stored key sorts after them.
///
/// # Errors
/// If the state cannot be accessed or is corrupt, or `sink` fails.
pub fn visit_held_ranges(state: &dyn KvRead, sink: &mut RecordSink<'_>) -> Result<(), KvError> {
    visit_files_without_inline(state, sink)?;
    let mut scan = Scan::of(Kind::Chunk, Places::DATA);
    let mut read = || scan.next(state)?.map(|(key, _)| chunk_in(&key)).transpose();
    let mut following = read()?;
    while let Some(current) = following {
        let chunk = &current;
        following = read()?;
        let Some(pages) = state.stored_pages(chunk)? else {
            continue;
        };
        // This saves a disk read for most chunks of large files.
        if pages == PageMask::ALL
            && let Some(next) = &following
            && (next.ino == chunk.ino && next.number > chunk.number)
            && super::has_chunk(state, next)?
        {
            continue;
        }
        let mut held = Vec::new();
        for run in pages.ranges() {
            let [start, end] = [run.start, run.end].map(|page| u32::from(page) * PAGE);
            // Reads of a damaged page fail anyway.
            let last = state.read_chunk(chunk, end - PAGE, PAGE).ok().flatten();
            let len = last.and_then(|it| u32::try_from(written_length(&it)).ok());
            held.push((start, end - PAGE + len.unwrap_or(PAGE)));
        }
        let value = codec::encode_versioned(RECORD_VERSION, &held);
        sink(key_of(chunk), value)?;
    }
    Ok(())
}

fn no_inline_key(ino: Ino) -> Vec<u8> {
    key::of_inode(Kind::NoInline, ino)
}

fn visit_files_without_inline(
    state: &dyn KvRead,
    sink: &mut RecordSink<'_>,
) -> Result<(), KvError> {
    let mut scan = Scan::of(Kind::Run, Places::ALL);
    while let Some((key, value)) = scan.next(state)? {
        let (ino, run) = (ino_in(&key)?, runs::decode(&key, &value)?);
        if run.first == 0 && !run.written && !run.is_borrowed() && !inline::has_bytes(state, ino)? {
            sink(no_inline_key(ino), Vec::new())?;
        }
    }
    Ok(())
}

/// Whether the extract shows that a file with an unwritten chunk 0 has no inline content.
pub(super) fn lacks_inline(home: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
    Ok(home.get(&no_inline_key(ino))?.is_some())
}

/// The sorted ranges that a replica holds of a chunk. `None` if it is full, or the extract does not tell.
pub(super) fn ranges(
    state: &dyn KvRead,
    chunk: &ChunkName,
) -> Result<Option<Vec<Range<u32>>>, KvError> {
    if let Some(layout) = sealed::block(state, chunk)?.and_then(|it| it.layout) {
        return Ok(Some(core::iter::once(0..layout.length).collect()));
    }
    let Some(value) = state.get(&key_of(chunk))? else {
        return Ok(None);
    };
    let held: Vec<(u32, u32)> = codec::decode_versioned(RECORD_NAME, RECORD_VERSION, &value)?;
    let held = held.into_iter().map(|(start, end)| start..end);
    Ok(Some(held.collect()))
}
