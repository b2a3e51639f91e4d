//! A store leaves its directory's headroom to other programs.

use std::sync::Arc;

use polyfs_schema::ids::Lineage;

use super::{CONFIG, checkpoint};
use crate::disk::{Dir as _, DiskError};
use crate::memory::MemoryDir;
use crate::state::{ReserveConfig, SpaceLevel, StateConfig, StateDb, StoreError};

const MIB: u64 = 1 << 20;
const RESERVE: u64 = 2 * MIB;

fn open(dir: &MemoryDir) -> StateDb<MemoryDir> {
    let reserve = ReserveConfig {
        bytes_min: RESERVE,
        bytes_max: RESERVE,
        part_max: 4,
        ..CONFIG.reserve
    };
    let config = StateConfig { reserve, ..CONFIG };
    StateDb::open(Arc::new(dir.clone()), config, &[])
        .unwrap()
        .db
}

fn disk(headroom: u64) -> MemoryDir {
    let dir = MemoryDir::new(1);
    dir.set_capacity(20 * MIB);
    dir.set_headroom(headroom);
    dir
}

fn write(db: &StateDb<MemoryDir>, chunk: u32) -> Result<(), StoreError> {
    let mut batch = db.begin()?;
    let mut state = batch.lineage(Lineage(1))?;
    state.write_small(&chunk.to_be_bytes(), 0, &[1; 60_000])?;
    batch.commit()
}

/// Writes as a follower does, whatever the space level. Returns the number of chunks.
fn write_until_refused(db: &StateDb<MemoryDir>) -> u32 {
    let refusal = (0..).find_map(|chunk| Some((chunk, write(db, chunk).err()?)));
    let (chunks, error) = refusal.unwrap();
    assert_eq!(error, StoreError::Disk(DiskError::Full));
    chunks
}

fn delete(db: &StateDb<MemoryDir>, chunks: u32) {
    let mut batch = db.begin().unwrap();
    let mut state = batch.lineage(Lineage(1)).unwrap();
    for chunk in 0..chunks {
        state.delete_chunk(&chunk.to_be_bytes()).unwrap();
    }
    batch.commit().unwrap();
    checkpoint(db);
    checkpoint(db);
}

fn free(dir: &MemoryDir) -> u64 {
    dir.space().unwrap().free
}

#[test]
fn the_disk_is_full_at_the_headroom_and_accepted_writes_take_little_of_it() {
    let dir = disk(8 * MIB);
    let db = open(&dir);
    assert_eq!(db.reserve().usable(0), Ok(free(&dir) - 8 * MIB));
    let chunks = write_until_refused(&db);
    assert!((6 * MIB..7 * MIB).contains(&free(&dir)));
    assert!(db.reserve().is_overdrawn());
    assert_eq!(db.space_level(), Ok(SpaceLevel::Reserve));
    assert_eq!(db.reserve().usable(0), Ok(0));
    assert_eq!(db.reserve().is_whole(), Ok(true));
    delete(&db, chunks);
    assert_eq!(db.space_level(), Ok(SpaceLevel::Normal));
    assert!(!db.reserve().is_overdrawn());
    write(&db, 0).unwrap();
}

#[test]
fn filling_holes_takes_only_a_quarter_of_the_headroom() {
    let dir = disk(0);
    let db = open(&dir);
    (0..100).try_for_each(|chunk| write(&db, chunk)).unwrap();
    delete(&db, 100);
    db.data().punch_free(u64::MAX).unwrap();
    assert!(db.data().usage().holes > 5 * MIB);
    let headroom = free(&dir);
    dir.set_headroom(headroom);
    let written = u64::from(write_until_refused(&db)) * 60_000;
    assert!((1..headroom / 4 + MIB / 4).contains(&written), "{written}");
}

#[test]
fn a_store_deep_in_its_headroom_opens_and_stays_full_until_it_is_out() {
    let dir = disk(0);
    let db = open(&dir);
    (0..100).try_for_each(|chunk| write(&db, chunk)).unwrap();
    checkpoint(&db);
    drop(db);
    dir.set_headroom(free(&dir) + 3 * MIB);
    let db = open(&dir);
    assert_eq!(db.space_level(), Ok(SpaceLevel::Reserve));
    write(&db, 0).expect("the log's entries can be replayed");
    delete(&db, 20);
    assert_eq!(db.space_level(), Ok(SpaceLevel::Reserve));
    delete(&db, 100);
    assert_eq!(db.space_level(), Ok(SpaceLevel::Normal));
}

#[test]
fn only_a_quarter_of_the_ballast_may_come_out_of_the_headroom() {
    let dir = disk(20 * MIB);
    open(&dir).refill_reserve().unwrap();
    assert_eq!(dir.image("ballast").len() as u64, RESERVE / 4);
}

#[test]
fn space_that_a_growing_file_takes_is_never_missing_from_the_free_space() {
    const STEP: u64 = CONFIG.data.step_bytes;
    let dir = disk(0);
    let db = open(&dir);
    let data = db.data();
    let total = || data.free_bytes().unwrap() + data.usage().used;
    let before = total();
    let extents = std::thread::scope(|scope| {
        let write = |_| data.write_extent(&[1; 4096], 0).unwrap();
        let writer = scope.spawn(move || (0..200 * STEP / 4096).map(write).collect::<Vec<_>>());
        while !writer.is_finished() {
            let now = total();
            assert!(now + STEP / 2 >= before, "{now} of {before} bytes");
        }
        writer.join().unwrap()
    });
    assert_eq!(total(), before);
    drop(extents);
}
