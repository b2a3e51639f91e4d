//! The count of allocated blocks.

use polyfs_seeds::check_property;
use proptest::collection::vec;
use proptest::prelude::{Strategy as _, any};

use super::*;
use crate::clock::EntryContext;
use crate::mem::MemKv;
use crate::world::new_inode;
use crate::{content, inode};
use polyfs_schema::attr::FileKind;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Epoch, Fence, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Places, Salt};
use polyfs_schema::request::{Answer, ContentEffects, ContentOp, MetaReply, Space};
use polyfs_schema::time::Timestamp;

const FILE: Ino = Ino(7);

fn file() -> (MemKv, Inode) {
    let new = new_inode(FileKind::Regular, 0);
    (
        MemKv::default(),
        Inode::new(&new, Salt(0), Ino(1), VolumeId(1), Timestamp::default()),
    )
}

#[test]
fn the_block_count_equals_that_of_a_plain_set() {
    let number = || (0..1500_u64, 0..3_u32).prop_map(|(it, scale)| it >> (scale * 5));
    let marks = vec((number(), number(), any::<bool>()), 0..120);
    check_property(40, marks, |marks| {
        let ((mut state, mut inode), mut set) = (file(), SortedSet::new());
        track(&mut state, FILE, &mut inode).unwrap();
        for (start, count, allocated) in marks {
            let blocks = start..start + count;
            set.retain(|block| !blocks.contains(block));
            set.extend(blocks.clone().filter(|_| allocated));
            mark(&mut state, FILE, &mut inode, blocks, allocated).unwrap();
            let expected = [Blocks::Dense, Blocks::Sparse].map(|of| of(set.len() as u64));
            assert!(expected.contains(&inode.blocks));
        }
        punch(&mut state, FILE, &mut inode, 0..u64::MAX).unwrap();
        assert_eq!((inode.blocks, state.pairs().len()), (Blocks::Dense(0), 0));
    });
}

#[test]
fn a_huge_allocation_takes_few_records() {
    let (mut state, mut inode) = file();
    track(&mut state, FILE, &mut inode).unwrap();
    fill(&mut state, FILE, &mut inode, 0..u64::MAX).unwrap();
    assert!(state.pairs().is_empty());
    punch(&mut state, FILE, &mut inode, 1 << 40..(1 << 40) + 5000).unwrap();
    assert_eq!(
        inode.blocks,
        Blocks::Sparse(FILE_BYTES_MAX / BLOCK_BYTES - 1)
    );
    assert_eq!(state.pairs().len(), 3);
}

#[test]
fn tracking_an_older_file_starts_from_its_chunk_map() {
    let (mut state, mut inode) = file();
    runs::rewrite(&mut state, FILE, 3, 9, |_| Some((1, true))).unwrap();
    (inode.mapped, inode.size) = (6, 4 * CHUNK_BYTES + 1);
    track(&mut state, FILE, &mut inode).unwrap();
    assert_eq!(inode.blocks, Blocks::Sparse(PER_CHUNK + 1));
}

/// A region at this level, with a file that is one hole of 16 chunks.
fn with_hole(level: Level) -> MemKv {
    let (mut state, inode) = file();
    let region = Descriptor {
        space: Space::Meta,
        places: Places::ALL,
        epoch: Epoch(1),
    };
    crate::bootstrap(&mut state, &region, None).unwrap();
    crate::raise_level(&mut state, level).unwrap();
    inode::put(&mut state, FILE, &inode).unwrap();
    let size = 16 * CHUNK_BYTES;
    assert_eq!(
        change(&mut state, &ContentOp::Truncate { size }, &[], None),
        0
    );
    state
}

/// Returns the allocated bytes that the response reports.
fn change(
    state: &mut MemKv,
    op: &ContentOp,
    filled: &[(u64, u64)],
    punched: Option<(u64, u64)>,
) -> u64 {
    let cx = EntryContext {
        places: Places::ALL,
        time: Timestamp::default(),
    };
    let effects = ContentEffects {
        filled: filled.to_vec(),
        punched,
        keeps_set_id: false,
    };
    match content::change_with(state, cx, FILE, Fence(u64::MAX), op, Some(&effects)) {
        Ok(Answer::Meta(Ok(MetaReply::Content { attr, .. }))) => attr.allocated,
        other => panic!("{other:?}"),
    }
}

fn allocate(state: &mut MemKv, first: u64, count: u64) -> u64 {
    let size = None;
    change(
        state,
        &ContentOp::Allocate { first, count, size },
        &[],
        None,
    )
}

/// Commits chunk 0.
fn commit(state: &mut MemKv, filled: &[(u64, u64)], punched: Option<(u64, u64)>) -> u64 {
    let op = ContentOp::Commit {
        written: alloc::vec![(0, 1)],
        size: 0,
        mtime: Timestamp::default(),
    };
    change(state, &op, filled, punched)
}

fn take_over(state: &mut MemKv) -> u64 {
    content::take_over(state, FILE).unwrap();
    inode::expect(state, FILE).unwrap().allocated()
}

/// A snapshot can preserve the file between the write and its commit, and no takeover follows there.
#[test]
fn a_file_reports_a_block_before_its_first_data_is_written() {
    let mut state = with_hole(Level::BASE);
    assert_eq!(allocate(&mut state, 0, 9), BLOCK_BYTES);
    assert_eq!(commit(&mut state, &[(0, 5000)], None), 2 * BLOCK_BYTES);
    let blocks = inode::expect(&state, FILE).unwrap().blocks;
    assert_eq!(blocks, Blocks::Dense(2), "it needs no bitmap");
    let emptied = change(&mut state, &ContentOp::Truncate { size: 0 }, &[], None);
    assert_eq!(emptied, 0);
}

#[test]
fn a_takeover_counts_the_unwritten_chunks_within_the_size() {
    let mut state = with_hole(Level::BASE);
    assert_eq!(take_over(&mut state), 0, "a hole stays one");
    allocate(&mut state, 0, 3);
    allocate(&mut state, 14, 9);
    commit(&mut state, &[(0, 1)], None);
    for _ in 0..2 {
        assert_eq!(take_over(&mut state), BLOCK_BYTES + 4 * CHUNK_BYTES);
    }
}

#[test]
fn a_chunk_without_counted_blocks_may_hold_a_crashed_writers_data() {
    let mut state = with_hole(Level::BASE);
    allocate(&mut state, 0, 1);
    commit(&mut state, &[(0, 1)], None);
    assert_eq!(commit(&mut state, &[], Some((0, 4096))), BLOCK_BYTES);
    assert_eq!(commit(&mut state, &[], Some((0, 16 * CHUNK_BYTES))), 0);
    assert_eq!(take_over(&mut state), BLOCK_BYTES);
}

/// Replicas of the previous release must reach the same state.
#[test]
fn level_9_counts_only_committed_blocks() {
    let mut state = with_hole(Level(9));
    assert_eq!((allocate(&mut state, 0, 9), take_over(&mut state)), (0, 0));
}
