//! Maps byte ranges of a file to its chunks.

use std::io;
use std::ops::Range;

use crate::packs::{Chunk, Packs};
use crate::record::{CHUNK_BYTES, Digest, Node};

/// The chunk that holds `offset`, and the range in it of at most `length` bytes from there.
pub(crate) fn locate(offset: u64, length: u64) -> (u64, Range<usize>) {
    let start = offset % CHUNK_BYTES;
    let end = start.saturating_add(length).min(CHUNK_BYTES);
    let narrow = |n| usize::try_from(n).expect("a chunk has at most 1 MiB");
    (offset / CHUNK_BYTES, narrow(start)..narrow(end))
}

/// The stored bytes of a chunk; none for a hole.
pub(crate) fn load(packs: &mut Packs, node: &Node, index: u64) -> io::Result<Chunk> {
    node.chunks
        .get(&index)
        .map_or_else(|| Ok(Chunk::default()), |&digest| packs.get(digest))
}

/// Fills `buffer` from `start` in a chunk, with zeros beyond its end.
pub(crate) fn copy_out(chunk: &[u8], start: usize, buffer: &mut [u8]) {
    let stored = chunk.get(start..).unwrap_or_default();
    let length = stored.len().min(buffer.len());
    buffer[..length].copy_from_slice(&stored[..length]);
    buffer[length..].fill(0);
}

/// A chunk's address and the bytes to store, which exclude final zeros. `None` if it is all zeros and so becomes a hole.
pub(crate) fn address(chunk: &[u8]) -> Option<(Digest, &[u8])> {
    let end = polyfs_mirror::sparse::extents(0, chunk).pop()?.end;
    let stored = &chunk[..=chunk[..end].iter().rposition(|&byte| byte != 0)?];
    Some((Digest::of(stored), stored))
}
