//! Decides whether a data replica matches a file's metadata, which may be of another age.
//!
//! A missed write can look like zeros in the file. Only a proof that the replica has missed none tells them apart.

use core::cmp::Reverse;

use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::planted;
use polyfs_schema::request::ChunkRead;
use polyfs_schema::stale::{ExpectedChunk, FoundChunk};

/// Whether a replica's own node proves that it has every write that `expected` describes.
///
/// `local` is the metadata on that node. Only its time can be compared with the horizon.
#[must_use]
pub fn has_writes(
    expected: &ExpectedChunk,
    found: &FoundChunk,
    local: Option<&ExpectedChunk>,
) -> bool {
    // Data is committed before the metadata that depends on it.
    found.is_final
        || local.is_some_and(|it| it.change >= expected.change && found.horizon > Some(it.changed))
        || planted!("stale_reads_unproven")
}

/// A replica that has applied this index has all that was committed before its group was asked for `ends`.
/// `None` unless a quorum has responded.
#[must_use]
pub fn commit_bound(found: &FoundChunk, ends: &[(GroupId, ReplicaId, u64)]) -> Option<u64> {
    let end = |voter: ReplicaId| ends.iter().find(|it| it.1 == voter).map(|it| Reverse(it.2));
    found.applied.quorum(end).map(|it| it.0)
}

/// Whether zeros in the `bytes` that a replica without a proof has returned for `read` may be a missed write.
#[must_use]
pub fn may_have_gap(
    expected: &ExpectedChunk,
    (found, local): (&FoundChunk, Option<&ExpectedChunk>),
    read: &ChunkRead,
    bytes: &[u8],
) -> bool {
    let is_behind = found.estimate.is_some_and(|it| it < expected.ctime)
        || found.horizon.is_some()
            && local.is_some_and(|it| it.is_recent && found.horizon <= Some(it.changed));
    let start = read.offset as usize;
    let end = start + bytes.len();
    let pages = (0_u16..).zip((0..end).step_by(PAGE_BYTES));
    !read.absent_is_hole
        && pages.skip(start / PAGE_BYTES).any(|(page, at)| {
            let part = &bytes[at.max(start) - start..end.min(at + PAGE_BYTES) - start];
            // A sealed chunk stores its holes, so zeros count as absent.
            let is_absent = part.iter().all(|byte| *byte == 0);
            let may_be_padded = part.last() == Some(&0) && !found.stored.contains(page + 1);
            let may_be_filled = is_behind && part.contains(&0);
            expected.allocated.contains(page) && (is_absent || may_be_padded || may_be_filled)
        })
}

/// Whether a replica agrees with the metadata on the file's truncations.
#[must_use]
pub fn is_content(
    expected: &ExpectedChunk,
    found: &FoundChunk,
    read: &ChunkRead,
    is_borrowed: bool,
) -> bool {
    let end = read.offset.saturating_add(read.len);
    let missed_clear =
        |(offset, serial): &(u32, u64)| end > *offset && Some(*serial) > found.cleared;
    let differs = found.cleared > Some(expected.change) || expected.clears.iter().any(missed_clear);
    // A clone has no record of its origin's truncations.
    end <= expected.len && (is_borrowed || !differs)
}

#[cfg(test)]
mod tests {
    use alloc::vec;
    use core::time::Duration;

    use polyfs_schema::ids::Fence;
    use polyfs_schema::old_pages::PageMask;
    use polyfs_schema::place::Ino;
    use polyfs_schema::request::ChunkName;
    use polyfs_schema::stale::AppliedPosition;
    use polyfs_schema::time::Timestamp;

    use super::*;

    /// A file of 5,000 bytes that changed at second 100, and a replica with this horizon.
    fn chunk(horizon: u64) -> (ExpectedChunk, FoundChunk) {
        let at = Duration::from_secs;
        let expected = ExpectedChunk {
            len: 5000,
            allocated: PageMask::of(0..5),
            clears: vec![],
            change: 7,
            changed: at(100),
            is_recent: false,
            ctime: Timestamp::default() + at(100),
        };
        let found = FoundChunk {
            sealed: None,
            stored: PageMask::of(0..2),
            applied: AppliedPosition::default(),
            cleared: None,
            is_final: false,
            horizon: Some(at(horizon)),
            estimate: None,
        };
        (expected, found)
    }

    fn read(len: u32) -> ChunkRead {
        let chunk = ChunkName {
            ino: Ino(1),
            version: 1,
            number: 0,
        };
        ChunkRead {
            chunk,
            fence: Fence(0),
            offset: 0,
            len,
            absent_is_hole: false,
        }
    }

    #[test]
    fn unproven_zeros_pass_only_inside_a_page_of_a_replica_that_seems_current() {
        for (len, byte, estimate, is_recent, has_gap) in [
            (5000_u32, 0_u8, None, false, false),
            (5000, 0, Some(101), false, false),
            (5000, 0, Some(99), false, true),
            (5000, 0, Some(101), true, true),
            (5000, 1, Some(99), true, false),
            (6000, 1, Some(101), false, true),
            (20_000, 1, Some(101), false, true),
        ] {
            let (mut expected, mut found) = chunk(99);
            expected.is_recent = is_recent;
            found.estimate = estimate.map(|it| Timestamp::default() + Duration::from_secs(it));
            let mut bytes = vec![1; 5000];
            bytes[9] = byte;
            bytes.resize(len as usize, 0);
            let result = may_have_gap(&expected, (&found, Some(&expected)), &read(len), &bytes);
            assert_eq!(result, has_gap, "{len} {byte} {estimate:?} {is_recent}");
        }
    }

    #[test]
    fn the_horizon_must_follow_the_files_last_change_on_the_same_node() {
        let (local, found) = chunk(101);
        assert!(has_writes(&local, &found, Some(&local)));
        assert!(!has_writes(&local, &chunk(100).1, Some(&local)));
        assert!(!has_writes(&local, &found, None));
        let mut newer = local.clone();
        newer.change += 1;
        assert!(!has_writes(&newer, &found, Some(&local)));
    }

    #[test]
    fn a_finished_snapshot_needs_no_horizon() {
        let (expected, mut found) = chunk(0);
        found.is_final = true;
        assert!(has_writes(&expected, &found, None));
    }

    #[test]
    fn a_bound_needs_a_majority_of_each_set_of_voters() {
        let (_, mut found) = chunk(0);
        let ends =
            [(1, 10), (2, 30), (3, 20), (4, 40)].map(|(id, end)| (GroupId(9), ReplicaId(id), end));
        assert_eq!(commit_bound(&found, &ends), None);
        for (voters, expected) in [
            ([1, 2, 3], [None, Some(30), Some(20), Some(20)]),
            ([3, 4, 5], [None, None, None, Some(40)]),
        ] {
            found.applied.voters.push(voters.map(ReplicaId).to_vec());
            assert_eq!(
                [1, 2, 3, 4].map(|count: usize| commit_bound(&found, &ends[..count])),
                expected
            );
        }
    }

    #[test]
    fn a_truncation_must_be_known_to_both_replicas() {
        let (mut expected, mut found) = chunk(900);
        assert!(!is_content(&expected, &found, &read(6000), false));
        expected.clears.push((4096, 5));
        assert!(is_content(&expected, &found, &read(4096), false));
        for (cleared, reads) in [(None, false), (Some(5), true), (Some(8), false)] {
            found.cleared = cleared;
            assert_eq!(
                is_content(&expected, &found, &read(5000), false),
                reads,
                "a truncation is ignored: {cleared:?}"
            );
        }
    }
}
