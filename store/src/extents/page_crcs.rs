//! The CRCs of the pages of recently written extents.
//!
//! The thread that writes an extent computes them in the same pass as the extent's own CRC. Apply, which runs on the consensus
//! thread, derives the page map's checksums from them without reading the data again.

use std::collections::VecDeque;
use std::sync::LazyLock;

use crc_fast::{CrcAlgorithm, checksum_combine, crc32_iscsi};
use parking_lot::Mutex;
use polyfs_schema::limits::PAGE_BYTES;

use crate::extent_ref::ExtentRef;

/// Extents that are written and not yet applied; apply computes the checksums of older ones itself.
const EXTENTS_MAX: usize = 256;

/// The CRC of two concatenated pieces, of which the second has `bytes`. Takes microseconds.
fn combine(first: u32, second: u32, bytes: usize) -> u32 {
    let crc = checksum_combine(
        CrcAlgorithm::Crc32Iscsi,
        first.into(),
        second.into(),
        bytes as u64,
    );
    u32::try_from(crc).expect("CRC32C has 32 bits")
}

/// [`combine`] for a second piece of one page. It is linear in `first`, so the effect of each bit is computed once.
pub(super) fn append_page(first: u32, page: u32) -> u32 {
    static BITS: LazyLock<[u32; 32]> =
        LazyLock::new(|| std::array::from_fn(|bit| combine(1 << bit, 0, PAGE_BYTES)));
    let bits = BITS.iter().enumerate();
    bits.fold(page, |crc, (bit, effect)| {
        crc ^ (effect * ((first >> bit) & 1))
    })
}

/// The CRC of `bytes`, and the CRCs of its whole pages.
pub(super) fn compute(bytes: &[u8]) -> (u32, Vec<u32>) {
    let (pages, tail) = bytes.as_chunks::<PAGE_BYTES>();
    let pages: Vec<u32> = pages.iter().map(|page| crc32_iscsi(page)).collect();
    let whole = pages.iter().copied().fold(0, append_page);
    (
        super::checksum::Crc::resume(whole).add(tail).finish(),
        pages,
    )
}

/// The results of [`compute`], oldest first.
#[derive(Debug, Default)]
pub(super) struct PageCrcs(Mutex<VecDeque<(ExtentRef, Vec<u32>)>>);

impl PageCrcs {
    pub(super) fn insert(&self, extent: ExtentRef, pages: Vec<u32>) {
        let mut all = self.0.lock();
        // The space of a truncated entry is reused.
        all.retain(|(other, _)| *other != extent);
        if all.len() == EXTENTS_MAX {
            all.pop_front();
        }
        all.push_back((extent, pages));
    }

    pub(super) fn take(&self, extent: ExtentRef) -> Option<Vec<u32>> {
        let mut all = self.0.lock();
        let position = all.iter().position(|(other, _)| *other == extent)?;
        all.remove(position).map(|(_, pages)| pages)
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::Lineage;

    use super::super::page_map::PageSum;
    use super::*;

    #[test]
    fn derived_checksums_equal_computed_ones() {
        let sum = PageSum::new(Lineage(7), b"chunk");
        for length in [1, PAGE_BYTES, PAGE_BYTES + 1, 70_000] {
            let bytes: Vec<u8> = (0..251).cycle().take(length).collect();
            let (whole, pages) = compute(&bytes);
            assert_eq!(
                (whole, pages.len()),
                (crc32_iscsi(&bytes), length / PAGE_BYTES)
            );
            for ((bytes, crc), page) in bytes.chunks(PAGE_BYTES).zip(pages).zip(3..) {
                assert_eq!(sum.of_crc(page, crc), sum.of(page, bytes));
            }
        }
    }
}
