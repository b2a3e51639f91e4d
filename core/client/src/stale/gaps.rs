//! Tells a file's content from the gaps in a data replica that is of another age than the file's metadata.
//!
//! A missed append looks like preallocated blocks, or like a file that ends in zeros. Only the replica's horizon tells them
//! apart.

use core::time::Duration;

use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::planted;
use polyfs_schema::request::ChunkRead;
use polyfs_schema::stale::{ExpectedChunk, FoundChunk};

/// Covers the delay of the heartbeat that set a horizon.
const MARGIN: Duration = Duration::from_millis(250);

/// Whether the file has had the `bytes` that a replica returned for `read`. Otherwise the read must fail.
///
/// `local` is the metadata on that replica's node. Only its time can be compared with the horizon.
#[must_use]
pub fn is_content(
    expected: &ExpectedChunk,
    (found, local): (&FoundChunk, Option<&ExpectedChunk>),
    (read, is_borrowed): (&ChunkRead, bool),
    bytes: &[u8],
) -> bool {
    let end = read.offset.saturating_add(read.len);
    if end > expected.len || bytes.len() != read.len as usize {
        return false;
    }
    // Data is committed before the metadata that depends on it.
    let is_complete = local.is_some_and(|it| {
        it.change >= expected.change && found.horizon >= Some(it.changed + MARGIN)
    });
    if is_borrowed {
        // A clone has no record of its origin's truncations.
        return found.is_final || is_complete;
    }
    let missed_clear =
        |(offset, serial): &(u32, u64)| end > *offset && Some(*serial) > found.cleared;
    let is_cleared_later = found.cleared > Some(expected.change);
    if (is_cleared_later || expected.clears.iter().any(missed_clear))
        && !planted!("stale_ignores_truncation")
    {
        return false;
    }
    if is_complete || read.absent_is_hole || planted!("stale_trusts_zeros") {
        return true;
    }
    let (start, end) = (read.offset as usize, end as usize);
    let pages = (0_u16..).zip((0..end).step_by(PAGE_BYTES));
    pages.skip(start / PAGE_BYTES).all(|(page, at)| {
        let part = &bytes[at.max(start) - start..end.min(at + PAGE_BYTES) - start];
        // A sealed chunk stores its holes, so zeros count as absent.
        let is_absent = part.iter().all(|byte| *byte == 0);
        let may_be_padded = part.last() == Some(&0) && !found.stored.contains(page + 1);
        !(expected.allocated.contains(page) && (is_absent || may_be_padded))
    })
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use polyfs_schema::ids::Fence;
    use polyfs_schema::old_pages::PageMask;
    use polyfs_schema::place::Ino;
    use polyfs_schema::request::ChunkName;

    use super::*;

    /// A file of `len` bytes that changed at second 100, and a replica with 5,000 bytes and this horizon.
    fn chunk(len: u32, horizon: u64) -> (ExpectedChunk, FoundChunk) {
        let at = Duration::from_secs;
        let expected = ExpectedChunk {
            len,
            allocated: PageMask::of(0..len.div_ceil(4096)),
            clears: vec![],
            change: 7,
            changed: at(100),
        };
        let found = FoundChunk {
            sealed: None,
            stored: PageMask::of(0..2),
            cleared: None,
            is_final: false,
            horizon: Some(at(horizon)),
        };
        (expected, found)
    }

    fn reads(pair: &(ExpectedChunk, FoundChunk), len: u32, is_borrowed: bool) -> bool {
        reads_with(pair, Some(&pair.0), len, is_borrowed)
    }

    fn reads_with(
        (expected, found): &(ExpectedChunk, FoundChunk),
        local: Option<&ExpectedChunk>,
        len: u32,
        is_borrowed: bool,
    ) -> bool {
        let read = ChunkRead {
            chunk: ChunkName {
                ino: Ino(1),
                version: 1,
                number: 0,
            },
            fence: Fence(0),
            offset: 100,
            len: len - 100,
            absent_is_hole: false,
        };
        let mut bytes = vec![1; 5000];
        bytes.resize(len as usize, 0);
        is_content(
            expected,
            (found, local),
            (&read, is_borrowed),
            &bytes[100..],
        )
    }

    #[test]
    fn zeros_need_a_horizon_after_the_files_last_change() {
        for (size, len, expected) in [
            (5000, 5000, [true, true]),
            (6000, 6000, [false, true]),
            (20_000, 4096, [true, true]),
            (20_000, 8192, [false, true]),
            (20_000, 20_000, [false, true]),
            (5000, 6000, [false, false]),
        ] {
            let found = [100, 101].map(|horizon| reads(&chunk(size, horizon), len, false));
            assert_eq!(found, expected, "{len} of {size} bytes");
        }
    }

    #[test]
    fn zeros_need_the_files_metadata_on_the_same_node() {
        let mut pair = chunk(20_000, 900);
        let older = pair.0.clone();
        pair.0.change += 1;
        assert!(!reads_with(&pair, Some(&older), 20_000, false));
        assert!(!reads_with(&pair, None, 20_000, false));
        pair.1.stored = PageMask::of(0..9);
        assert!(!reads_with(&pair, None, 20_000, false), "a sealed hole");
        assert!(reads_with(&pair, None, 5000, false));
    }

    #[test]
    fn a_truncation_must_be_known_to_both_replicas() {
        let mut pair = chunk(5000, 900);
        pair.0.clears.push((4096, 5));
        assert!(reads(&pair, 4096, false));
        for (cleared, expected) in [(None, false), (Some(5), true), (Some(8), false)] {
            pair.1.cleared = cleared;
            assert_eq!(reads(&pair, 5000, false), expected, "{cleared:?}");
        }
    }

    #[test]
    fn a_borrowed_chunk_needs_all_writes_of_its_snapshot() {
        let mut pair = chunk(5000, 100);
        assert!(!reads(&pair, 5000, true));
        pair.1.is_final = true;
        assert!(reads(&pair, 5000, true));
    }
}
