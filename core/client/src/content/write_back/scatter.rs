//! Combines small writes to several chunks of one region, so that a checkpoint's scattered pages need few requests.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::ids::Fence;
use polyfs_schema::limits::EXTENT_PAYLOAD_BYTES_MIN;
use polyfs_schema::request::{ChunkName, DataOp, Space};

use super::plan::{PARTS_MAX, Parts, Piece, PieceWhat};
use crate::content::state::inode::Content;
use crate::routing::RegionMap;

/// The number of queued pieces that one request may pass over. It keeps the cost of a long queue linear.
const SKIPPED_MAX: usize = 256;

fn bytes_of(parts: &[(u32, Bytes)]) -> usize {
    parts.iter().map(|(_, part)| part.len()).sum()
}

/// Moves the queued writes that fit the same request into `piece`. Pieces never overlap, so their order is free.
pub(super) fn combine(
    piece: &mut Piece,
    queue: &mut VecDeque<Piece>,
    content: &Content,
    regions: &RegionMap,
) {
    let (PieceWhat::Write(own), Some((first, _))) = (&mut piece.what, content.chunk(piece.chunk))
    else {
        return;
    };
    let Some(region) = regions.find(Space::Data, first.place()) else {
        return;
    };
    let (mut bytes, mut count) = (bytes_of(own), own.len());
    let (mut others, mut skipped) = (Vec::new(), 0);
    while let Some(next) = queue.get_mut(skipped).filter(|_| skipped < SKIPPED_MAX) {
        if let PieceWhat::Write(parts) = &mut next.what
            && let Some((name, _)) = content.chunk(next.chunk)
            && name.volume() == first.volume()
            && region.places.contains(name.place())
        {
            (bytes, count) = (bytes + bytes_of(parts), count + parts.len());
            if bytes >= EXTENT_PAYLOAD_BYTES_MIN || count > PARTS_MAX {
                break;
            }
            others.push((name, core::mem::take(parts)));
            queue.remove(skipped);
        } else {
            skipped += 1;
        }
    }
    if !others.is_empty() {
        piece.what = PieceWhat::Combined(core::mem::take(own), others);
    }
}

/// The simplest operation that writes `parts` to `chunk` and `others` to theirs, and its payload.
pub(super) fn write_op(
    chunk: ChunkName,
    fence: Fence,
    parts: &[(u32, Bytes)],
    others: &[(ChunkName, Parts)],
) -> (DataOp, Bytes) {
    if let ([(offset, bytes)], []) = (parts, others) {
        let offset = *offset;
        return (
            DataOp::Write {
                chunk,
                fence,
                offset,
            },
            bytes.clone(),
        );
    }
    let mut payload: Vec<u8> = Vec::new();
    let mut pack = |parts: &[(u32, Bytes)]| {
        let mut ranges = Vec::with_capacity(parts.len());
        for (offset, part) in parts {
            payload.extend_from_slice(part);
            ranges.push((*offset, u32::try_from(part.len()).expect("within a chunk")));
        }
        ranges
    };
    let parts = pack(parts);
    let others: Vec<_> = others
        .iter()
        .map(|(name, parts)| (*name, pack(parts)))
        .collect();
    let op = match others.is_empty() {
        true => DataOp::Scatter {
            chunk,
            fence,
            parts,
        },
        false => DataOp::ScatterChunks {
            chunk,
            fence,
            parts,
            others,
        },
    };
    (op, payload.into())
}
