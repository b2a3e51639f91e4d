//! Tracks the holes of the database file, and the writes that decide which blocks may become holes.

use std::ops::Range;

use crate::aligned::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// So many free blocks stay allocated, or twice those written since the last trim. Commits then rarely need space from
/// a full disk.
pub(super) const KEPT_BLOCKS_MIN: u64 = 1024;

/// What the backend has seen since the start. Earlier holes count as allocated until they are punched again.
#[derive(Default)]
pub(super) struct Holes {
    /// One bit per block, set for a hole.
    bits: Vec<u64>,
    /// redb's header as last written. No block checksum would cover a read of it.
    pub(super) header: Vec<u8>,
    /// The blocks written since then. After a commit, redb may take pages that the commit lists as free.
    after_header: Vec<Range<u64>>,
    /// The blocks written since the last trim.
    pub(super) written_blocks: u64,
}

impl Holes {
    /// Records a write, before it begins.
    pub(super) fn note_write(&mut self, offset: u64, bytes: &[u8]) {
        let blocks = offset / BLOCK..(offset + bytes.len() as u64).div_ceil(BLOCK);
        self.written_blocks += blocks.end - blocks.start;
        self.set(&blocks, false);
        if offset == 0 {
            bytes.clone_into(&mut self.header);
            self.after_header = Vec::new();
        } else {
            self.after_header.push(blocks);
        }
    }

    pub(super) fn is_written_since_commit(&self, blocks: &Range<u64>) -> bool {
        let overlaps = |it: &Range<u64>| it.start.max(blocks.start) < it.end.min(blocks.end);
        self.after_header.iter().any(overlaps)
    }

    pub(super) fn set(&mut self, blocks: &Range<u64>, is_hole: bool) {
        for (at, mask) in words(blocks) {
            self.bits.resize(self.bits.len().max(at + 1), 0);
            self.bits[at] = if is_hole {
                self.bits[at] | mask
            } else {
                self.bits[at] & !mask
            };
        }
    }

    /// How many of these blocks take space.
    pub(super) fn allocated(&self, blocks: &Range<u64>) -> u64 {
        let allocated = words(blocks).map(|(at, mask)| mask & !self.bits.get(at).unwrap_or(&0));
        allocated.map(|word| u64::from(word.count_ones())).sum()
    }
}

/// The index and mask of each word that has bits of the range.
fn words(bits: &Range<u64>) -> impl Iterator<Item = (usize, u64)> {
    (bits.start / 64..bits.end.div_ceil(64)).map(|word| {
        let below = bits.start.saturating_sub(word * 64);
        let above = (word * 64 + 64).saturating_sub(bits.end);
        let at = usize::try_from(word).expect("the bitmap fits in memory");
        (at, (u64::MAX << below) & (u64::MAX >> above))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_fills_its_holes_and_protects_them_until_the_next_commit() {
        let mut holes = Holes::default();
        holes.set(&(60..200), true);
        holes.note_write(127 * BLOCK, &[1; 2 * BLOCK_BYTES]);
        assert_eq!(holes.allocated(&(59..300)), 1 + 2 + 100);
        assert!(holes.is_written_since_commit(&(128..130)));
        assert!(!holes.is_written_since_commit(&(129..130)));
        holes.note_write(0, b"header");
        assert!(!holes.is_written_since_commit(&(128..130)));
    }
}
