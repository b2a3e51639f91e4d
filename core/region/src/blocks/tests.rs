//! The count of allocated blocks.

use polyfs_seeds::check_property;
use proptest::collection::vec;
use proptest::prelude::{Strategy as _, any};

use super::*;
use crate::mem::MemKv;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Salt;
use polyfs_schema::time::Timestamp;

const FILE: Ino = Ino(7);

fn file() -> (MemKv, Inode) {
    let new = NewInode {
        kind: FileKind::Regular,
        mode: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: bytes::Bytes::new(),
    };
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
