//! Tells a file's content from the gaps in a data replica that is of another age than the file's metadata.
//!
//! A missed append looks like preallocated blocks, or like a file that ends in zeros. Only the replica's horizon tells them
//! apart.

use core::time::Duration;

use polyfs_schema::limits::{PAGE_BYTES, WRITE_BACK_AGE};
use polyfs_schema::planted;
use polyfs_schema::request::ChunkRead;
use polyfs_schema::stale::{ExpectedChunk, FoundChunk};

/// Covers the delay of the heartbeat that set a horizon, and the skew of synchronised clocks.
const MARGIN: Duration = Duration::from_millis(250);
/// A write is normally committed within this time of its file's ctime.
const WRITE_BACK: Duration = WRITE_BACK_AGE.saturating_mul(2);
/// The same on a slow link.
const SLOW_WRITE_BACK: Duration = Duration::from_secs(60);

/// Whether the file has had the `bytes` that a replica returned for `read`. Otherwise the read must fail.
#[must_use]
pub fn is_content(
    expected: &ExpectedChunk,
    found: &FoundChunk,
    (read, is_borrowed): (&ChunkRead, bool),
    bytes: &[u8],
) -> bool {
    let end = read.offset.saturating_add(read.len);
    if end > expected.len || bytes.len() != read.len as usize {
        return false;
    }
    // Data is committed before the metadata that depends on it.
    let has_writes = |delay: Duration| {
        found.horizon >= Some((expected.ctime + delay).min(expected.last_entry + MARGIN))
    };
    let is_in_step = found
        .horizon
        .is_some_and(|it| it + WRITE_BACK * 2 >= expected.last_entry);
    let is_complete = has_writes(if is_in_step {
        WRITE_BACK
    } else {
        SLOW_WRITE_BACK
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
    let lacks = |page| expected.allocated.contains(page) && !found.stored.contains(page);
    let (start, end) = (read.offset as usize, end as usize);
    let pages = (0_u16..).zip((0..end).step_by(PAGE_BYTES));
    pages.skip(start / PAGE_BYTES).all(|(page, at)| {
        let up_to_here = &bytes[..end.min(at + PAGE_BYTES) - start];
        let may_be_padded = found.stored.contains(page)
            && !found.stored.contains(page + 1)
            && up_to_here.last() == Some(&0);
        match may_be_padded {
            true => has_writes(WRITE_BACK) && !lacks(page + 1),
            false => !lacks(page),
        }
    })
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use polyfs_schema::ids::Fence;
    use polyfs_schema::old_pages::PageMask;
    use polyfs_schema::place::Ino;
    use polyfs_schema::request::ChunkName;
    use polyfs_schema::time::Timestamp;

    use super::*;

    /// A file of `len` bytes that changed at second 100, and a replica with 5,000 bytes and this horizon.
    fn chunk(len: u32, horizon: i64) -> (ExpectedChunk, FoundChunk) {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let expected = ExpectedChunk {
            len,
            allocated: PageMask::of(0..len.div_ceil(4096)),
            clears: vec![],
            change: 7,
            ctime: at(100),
            last_entry: at(500),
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

    fn reads((expected, found): &(ExpectedChunk, FoundChunk), len: u32, is_borrowed: bool) -> bool {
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
        is_content(expected, found, (&read, is_borrowed), &bytes[100..])
    }

    #[test]
    fn zeros_need_a_horizon_after_the_files_last_change() {
        for (size, len, expected) in [
            (5000, 5000, [true, true, true]),
            (6000, 6000, [false, true, true]),
            (20_000, 4096, [true, true, true]),
            (20_000, 8192, [false, false, true]),
            (20_000, 20_000, [false, false, true]),
            (5000, 6000, [false, false, false]),
        ] {
            let found = [100, 102, 160].map(|horizon| reads(&chunk(size, horizon), len, false));
            assert_eq!(found, expected, "{len} of {size} bytes");
        }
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
