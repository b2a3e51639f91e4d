//! Reads and writes of placeholders, live and at snapshots.

use alloc::vec;

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::request::{Answer, ChunkRead, DataOp, DataQuery, DataReply, Refusal, Space};
use polyfs_schema::snapshot::{SnapshotList, VolumeEra};
use polyfs_schema::time::Timestamp;

use super::*;
use crate::data_result::DataFound;
use crate::mem::MemKv;
use crate::snapshot::old_pages;
use crate::world::empty_region;
use crate::{data, query};

const CHUNK: ChunkName = ChunkName {
    ino: Ino(7),
    version: CHANGE_NUMBERS.start,
    number: 0,
};
const FENCE: Fence = Fence(3);
const DONE: Answer = Answer::Data(Ok(DataReply::Done));

fn region(level: Level) -> MemKv {
    let mut state = empty_region(Space::Data);
    crate::raise_level(&mut state, level).unwrap();
    state
}

fn apply(state: &mut MemKv, op: &DataOp, payload: &'static str) -> Answer {
    data::apply(state, Timestamp::default(), op, &payload.into()).unwrap()
}

fn write(state: &mut MemKv, offset: u32, payload: &'static str) -> Answer {
    let (chunk, fence) = (CHUNK, FENCE);
    apply(
        state,
        &DataOp::Write {
            chunk,
            fence,
            offset,
        },
        payload,
    )
}

/// `None` for EIO.
fn read(state: &MemKv, snapshot: Option<u64>, range: Range<u32>) -> Option<Bytes> {
    let read = ChunkRead {
        chunk: CHUNK,
        fence: FENCE,
        offset: range.start,
        len: range.end - range.start,
        absent_is_hole: false,
    };
    let position = None;
    let found = match snapshot {
        Some(era) => old_pages::read(state, Era(era), &read),
        None => query::data(state, &DataQuery::ReadAt { read, position }),
    };
    let found = found.unwrap();
    if let DataFound::Reply(_, bytes) = found {
        return Some(bytes);
    }
    assert_eq!(found, DataFound::Error(FsError::Io));
    None
}

fn enter_era(state: &mut MemKv, era: u64) {
    let (volume, era) = (VolumeId::DEFAULT, Era(era));
    era::raise(state, VolumeEra { volume, era }).unwrap();
}

#[test]
fn only_rewritten_bytes_are_readable() {
    let mut state = region(Level(8));
    assert_eq!(write(&mut state, 5000, "x"), DONE);
    assert_eq!(read(&state, None, 5000..5001), Some("x".into()));
    for range in [0..1, 4999..5001, 5000..5002] {
        assert_eq!(read(&state, None, range), None, "lost bytes are served");
    }
    let (chunk, fence, offset, len) = (CHUNK, FENCE, 2, 4998);
    apply(
        &mut state,
        &DataOp::Zero {
            chunk,
            fence,
            offset,
            len,
        },
        "",
    );
    assert_eq!(read(&state, None, 4999..5001), Some("\0x".into()));
    assert_eq!(read(&state, None, 1..3), None);
    let parts = vec![(1, 1), (0, 1)];
    apply(
        &mut state,
        &DataOp::Scatter {
            chunk,
            fence,
            parts,
        },
        "ba",
    );
    assert_eq!(read(&state, None, 0..3), Some("ab\0".into()));
    // The stored format: version 1, one range, 0..5001, era 0.
    let stored = state.get(&key_of(&CHUNK)).unwrap().unwrap();
    assert_eq!(stored, [1, 1, 0, 0xfb, 0x89, 0x13, 0]);
    apply(&mut state, &DataOp::delete(vec![CHUNK], &[]), "");
    assert_eq!(state.get(&key_of(&CHUNK)), Ok(None));
}

#[test]
fn a_snapshot_keeps_its_lost_bytes_until_it_is_swept() {
    let mut state = region(Level(8));
    enter_era(&mut state, 1);
    write(&mut state, 0, "a");
    enter_era(&mut state, 2);
    write(&mut state, 0, "bc");
    enter_era(&mut state, 3);
    apply(&mut state, &DataOp::delete(vec![CHUNK], &[]), "");
    assert_eq!(read(&state, Some(0), 0..1), None);
    assert_eq!(read(&state, Some(1), 0..1), Some("a".into()));
    assert_eq!(read(&state, Some(1), 1..2), None);
    assert_eq!(read(&state, Some(2), 0..2), Some("bc".into()));
    assert_eq!(read(&state, Some(2), 0..3), None);
    let list = SnapshotList {
        revision: 1,
        until: Era(3),
        kept: [].into(),
    };
    era::learn(&mut state, VolumeId::DEFAULT, &list).unwrap();
    assert_eq!(old_pages::sweep(&mut state, Places::ALL, &[]), Ok(None));
    assert_eq!(state.get(&key_of(&CHUNK)), Ok(None));
}

#[test]
fn the_guard_refuses_writes_until_level_8() {
    let mut state = region(Level(7));
    let (chunk, fence) = (CHUNK, GUARD_FENCE);
    apply(&mut state, &DataOp::RaiseFence { chunk, fence }, "");
    assert_eq!(write(&mut state, 1, "x"), Answer::Refused(Refusal::Fenced));
    assert_eq!(read(&state, None, 0..1), None);
    crate::raise_level(&mut state, Level(8)).unwrap();
    assert_eq!(write(&mut state, 1, "x"), DONE);
    assert_eq!(read(&state, None, 1..2), Some("x".into()));
    assert_eq!(read(&state, None, 0..2), None);
}

#[test]
fn scattered_bytes_cannot_grow_the_record_without_bound() {
    let mut state = region(Level(8));
    let count = u32::try_from(RANGES_MAX).unwrap();
    assert!((0..count).all(|index| write(&mut state, 2 * index, "x") == DONE));
    let before = state.clone();
    assert_eq!(write(&mut state, 9000, "x"), Answer::Data(Err(FsError::Io)));
    assert!(state == before);
    assert_eq!(write(&mut state, 1, "x"), DONE);
}
