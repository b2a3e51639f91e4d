//! In-memory checksums of the database file's blocks.
//!
//! redb does not verify what it reads. After a misdirected write, a block may hold an older page that is valid in
//! itself, so keys would vanish or old values return. These checksums detect that. They are never stored:
//! a block gets one when it is written, or when its page is first read and passes redb's own checksum.

use std::sync::{Arc, Mutex, MutexGuard};

use super::unverified::Unverified;
use crate::aligned::BLOCK_BYTES;
use crate::extents::Crc;

/// The known checksums of 4 KiB blocks, four bytes each. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct BlockSums(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
pub(super) struct Known {
    /// Indexed by block. 0 means unknown.
    sums: Vec<u32>,
    /// If present, a page that is neither here nor in `sums` is refused.
    pub(super) unverified: Option<Unverified>,
}

impl BlockSums {
    pub(super) fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().expect("nothing panics under this lock")
    }
}

impl Known {
    /// Records the content of a range. The checksum of a partly covered block becomes unknown.
    pub(super) fn learn(&mut self, offset: u64, bytes: &[u8]) {
        self.forget(offset, bytes.len());
        let first = offset.next_multiple_of(BLOCK_BYTES as u64);
        let skipped = index(first - offset).min(bytes.len());
        let (whole, _) = bytes[skipped..].as_chunks::<BLOCK_BYTES>();
        for (block, bytes) in (block_at(first)..).zip(whole) {
            self.sums[block] = sum_of(bytes);
        }
    }

    /// Marks a range as unknown, because a write to it may or may not have happened.
    pub(super) fn forget(&mut self, offset: u64, len: usize) {
        let end = block_at((offset + len as u64).next_multiple_of(BLOCK_BYTES as u64));
        if self.sums.len() < end {
            self.sums.resize(end, 0);
        }
        self.sums[block_at(offset)..end].fill(0);
        if let Some(unverified) = &mut self.unverified {
            unverified.remove(block_at(offset)..end);
        }
    }

    /// Records the file's new length. Any growth reads as zeros.
    pub(super) fn truncate(&mut self, len: u64) {
        self.sums.truncate(block_at(len));
        if let Some(unverified) = &mut self.unverified {
            unverified.remove(block_at(len)..usize::MAX);
        }
    }

    /// The offsets of at most `count` blocks that were read or written, spread over the file.
    pub(super) fn sample(&self, count: usize, seed: u64) -> Vec<u64> {
        let step = self.sums.len().div_ceil(count).max(1);
        let blocks = (index(seed % step as u64)..self.sums.len()).step_by(step);
        let known = blocks.filter(|block| self.sums[*block] != 0);
        known
            .map(|block| block as u64 * BLOCK_BYTES as u64)
            .collect()
    }

    pub(super) fn is_unverified(&self, offset: u64) -> bool {
        self.unverified
            .as_ref()
            .is_some_and(|it| it.page_bytes(block_at(offset)).is_some())
    }

    /// Whether a page that was read is intact. redb verifies its header itself.
    pub(super) fn verify(&mut self, offset: u64, page: &[u8]) -> bool {
        if let Some(unverified) = self.unverified.as_mut().filter(|_| offset > 0) {
            let first = block_at(offset);
            if unverified.verify(first, page).is_some() {
                self.learn(offset, page);
                return true;
            }
            let sums = self.sums.get(first..first + page.len() / BLOCK_BYTES);
            if sums.is_none_or(|it| it.contains(&0)) {
                return false;
            }
        }
        self.matches(offset, page)
    }

    /// Whether bytes that were read match all known checksums.
    fn matches(&self, offset: u64, bytes: &[u8]) -> bool {
        let first = offset.next_multiple_of(BLOCK_BYTES as u64);
        let skipped = index(first - offset).min(bytes.len());
        let (whole, _) = bytes[skipped..].as_chunks::<BLOCK_BYTES>();
        let known = self.sums.iter().skip(block_at(first));
        known
            .zip(whole)
            .all(|(sum, bytes)| *sum == 0 || *sum == sum_of(bytes))
    }
}

fn sum_of(block: &[u8]) -> u32 {
    Crc::of(block).max(1)
}

fn block_at(offset: u64) -> usize {
    index(offset / BLOCK_BYTES as u64)
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("a file is no larger than memory can count")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_blocks_are_checked() {
        let sums = BlockSums::default();
        let mut known = sums.lock();
        let (old, new) = (vec![1; 3 * BLOCK_BYTES], vec![2; 3 * BLOCK_BYTES]);
        assert!(known.matches(0, &old), "nothing is known yet");
        known.learn(0, &old);
        assert!(known.matches(0, &old) && !known.matches(0, &new));
        assert!(
            known.matches(100, &old[..5000]),
            "what is read in part is not"
        );
        assert!(!known.matches(100, &new[..8100]), "but for the block in it");
        // The end of the first block and the beginning of the second.
        known.learn(4000, &new[..200]);
        assert!(known.matches(0, &new[..2 * BLOCK_BYTES]));
        assert!(!known.matches(2 * BLOCK_BYTES as u64, &new[..BLOCK_BYTES]));
        known.truncate(2 * BLOCK_BYTES as u64);
        assert!(known.matches(2 * BLOCK_BYTES as u64, &new[..BLOCK_BYTES]));
    }
}
