//! The hash of a file's content, in time that follows its data (docs/reference/format.md).
//!
//! BLAKE3 has no shortcut for zeros. So once a file has had [`HASHED_ZERO_PAGES`] pages of zeros, only the positions of further
//! ones are hashed. The result depends on the bytes alone, whether or not they are stored as holes.

use std::ops::Range;

use crate::Hash;
use crate::sparse::{self, PAGE_BYTES};

/// A file with no more pages of zeros has its plain BLAKE3 hash. That is 16 MiB.
const HASHED_ZERO_PAGES: u64 = 4096;
/// Ends every other hash.
const MARK: &[u8; 8] = b"\0sparse1";
const CONTEXT: &str = "polyfs mirror sparse 1";
const PAGE: u64 = PAGE_BYTES as u64;
static ZEROS: [u8; 16 * PAGE_BYTES] = [0; _];

/// Whether a hash covers every byte. Up to 0.4.0, all did.
pub(crate) fn is_plain(hash: &Hash) -> bool {
    !hash.ends_with(MARK)
}

/// Computes a [`Hash`](tyalias@Hash).
#[derive(Clone)]
pub struct Hasher {
    data: blake3::Hasher,
    /// The runs of omitted pages, except the last.
    runs: blake3::Hasher,
    last_run: Option<Range<u64>>,
    /// How many more pages of zeros count as data.
    zero_pages_left: u64,
    pages: u64,
    /// The start of the next page.
    partial: Vec<u8>,
}

impl Default for Hasher {
    fn default() -> Self {
        Self {
            data: blake3::Hasher::new(),
            runs: blake3::Hasher::new_derive_key(CONTEXT),
            last_run: None,
            zero_pages_left: HASHED_ZERO_PAGES,
            pages: 0,
            partial: Vec::new(),
        }
    }
}

fn add_run(runs: &mut blake3::Hasher, run: &Range<u64>) {
    runs.update(&run.start.to_le_bytes());
    runs.update(&run.end.to_le_bytes());
}

/// At most `limit` bytes of zeros.
fn zeros(limit: u64) -> &'static [u8] {
    &ZEROS[..usize::try_from(limit).map_or(ZEROS.len(), |it| it.min(ZEROS.len()))]
}

impl Hasher {
    /// A hasher that omits nothing.
    pub(crate) fn plain() -> Self {
        Self {
            zero_pages_left: u64::MAX,
            ..Self::default()
        }
    }

    /// The length of the content so far.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.pages * PAGE + self.partial.len() as u64
    }

    /// Appends bytes.
    pub fn update(&mut self, mut bytes: &[u8]) {
        if !self.partial.is_empty() {
            let (head, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - self.partial.len()));
            self.partial.extend_from_slice(head);
            if self.partial.len() < PAGE_BYTES {
                return;
            }
            let page = std::mem::take(&mut self.partial);
            self.add_pages(&page);
            bytes = rest;
        }
        let (pages, rest) = bytes.split_at(bytes.len() / PAGE_BYTES * PAGE_BYTES);
        self.add_pages(pages);
        self.partial.extend_from_slice(rest);
    }

    /// Appends this many zeros.
    pub fn update_zeros(&mut self, bytes: u64) {
        let head = bytes.min(self.count().next_multiple_of(PAGE) - self.count());
        self.update(zeros(head));
        self.add_zero_pages((bytes - head) / PAGE);
        self.update(zeros((bytes - head) % PAGE));
    }

    fn add_pages(&mut self, bytes: &[u8]) {
        let mut end = 0;
        for extent in sparse::extents(0, bytes) {
            self.add_zero_pages((extent.start - end) as u64 / PAGE);
            end = extent.end;
            self.pages += extent.len() as u64 / PAGE;
            self.data.update(&bytes[extent]);
        }
        self.add_zero_pages((bytes.len() - end) as u64 / PAGE);
    }

    fn add_zero_pages(&mut self, count: u64) {
        let hashed = count.min(self.zero_pages_left);
        self.zero_pages_left -= hashed;
        let mut left = hashed * PAGE;
        while left > 0 {
            self.data.update(zeros(left));
            left -= zeros(left).len() as u64;
        }
        let omitted = self.pages + hashed..self.pages + count;
        self.pages = omitted.end;
        match &mut self.last_run {
            _ if omitted.is_empty() => {}
            Some(last) if last.end == omitted.start => last.end = omitted.end,
            last => {
                if let Some(earlier) = last.replace(omitted) {
                    add_run(&mut self.runs, &earlier);
                }
            }
        }
    }

    /// The hash of the content so far.
    #[must_use]
    pub fn finalize(&self) -> Hash {
        let data = self.data.clone().update(&self.partial).finalize();
        let Some(last) = &self.last_run else {
            return data.into();
        };
        let mut runs = self.runs.clone();
        add_run(&mut runs, last);
        let mut hash = Hash::from(runs.update(data.as_bytes()).finalize());
        *hash.last_chunk_mut().expect("the mark is shorter") = *MARK;
        hash
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The hash of single bytes at these offsets in a file of `size` bytes.
    fn of(offsets: &[u64], size: u64) -> Hash {
        let mut hasher = Hasher::default();
        for offset in offsets {
            hasher.update_zeros(offset - hasher.count());
            hasher.update(b"x");
        }
        hasher.update_zeros(size - hasher.count());
        hasher.finalize()
    }

    #[test]
    fn holes_and_zeros_hash_alike_however_they_are_split() {
        for size in [5000, 16 * MIB, 20 * MIB + 77] {
            let mut offsets = [3, size / 2, size - 4097];
            let mut bytes = vec![0; usize::try_from(size).unwrap()];
            offsets.sort_unstable();
            for offset in &offsets {
                bytes[usize::try_from(*offset).unwrap()] = b'x';
            }
            for piece in [4096, 100_003] {
                let (mut hasher, mut plain) = (Hasher::default(), Hasher::plain());
                bytes.chunks(piece).for_each(|it| hasher.update(it));
                bytes.chunks(piece).for_each(|it| plain.update(it));
                assert_eq!(hasher.finalize(), of(&offsets, size));
                assert_eq!(blake3::hash(&bytes), plain.finalize());
                assert_eq!(is_plain(&hasher.finalize()), size <= 16 * MIB);
                assert_eq!(hasher.finalize() == plain.finalize(), size <= 16 * MIB);
            }
        }
    }

    #[test]
    fn the_positions_of_data_and_the_size_count_beyond_the_hashed_zeros() {
        let (far, size) = (1 << 39, 1 << 40);
        let hashes = [
            of(&[far], size),
            of(&[far + PAGE], size),
            of(&[far], size + PAGE),
            of(&[far], size + 1),
            of(&[], size),
        ];
        assert_eq!(std::collections::BTreeSet::from(hashes).len(), hashes.len());
    }
}
