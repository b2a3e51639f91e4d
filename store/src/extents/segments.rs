//! Segments: the units in which the bitmap of mapped blocks is stored. Each covers 64 MiB of a data file.
//!
//! A segment's number is its position in its file, times 2^32, plus the file's number. Its neighbours are thus at the
//! same position of other files, and usually equal to it.

use std::collections::BTreeSet;

use super::run::BlockRun;

pub(super) const WORDS: usize = 256;
pub(super) const BLOCKS: u32 = 256 * 64;

/// What a checkpoint must store.
#[derive(Debug)]
pub(crate) struct SegmentUpdate {
    /// These replace all stored segments.
    pub(crate) is_complete: bool,
    /// Numbers and encoded bitmaps.
    pub(crate) segments: Vec<(u64, Vec<u8>)>,
}

/// The segments whose stored form is out of date.
#[derive(Debug, Default)]
pub(crate) struct Unsaved {
    /// Whether any valid form is stored.
    pub(super) has_base: bool,
    /// An unreadable page map was deleted, so only a scan can tell which blocks are in use.
    pub(crate) has_leak: bool,
    pub(super) changed: BTreeSet<u64>,
    /// Those of the running checkpoint, and of failed ones.
    pub(super) frozen: BTreeSet<u64>,
}

impl Unsaved {
    pub(crate) fn note_saved(&mut self) {
        self.has_base = true;
        self.frozen.clear();
    }
}

/// The segments that a run touches.
pub(super) fn of(run: BlockRun) -> impl Iterator<Item = u64> {
    let positions = run.first / BLOCKS..run.end().div_ceil(BLOCKS);
    positions.map(move |position| (u64::from(position) << 32) | u64::from(run.file))
}

/// A segment's file, and its position there.
pub(super) fn locate(segment: u64) -> (u32, u32) {
    let half = |bits: u64| u32::try_from(bits).expect("it has 32 bits");
    (half(segment & u64::from(u32::MAX)), half(segment >> 32))
}

/// Each run of equal words is its length minus 1, and the word. Trailing zeros are omitted.
pub(super) fn encode(words: &[u64]) -> Vec<u8> {
    let end = words
        .iter()
        .rposition(|word| *word != 0)
        .map_or(0, |last| last + 1);
    let mut bytes = Vec::new();
    for run in words[..end].chunk_by(|one, next| one == next) {
        bytes.push(u8::try_from(run.len() - 1).expect("a segment has 256 words"));
        bytes.extend(run[0].to_le_bytes());
    }
    bytes
}

pub(super) fn decode(bytes: &[u8]) -> Vec<u64> {
    let mut words = Vec::new();
    for &[repeats, ref word @ ..] in bytes.as_chunks::<9>().0 {
        words.resize(
            words.len() + 1 + usize::from(repeats),
            u64::from_le_bytes(*word),
        );
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_fixed() {
        let bytes = [1, 2, 1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(encode(&[258, 258, 7, 0]), bytes);
        assert_eq!(decode(&bytes), [258, 258, 7]);
        assert_eq!(encode(&[u64::MAX; WORDS]), [255; 9]);
        let run = BlockRun {
            file: 3,
            first: BLOCKS - 1,
            count: 2,
        };
        assert_eq!(Vec::from_iter(of(run)), [3, (1 << 32) + 3]);
    }
}
