//! Reads, which overlay dirty data on what the regions return, and lseek's search for data and holes.

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{ClusterId, Fence};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{ChunkRead, DataQuery, LeaseKind, Space};
use polyfs_schema::vfs::{Reply, SeekWhat};

use super::borrowed;
use super::disk_lookups::{Reader, settled_version};
use super::pending_read::{Part, PendingRead, near};
use super::positions::ConfirmedPositions;
use crate::content::calls::queued::ContentCall;
use crate::content::calls::{replies, timeouts};
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::content::state::file::FileState;
use crate::content::state::inode::Content;
use crate::requests::send;
use crate::routing::RegionMap;

/// The queries that read a range, each with its offset and length.
pub(super) fn chunk_queries(
    file: &FileState,
    regions: &RegionMap,
    confirmed: &ConfirmedPositions,
    fence: Fence,
    from: u64,
    to: u64,
) -> Vec<(u64, u64, DataQuery)> {
    let content = &file.content;
    let mut parts = Vec::new();
    let mut at = from;
    while at < to {
        let number = at / CHUNK_BYTES;
        let end = to.min((number + 1) * CHUNK_BYTES);
        let known = file.back.dirty.covers(at, end) || file.back.in_flight.covers(at, end);
        // Inline data is authoritative until it is copied, even if chunk 0 is allocated.
        let inline = number == 0 && !content.inline_bytes().is_empty();
        if let Some((chunk, written)) = content.chunk(number)
            && !known
            && !inline
        {
            let group = regions
                .find(Space::Data, chunk.place())
                .map(|line| line.group);
            let small = |value: u64| u32::try_from(value).expect("within a chunk");
            let (offset, len, absent_is_hole) =
                (small(at % CHUNK_BYTES), small(end - at), !written);
            let query = DataQuery::ReadAt {
                read: ChunkRead {
                    chunk,
                    fence,
                    offset,
                    len,
                    absent_is_hole,
                },
                position: group.and_then(|group| {
                    content
                        .positions
                        .for_read(confirmed, (group, chunk.place()), &(at..end))
                }),
            };
            parts.push((at, end - at, query));
        }
        at = end;
    }
    parts
}

/// Starts a read; the lease allows it.
pub(in crate::content) fn start(cx: &mut ContentContext<'_>, ino: Ino, mut call: ContentCall) {
    let ContentCall::Read {
        id: call_id,
        offset,
        size,
        ref mut fetched,
    } = call
    else {
        unreachable!("the caller starts only reads here");
    };
    let id = cx.files.fresh();
    let file = cx.files.by_ino.entry(ino).or_default();
    file.reads_pages(offset, offset.saturating_add(u64::from(size)));
    let settled = settled_version(cx.env, file, ClusterId::default());
    if let Some((version, data)) = fetched.take().map(|it| *it)
        && Some(version) == settled
    {
        file.pages_read(cx.env.now.mono);
        return replies::send(cx, call_id, Ok(Reply::Data(data)));
    }
    let head = file
        .content
        .head
        .read_to(offset.saturating_add(u64::from(size)));
    let content = &file.content;
    let end = content.size.min(offset.saturating_add(u64::from(size)));
    let len = usize::try_from(end.saturating_sub(offset)).expect("at most a u32");
    let fence = content.attr.as_ref().map_or(Fence(0), |attr| attr.fence);
    let from = offset.max(head.as_ref().map_or(0, |head| head.len() as u64));
    let parts = chunk_queries(file, cx.regions, &cx.files.positions, fence, from, end);
    let version = cx.files.disk.version(cx.env, file);
    let reading = PendingRead {
        ino,
        call,
        serial: file.lease.held.map(|held| held.serial).unwrap_or_default(),
        version: settled,
        offset,
        len,
        inline: head.unwrap_or_else(|| content.inline_bytes()),
        parts: parts
            .iter()
            .map(|(at, len, _)| Part {
                at: near(at - offset),
                len: near(*len),
                bytes: Bytes::new(),
                store_as: version.and_then(|version| version.range(*at, near(*len))),
            })
            .collect(),
        outstanding: parts.len(),
        over: file.overlay(offset, end),
        cut: content.cut_range().filter(|(from, _)| *from < end),
        failed: None,
        told: false,
        lost: false,
    };
    file.reads += 1;
    cx.files.reads.insert(id, reading);
    if parts.is_empty() {
        return finish(cx, id);
    }
    for (index, (.., query)) in parts.into_iter().enumerate() {
        let body = borrowed::redirect(cx.files.file(ino), cx.env.era.snapshot_era(), query);
        let reader = Reader::Call {
            id,
            part: index,
            ino,
            call: call_id,
        };
        match cx.files.reads[&id].parts[index].store_as {
            Some(range) => cx.files.disk.start(cx.env, range, reader, body),
            None => {
                send::submit(
                    &mut cx.request_context(),
                    reader.owner(),
                    body,
                    Bytes::new(),
                );
            }
        }
    }
}

pub(in crate::content) fn finish(cx: &mut ContentContext<'_>, id: u64) {
    let mut reading = cx.files.reads.remove(&id).expect("the caller has it");
    let now = cx.env.now.mono;
    let file = cx.files.file(reading.ino);
    file.reads -= 1;
    file.pages_read(now);
    let same = file
        .lease
        .held
        .is_some_and(|held| held.serial == reading.serial);
    if reading.lost && same {
        file.lease.held = None;
    }
    let lost = reading.lost || !same || !file.allows(LeaseKind::Shared, now);
    // A chunk may have been deleted since the lease was lost.
    if let Some(error) = reading.failed.filter(|_| !(lost && reading.told)) {
        return replies::send(cx, reading.call.id(), Err(error));
    }
    if lost {
        // A recall waits for reads, so the lease has expired.
        let is_late = !reading.lost && reading.failed.is_none();
        let result =
            (reading.version.filter(|_| is_late)).map(|it| Box::new((it, reading.bytes())));
        if let ContentCall::Read { fetched, .. } = &mut reading.call {
            *fetched = result;
        }
        file.queue.push_front(reading.call);
        if is_late {
            timeouts::note_late_response(cx, reading.ino);
        }
        return;
    }
    if file.job.is_none() && !reading.parts.is_empty() {
        // Write-back, truncation and recalls wait for reads.
        file.saved = now;
    }
    for part in &reading.parts {
        cx.files.disk.store(part.store_as, &part.bytes);
    }
    let data = reading.bytes();
    replies::send(cx, reading.call.id(), Ok(Reply::Data(data)));
}

/// lseek(2) under the lease.
pub(in crate::content) fn seek(
    files: &ContentCache,
    ino: Ino,
    offset: u64,
    what: SeekWhat,
) -> Result<Reply, FsError> {
    let file = &files.by_ino[&ino];
    let content = &file.content;
    if offset >= content.size {
        return Err(FsError::NoSuchAddress);
    }
    let at = match what {
        SeekWhat::Data => next_data(content, file, offset),
        SeekWhat::Hole => Some(next_hole(content, file, offset).min(content.size)),
    };
    at.filter(|at| what == SeekWhat::Hole || *at < content.size)
        .map(Reply::Offset)
        .ok_or(FsError::NoSuchAddress)
}

/// The first data extent that ends after `offset`.
fn stretch(content: &Content, file: &FileState, offset: u64) -> Option<(u64, u64)> {
    let mut best: Option<(u64, u64)> = None;
    let mut take = |from: u64, to: u64| {
        if to > offset && best.is_none_or(|(start, _)| from.max(offset) < start) {
            best = Some((from.max(offset), to));
        }
    };
    take(
        0,
        u64::try_from(content.inline_bytes().len()).expect("a length fits u64"),
    );
    if let Some((from, to)) = file.pages.touched {
        take(from, to);
    }
    // Unwritten chunks count too. They may hold a crashed writer's data or be lost, so a copy must read them.
    if let Some(run) = content.map.from(offset / CHUNK_BYTES) {
        take(
            run.first * CHUNK_BYTES,
            (run.first + run.count) * CHUNK_BYTES,
        );
    }
    for (start, piece) in file.back.in_flight.pieces().chain(file.back.dirty.pieces()) {
        take(
            start,
            start + u64::try_from(piece.len()).expect("a length fits u64"),
        );
    }
    best
}

fn next_data(content: &Content, file: &FileState, offset: u64) -> Option<u64> {
    stretch(content, file, offset).map(|(from, _)| from)
}

fn next_hole(content: &Content, file: &FileState, offset: u64) -> u64 {
    let mut at = offset;
    while let Some((from, to)) = stretch(content, file, at) {
        if from > at {
            break;
        }
        at = to;
    }
    at
}
