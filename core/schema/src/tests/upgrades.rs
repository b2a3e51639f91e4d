//! Older versions of stored types, from literal bytes.

use bytes::Bytes;

use crate::codec::DecodeError;
use crate::command::{CommandBody, LoggedCommand};
use crate::erasure::Stage;
use crate::ids::SessionId;
use crate::level::Level;
use crate::place::Ino;
use crate::records::{Blocks, Chunk, Fragment, Inode, LockRecord};
use crate::stored::Stored;

/// Epoch 1, session 2, renewal 3, no slot, time 2 s + 5 ns, `Unleased` of inode 9.
const COMMAND_V1: &[u8] = &[1, 1, 2, 3, 0, 4, 5, 0, 7, 9];

#[test]
fn a_command_keeps_version_1_below_level_4() {
    let mut logged = LoggedCommand::from_stored(COMMAND_V1).unwrap();
    assert_eq!(logged.level, Level::FIRST);
    assert_eq!(logged.command.body, CommandBody::Unleased { ino: Ino(9) });
    logged.level = Level(3);
    assert_eq!(logged.to_stored(), COMMAND_V1);
    logged.level = Level(4);
    assert_eq!(logged.to_stored(), [&[2, 4], &COMMAND_V1[1..]].concat());
    assert_eq!(LoggedCommand::from_stored(&logged.to_stored()), Ok(logged));
}

#[test]
fn a_version_1_lock_record_is_upgraded() {
    let record = LockRecord::from_stored(&[1, 1, 7, 8, 10, 20, 1, 99]).unwrap();
    let lock = record.held.iter().next().unwrap();
    assert_eq!((lock.owner.0, lock.range.end), (SessionId(7), 20));
    assert_eq!(record.to_stored(), [2, 1, 7, 8, 10, 20, 1, 99, 0, 0]);
}

#[test]
fn a_chunk_keeps_version_1_until_it_has_a_stage() {
    let mut chunk = Chunk::from_stored(&[1, 9, 1]).unwrap();
    assert_eq!(chunk.encode_at(Level(7)), [1, 9, 1]);
    chunk.stage = Stage::Sealed;
    assert_eq!(chunk.to_stored(), [2, 9, 1, 3]);
    assert_eq!(Chunk::from_stored(&[2, 9, 1, 3]), Ok(chunk));
}

#[test]
fn inodes_and_fragments_keep_version_1_until_a_new_field_is_set() {
    let body: &[u8] = &[
        0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 0,
    ];
    let (first, second) = ([&[1], body].concat(), [&[2], body, &[2, 9]].concat());
    let mut inode = Inode::from_stored(&first).unwrap();
    assert_eq!((inode.size, inode.parent), (6, Ino(21)));
    assert_eq!(inode.to_stored(), first);
    inode.blocks = Blocks::Sparse(9);
    assert_eq!(inode.to_stored(), second);
    assert_eq!(Inode::from_stored(&second), Ok(inode));

    let (first, second) = (
        [1, 2, 3, 4, 5, 6, 7, 0],
        [2, 2, 3, 4, 5, 6, 7, 0, 1, 1, b'a'],
    );
    let mut fragment = Fragment::from_stored(&first).unwrap();
    assert_eq!(fragment.to_stored(), first);
    fragment.default_acl = Some(Bytes::from("a"));
    assert_eq!(fragment.to_stored(), second);
    assert_eq!(Fragment::from_stored(&second), Ok(fragment));
}

#[test]
fn newer_versions_are_distinguished_from_damage() {
    let newer = LockRecord::from_stored(&[3]);
    assert!(matches!(newer, Err(DecodeError::Newer { found: 3, .. })));
    for damaged in [&[][..], &[0, 0], &[1], &[2, 0]] {
        assert_eq!(
            LockRecord::from_stored(damaged),
            Err(DecodeError::Invalid(LockRecord::NAME))
        );
    }
}

#[test]
fn a_page_map_has_version_2_only_with_a_stamp() {
    use crate::extents::StampedPageMap;
    for (bytes, stamp) in [(&[1_u8, 0][..], 0), (&[2, 0, 7], 7)] {
        let map = StampedPageMap::from_stored(bytes).unwrap();
        assert_eq!((map.stamp, &map.to_stored()[..]), (stamp, bytes));
    }
}
