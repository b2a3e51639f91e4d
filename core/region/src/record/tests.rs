//! A region's feature level.

use alloc::vec;

use crate::mem::MemKv;
use bytes::Bytes;

use polyfs_schema::command::{LoggedCommand, RegionRecord};
use polyfs_schema::ids::{Epoch, GroupId};
use polyfs_schema::kv::KvRead as _;
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::place::Place;
use polyfs_schema::records::key;
use polyfs_schema::split::{Birth, Split};
use polyfs_schema::stored::Stored;

/// Epoch 1, session 2, renewal 3, no slot, time 2 s + 5 ns, `Unleased` of inode 9.
const COMMAND_V1: &[u8] = &[1, 1, 2, 3, 0, 4, 5, 0, 7, 9];
/// Metadata, places 0..512, epoch 1.
const DESCRIPTOR_V1: &[u8] = &[1, 0, 0, 251, 0, 2, 1];

#[test]
fn a_region_keeps_the_highest_level_of_its_commands() {
    let descriptor = RegionRecord::from_stored(DESCRIPTOR_V1).unwrap().descriptor;
    let command = LoggedCommand::from_stored(COMMAND_V1).unwrap().command;
    let apply = |state: &mut MemKv, level| crate::apply_at(state, level, &command, &Bytes::new());
    let mut state = MemKv::default();
    crate::bootstrap(&mut state, &descriptor, None).unwrap();
    apply(&mut state, Level(3)).unwrap();
    assert_eq!(
        state.get(&key::descriptor()).unwrap().unwrap(),
        DESCRIPTOR_V1
    );

    apply(&mut state, Level(4)).unwrap();
    apply(&mut state, Level::FIRST).unwrap();
    assert_eq!(crate::level(&state), Ok(Level(4)), "the level fell");
    assert!(apply(&mut state, Level(Levels::BUILD.newest.0 + 1)).is_err());

    // Recovery and splits both rewrite the descriptor.
    crate::bootstrap(&mut state, &descriptor, None).unwrap();
    let child = Birth {
        group: GroupId(9),
        seats: vec![],
    };
    let split = Split {
        epoch: Epoch(1),
        cuts: vec![(Place(256), child)],
    };
    let pieces = crate::split::apply(&mut state, &split).unwrap().unwrap();
    let child = RegionRecord::from_stored(&pieces.born[0].records[0].1).unwrap();
    assert_eq!(child.level, Level(4));
    assert_eq!(crate::level(&state), Ok(Level(4)));
}
