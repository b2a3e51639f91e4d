//! Plans the steps of a content change: allocate, write data, commit the size (P9). Pure functions.

use alloc::collections::VecDeque;
use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::limits::{
    CHUNK_BYTES, EXTENT_PAYLOAD_BYTES_MIN, PAGE_BYTES, SMALL_INLINE_BYTES_MAX,
};
use polyfs_schema::planted;
use polyfs_schema::request::{ChunkName, ChunkRange, ContentOp};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::AllocateMode;

use super::dirty::Dirty;
use crate::content::state::inode::Content;
use crate::content::state::map::chunks_of;

/// Chunks allocated ahead of a sequentially growing file.
const AHEAD: u64 = 16;
/// Mode bits that a write clears.
pub(super) const PRIVILEGES: u16 = 0o6000;
/// The largest piece of data in one request.
const PIECE_BYTES_MAX: u64 = CHUNK_BYTES;
/// Small writes that go in one request.
pub(super) const PARTS_MAX: usize = 256;
/// Holes that one entry allocates. Its response lists them, and is stored in a slot.
const HOLES_MAX: usize = 512;

/// Small writes to one chunk, each with its offset.
pub(in crate::content) type Parts = Vec<(u32, Bytes)>;

/// An operation on part of one chunk.
#[derive(Clone, Debug)]
pub(in crate::content) struct Piece {
    pub(in crate::content) chunk: u64,
    pub(in crate::content) what: PieceWhat,
}

impl Piece {
    /// Takes another write to the same chunk, if both are small.
    fn takes(&mut self, chunk: u64, offset: u32, bytes: &Bytes) -> bool {
        let PieceWhat::Write(parts) = &mut self.what else {
            return false;
        };
        let together = parts.iter().map(|(_, part)| part.len()).sum::<usize>() + bytes.len();
        let taken =
            self.chunk == chunk && parts.len() < PARTS_MAX && together < EXTENT_PAYLOAD_BYTES_MIN;
        if taken {
            parts.push((offset, bytes.clone()));
        }
        taken
    }

    /// The length of a contiguous write; zero for other pieces.
    pub(super) fn row_bytes(&self) -> usize {
        let PieceWhat::Row(_, parts) = &self.what else {
            return 0;
        };
        parts.iter().map(Bytes::len).sum()
    }

    /// Cuts a long write to the first of equal parts with about `bytes_min` or more, and returns the rest.
    pub(super) fn shorten(&mut self, bytes_min: usize) -> Option<Self> {
        let bytes = self.row_bytes();
        let PieceWhat::Row(offset, parts) = &mut self.what else {
            return None;
        };
        let start = *offset as usize;
        let count = Some(bytes / bytes_min).filter(|it| *it > 1)?;
        let cut = (start + bytes / count) / PAGE_BYTES * PAGE_BYTES;
        let (mut room, mut rest) = (cut - start, Vec::new());
        for part in parts.iter_mut() {
            rest.push(part.split_off(room.min(part.len())));
            room -= part.len();
        }
        parts.retain(|it| !it.is_empty());
        rest.retain(|it| !it.is_empty());
        Some(Self {
            chunk: self.chunk,
            what: PieceWhat::Row(in_chunk(cut as u64), rest),
        })
    }
}

/// See [`Piece`].
#[derive(Clone, Debug)]
pub(in crate::content) enum PieceWhat {
    /// Bytes, each at its offset: a request costs the same whether it has one such part or many small ones.
    Write(Parts),
    /// A [`Self::Write`], with those to other chunks of its region. It is formed only when it is sent.
    Combined(Parts, Vec<(ChunkName, Parts)>),
    /// Contiguous buffers from an offset on. They are joined only when sent: copying all dirty data first would idle the
    /// disks and double the memory.
    Row(u32, Vec<Bytes>),
    /// A [`Self::Row`] in the open tail, and the file's size and mtime after it.
    Append(u32, Vec<Bytes>, u64, Timestamp),
    /// An offset and a length.
    Zero(u32, u32),
    /// The offset and length of a truncated tail, and the serial of its clearing.
    ClearTail(u32, u32, u64),
    /// An offset, and the bytes that the nodes copy there.
    Copy(u32, ChunkRange),
    /// The origin of a borrowed chunk, unless that record is lost, and the length to copy from it.
    Unshare(Option<polyfs_schema::clone::Origin>, u32),
}

/// One step of a job. The next begins when all its requests have completed.
#[derive(Clone, Debug)]
pub(in crate::content) enum Step {
    Content(ContentOp),
    Data(VecDeque<Piece>),
    /// An overwrite, in parallel with a commit that changes only mtime (P9).
    Overwrite(VecDeque<Piece>, ContentOp),
}

/// A list of steps.
pub(in crate::content) type Plan = VecDeque<Step>;

/// Whether the plan defers the mtime update.
pub(super) fn leaves_time(plan: &Plan) -> bool {
    plan.iter().all(|step| matches!(step, Step::Data(_)))
}

pub(in crate::content) fn in_chunk(offset: u64) -> u32 {
    u32::try_from(offset % CHUNK_BYTES).expect("a chunk's offsets fit u32")
}

/// Beyond this size, a truncation or fallocate moves inline content to a chunk, because it may leave holes.
const fn inline_max() -> u64 {
    SMALL_INLINE_BYTES_MAX as u64
}

/// The whole content of a small file, with what was written over it.
fn whole(content: &Content, size: u64, over: &[(u64, Bytes)]) -> Bytes {
    let len = usize::try_from(size).expect("an inline file is small");
    let mut bytes = content.inline_bytes().to_vec();
    bytes.resize(len, 0);
    for (start, piece) in over {
        let at = usize::try_from(*start).expect("inside an inline file");
        bytes[at..at + piece.len()].copy_from_slice(piece);
    }
    Bytes::from(bytes)
}

/// Inline content goes to chunk 0 before anything else becomes a chunk.
pub(super) fn to_chunks(content: &Content, plan: &mut Plan) {
    let inline = content.inline_bytes();
    if inline.is_empty() {
        return;
    }
    if content.map.find(0).is_none() {
        plan.push_back(Step::Content(ContentOp::Allocate {
            first: 0,
            count: 1,
            size: None,
        }));
    }
    let piece = Piece {
        chunk: 0,
        what: PieceWhat::Write(vec![(0, inline)]),
    };
    plan.push_back(Step::Data(VecDeque::from([piece])));
    plan.push_back(Step::Content(ContentOp::ToChunks));
}

/// Completes a pending truncation if the file grows, or a change that ends at `end` reaches beyond it. Other changes leave it
/// pending, so they succeed even if the last chunk is lost.
pub(super) fn carry_out_cut(content: &Content, end: u64, plan: &mut Plan) {
    let Some(cut) = content.cut.filter(|cut| content.size.max(end) > *cut) else {
        return;
    };
    if planted!("cut_forgotten") {
        return;
    }
    let chunk = cut / CHUNK_BYTES;
    let tail = content
        .cut_range()
        .filter(|_| content.map.find(chunk).is_some());
    let (Some((from, to)), Some(attr)) = (tail, &content.attr) else {
        return plan.push_back(Step::Content(ContentOp::CutDone { size: cut }));
    };
    // Completing the truncation raises the change number, so the next clear has a higher serial (P15).
    let (len, serial) = (
        u32::try_from(to - from).expect("within a chunk"),
        attr.change,
    );
    let what = PieceWhat::ClearTail(in_chunk(from), len, serial);
    plan.push_back(Step::Data(VecDeque::from([Piece { chunk, what }])));
    plan.push_back(Step::Content(ContentOp::TailCleared { size: cut, serial }));
}

/// Merges consecutive allocations, which must ascend.
pub(super) fn merge_allocations(plan: &mut Plan) {
    let mut steps = core::mem::take(plan);
    while !steps.is_empty() {
        let mut ranges = Vec::new();
        while ranges.len() < HOLES_MAX
            && let Some(&Step::Content(ContentOp::Allocate {
                first,
                count,
                size: None,
            })) = steps.front()
        {
            append_runs(&mut ranges, &[(first, count)]);
            steps.pop_front();
        }
        plan.extend(match ranges[..] {
            [] => steps.pop_front(),
            [(first, count)] => Some(Step::Content(ContentOp::Allocate {
                first,
                count,
                size: None,
            })),
            _ => Some(Step::Content(ContentOp::AllocateRanges { ranges })),
        });
    }
}

/// Appends ascending runs, merging those that touch.
pub(super) fn append_runs(runs: &mut Vec<(u64, u64)>, later: &[(u64, u64)]) {
    for &(first, count) in later {
        match runs.last_mut() {
            Some((start, len)) if first <= *start + *len => {
                *len = (*len).max(first + count - *start)
            }
            Some(_) | None => runs.push((first, count)),
        }
    }
}

fn zero_piece(from: u64, to: u64) -> Piece {
    Piece {
        chunk: from / CHUNK_BYTES,
        what: PieceWhat::Zero(
            in_chunk(from),
            u32::try_from(to - from).expect("within a chunk"),
        ),
    }
}

/// Concatenates buffers. A single one is not copied.
pub(super) fn join(parts: &[Bytes]) -> Bytes {
    match parts {
        [only] => only.clone(),
        parts => parts.concat().into(),
    }
}

/// Splits extents at chunk boundaries and merges adjacent ones.
pub(super) fn cut_up(over: &[(u64, Bytes)]) -> VecDeque<Piece> {
    let mut pieces: VecDeque<Piece> = VecDeque::new();
    let mut joined: Vec<Bytes> = Vec::new();
    let (mut start, mut end) = (0_u64, 0_u64);
    let mut flush = |start: u64, joined: &mut Vec<Bytes>| {
        let parts = core::mem::take(joined);
        if parts.is_empty() {
            return;
        }
        let (chunk, offset) = (start / CHUNK_BYTES, in_chunk(start));
        if parts.iter().map(Bytes::len).sum::<usize>() >= EXTENT_PAYLOAD_BYTES_MIN {
            let what = PieceWhat::Row(offset, parts);
            return pieces.push_back(Piece { chunk, what });
        }
        let bytes = join(&parts);
        let last = pieces.back_mut();
        if !last.is_some_and(|last| last.takes(chunk, offset, &bytes)) {
            let what = PieceWhat::Write(vec![(offset, bytes)]);
            pieces.push_back(Piece { chunk, what });
        }
    };
    for (offset, piece) in over {
        let (mut offset, mut rest) = (*offset, piece.clone());
        while !rest.is_empty() {
            if offset != end || end.is_multiple_of(CHUNK_BYTES) {
                flush(start, &mut joined);
                start = offset;
            }
            let room = PIECE_BYTES_MAX - offset % CHUNK_BYTES;
            let taken = rest
                .len()
                .min(usize::try_from(room).expect("within a chunk"));
            let head = rest.split_to(taken);
            offset += u64::try_from(taken).expect("a length fits u64");
            end = offset;
            joined.push(head);
        }
    }
    flush(start, &mut joined);
    pieces
}

/// Which chunks pieces touch, as (first, count).
pub(in crate::content) fn chunks_touched(pieces: &VecDeque<Piece>) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for piece in pieces {
        match runs.last_mut() {
            Some((first, count)) if piece.chunk < *first + *count => {}
            Some((first, count)) if piece.chunk == *first + *count => *count += 1,
            _ => runs.push((piece.chunk, 1)),
        }
    }
    runs
}

/// Whether writing these chunks changes no metadata but mtime.
fn only_overwrites(content: &Content, written: &[(u64, u64)]) -> bool {
    let known = |chunk| content.map.find(chunk).is_some_and(|run| run.written);
    let mut chunks = written
        .iter()
        .flat_map(|(first, count)| *first..first + count);
    let attr = content.latest();
    !written.is_empty()
        && chunks.all(known)
        && attr.is_some_and(|attr| attr.size == content.size && attr.mode & PRIVILEGES == 0)
}

/// Plans the write-back of all dirty data to chunks.
pub(in crate::content) fn write_back(
    content: &Content,
    in_flight: &Dirty,
    may_defer_times: bool,
) -> Plan {
    let over: Vec<(u64, Bytes)> = in_flight
        .pieces()
        .map(|(start, piece)| (start, piece.clone()))
        .collect();
    let mut plan = Plan::new();
    if over.is_empty() {
        let mtime = content.mtime;
        return Plan::from([Step::Content(ContentOp::Times { mtime })]);
    }
    to_chunks(content, &mut plan);
    carry_out_cut(content, content.size, &mut plan);
    let pieces = cut_up(&over);
    let written = chunks_touched(&pieces);
    allocate(content, &written, &mut plan);
    // Deferring mtime saves a log entry for each synced overwrite.
    let behind = may_defer_times && !content.fence_is_new;
    let overwrites = plan.is_empty() && only_overwrites(content, &written);
    if behind && overwrites {
        plan.push_back(Step::Data(pieces));
        return plan;
    }
    let commit = ContentOp::Commit {
        written,
        size: content.size,
        mtime: content.mtime,
    };
    if overwrites {
        plan.push_back(Step::Overwrite(pieces, commit));
        return plan;
    }
    let commit = Step::Content(commit);
    plan.extend([Step::Data(pieces), commit]);
    plan
}

pub(in crate::content) fn allocate(content: &Content, written: &[(u64, u64)], plan: &mut Plan) {
    let end_of_map = content.map.end();
    // Chunk 0 is named by `to_chunks` when there is inline content.
    let copied = u64::from(!content.inline_bytes().is_empty());
    for (first, count) in written {
        for (hole, len) in content.map.holes((*first).max(copied), first + count) {
            let grows = hole == end_of_map && end_of_map >= AHEAD;
            let count = if grows { len + AHEAD } else { len };
            plan.push_back(Step::Content(ContentOp::Allocate {
                first: hole,
                count,
                size: None,
            }));
        }
    }
}

/// Plans the truncation of a clean file.
pub(in crate::content) fn set_size(content: &Content, size: u64) -> Plan {
    let mut plan = Plan::new();
    if size > content.size {
        if size > inline_max() {
            to_chunks(content, &mut plan);
        }
        carry_out_cut(content, size, &mut plan);
    }
    plan.push_back(Step::Content(ContentOp::Truncate { size }));
    plan
}

fn touch(content: &Content, plan: &mut Plan) {
    plan.push_back(Step::Content(ContentOp::Commit {
        written: Vec::new(),
        size: content.size,
        mtime: content.mtime,
    }));
}

/// Zeros the partial chunks of `from..to`. Returns the range of whole ones.
fn zero_parts(content: &Content, from: u64, to: u64, plan: &mut Plan) -> (u64, u64) {
    let first_whole = from.div_ceil(CHUNK_BYTES);
    let end_whole = to / CHUNK_BYTES;
    let ranges = if first_whole > end_whole {
        vec![(from, to)]
    } else {
        vec![
            (from, first_whole * CHUNK_BYTES),
            (end_whole * CHUNK_BYTES, to),
        ]
    };
    let pieces: VecDeque<Piece> = ranges
        .into_iter()
        .filter(|(from, to)| from < to && content.map.find(from / CHUNK_BYTES).is_some())
        .map(|(from, to)| zero_piece(from, to))
        .collect();
    if !pieces.is_empty() {
        plan.push_back(Step::Data(pieces));
    }
    (first_whole, end_whole.max(first_whole))
}

fn free(content: &Content, first: u64, end: u64, plan: &mut Plan) {
    let mut at = first;
    while let Some(run) = content.map.from(at).filter(|run| run.first < end) {
        let low = run.first.max(first);
        let high = (run.first + run.count).min(end);
        plan.push_back(Step::Content(ContentOp::Free {
            first: low,
            count: high - low,
        }));
        at = high;
        if at >= end {
            break;
        }
    }
}

/// fallocate(2) of a file with nothing dirty.
pub(in crate::content) fn fallocate(
    content: &Content,
    offset: u64,
    len: u64,
    mode: AllocateMode,
) -> Plan {
    let end = offset + len;
    let grown = match mode {
        AllocateMode::Extend | AllocateMode::Zero => content.size.max(end),
        AllocateMode::KeepSize | AllocateMode::Punch | AllocateMode::ZeroKeepSize => content.size,
    };
    let zeroes = matches!(
        mode,
        AllocateMode::Punch | AllocateMode::Zero | AllocateMode::ZeroKeepSize
    );
    let mut plan = Plan::new();
    if content.map.is_empty() && content.size.max(end).max(grown) <= inline_max() {
        let zeros = Bytes::from(vec![
            0;
            usize::try_from(end.min(grown).saturating_sub(offset))
                .expect("within an inline file")
        ]);
        let over = if zeroes && offset < grown {
            vec![(offset, zeros)]
        } else {
            vec![]
        };
        plan.push_back(Step::Content(ContentOp::WriteInline {
            content: whole(content, grown, &over),
            mtime: content.mtime,
        }));
        return plan;
    }
    to_chunks(content, &mut plan);
    carry_out_cut(content, if zeroes { end } else { grown }, &mut plan);
    let mut now = content.clone();
    if !content.inline_bytes().is_empty() {
        now.map.set(polyfs_schema::request::Run {
            first: 0,
            count: 1,
            version: 0,
            written: true,
        });
    }
    let grows = (grown > content.size).then_some(grown);
    if zeroes {
        let (first, end_whole) = zero_parts(&now, offset, end, &mut plan);
        free(&now, first, end_whole, &mut plan);
        now.map.remove(first, end_whole);
    }
    if mode == AllocateMode::Punch {
        touch(content, &mut plan);
        return plan;
    }
    let holes = now.map.holes(offset / CHUNK_BYTES, chunks_of(end));
    for (first, count) in holes {
        plan.push_back(Step::Content(ContentOp::Allocate {
            first,
            count,
            size: None,
        }));
    }
    plan.push_back(Step::Content(match grows {
        Some(size) => ContentOp::Allocate {
            first: offset / CHUNK_BYTES,
            count: chunks_of(end) - offset / CHUNK_BYTES,
            size: Some(size),
        },
        None => ContentOp::Commit {
            written: Vec::new(),
            size: content.size,
            mtime: content.mtime,
        },
    }));
    plan
}

#[cfg(test)]
mod tests {
    use polyfs_seeds::check_property;

    use super::*;

    #[test]
    fn shortened_pieces_have_the_same_bytes_and_the_requested_size() {
        let sizes = proptest::collection::vec(40_000..280_000_usize, 2..=3);
        check_property(
            64,
            (0..200_000_u64, sizes, 32..70_usize),
            |(start, sizes, pages)| {
                let buffers = Vec::from_iter(
                    (1..)
                        .zip(sizes)
                        .map(|(fill, size)| Bytes::from(vec![fill; size])),
                );
                let what = PieceWhat::Row(in_chunk(start), buffers.clone());
                let (mut next, mut sent) = (Some(Piece { chunk: 0, what }), Vec::new());
                let whole = join(&buffers);
                while let Some(mut piece) = next {
                    next = piece.shorten(pages * PAGE_BYTES);
                    let PieceWhat::Row(offset, parts) = piece.what else {
                        panic!("a row stays one")
                    };
                    let part = join(&parts);
                    assert_eq!(u64::from(offset), start + sent.len() as u64);
                    assert!(part.len() > (pages - 1) * PAGE_BYTES || part.len() == whole.len());
                    assert!(part.len() < 2 * pages * PAGE_BYTES);
                    sent.extend_from_slice(&part);
                }
                assert!(sent == whole);
            },
        );
    }
}
