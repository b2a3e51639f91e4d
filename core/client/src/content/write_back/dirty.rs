//! Uncommitted bytes of one file, as extents that do not overlap.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedMap;

/// The pieces, by offset.
#[derive(Clone, Debug, Default)]
pub(in crate::content) struct Dirty {
    pieces: SortedMap<u64, Bytes>,
    bytes: usize,
}

impl Dirty {
    pub(in crate::content) const fn len(&self) -> usize {
        self.bytes
    }

    /// All pieces in order.
    pub(in crate::content) fn pieces(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.pieces.iter().map(|(start, piece)| (*start, piece))
    }

    /// Inserts an extent, replacing existing bytes.
    pub(in crate::content) fn put(&mut self, offset: u64, data: Bytes) {
        if data.is_empty() {
            return;
        }
        self.clear(offset, end_of(offset, &data));
        self.bytes += data.len();
        self.pieces.insert(offset, data);
    }

    /// Inserts an extent, keeping existing bytes.
    pub(super) fn put_under(&mut self, offset: u64, data: Bytes) {
        let newer = self.within(offset, end_of(offset, &data));
        self.put(offset, data);
        for (start, piece) in newer {
            self.put(start, piece);
        }
    }

    /// Removes the bytes between two offsets.
    pub(in crate::content) fn clear(&mut self, from: u64, to: u64) {
        let first = self
            .pieces
            .range(..from)
            .next_back()
            .filter(|(start, piece)| end_of(**start, piece) > from)
            .map(|(start, _)| *start);
        let touched: Vec<u64> = first
            .into_iter()
            .chain(self.pieces.range(from..to).map(|(start, _)| *start))
            .collect();
        for start in touched {
            let piece = self.pieces.remove(&start).expect("listed just now");
            self.bytes -= piece.len();
            let end = end_of(start, &piece);
            if start < from {
                self.keep(start, part(&piece, start, start, from));
            }
            if end > to {
                self.keep(to, part(&piece, start, to, end));
            }
        }
    }

    pub(in crate::content) fn keep(&mut self, offset: u64, piece: Bytes) {
        self.bytes += piece.len();
        self.pieces.insert(offset, piece);
    }

    /// The extents between two offsets.
    pub(in crate::content) fn within(&self, from: u64, to: u64) -> Vec<(u64, Bytes)> {
        let first = self.pieces.range(..from).next_back();
        first
            .into_iter()
            .chain(self.pieces.range(from..to.max(from)))
            .filter(|(start, piece)| **start < to && end_of(**start, piece) > from)
            .map(|(start, piece)| {
                let (low, high) = ((*start).max(from), end_of(*start, piece).min(to));
                (low, part(piece, *start, low, high))
            })
            .collect()
    }

    /// Whether every byte between two offsets is there.
    pub(in crate::content) fn covers(&self, from: u64, to: u64) -> bool {
        let mut reached = from;
        for (start, piece) in self.within(from, to) {
            if start > reached {
                return false;
            }
            reached = end_of(start, &piece);
        }
        reached >= to
    }

    pub(in crate::content) fn take(&mut self) -> Self {
        core::mem::take(self)
    }
}

fn end_of(start: u64, piece: &Bytes) -> u64 {
    start + u64::try_from(piece.len()).expect("a length fits u64")
}

fn part(piece: &Bytes, start: u64, from: u64, to: u64) -> Bytes {
    let at = |offset: u64| usize::try_from(offset - start).expect("inside a piece");
    piece.slice(at(from)..at(to))
}

#[cfg(test)]
mod tests;
