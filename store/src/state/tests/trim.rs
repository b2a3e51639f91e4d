//! The database's free pages return to the filesystem, and no other page does.

use polyfs_schema::ids::Lineage;

use super::{CONFIG, checkpoint, open};
use crate::memory::{MemoryDir, Rng};
use crate::state::{RegionKv as _, StateDb, Trim, check_database};

const LINEAGE: Lineage = Lineage(1);
const VALUE: &[u8] = &[7; 4096];

fn set(db: &StateDb<MemoryDir>, keys: impl Iterator<Item = u64>, value: Option<&[u8]>) {
    let mut batch = db.begin().unwrap();
    let mut state = batch.lineage(LINEAGE).unwrap();
    for key in keys.map(u64::to_be_bytes) {
        match value {
            Some(value) => state.put(&key, value).unwrap(),
            None => state.delete(&key).unwrap(),
        }
    }
    batch.commit().unwrap();
    checkpoint(db);
}

/// Returns the database's size in MiB.
fn trim(db: &StateDb<MemoryDir>) -> u64 {
    for _ in 0..4 {
        if db.trim().unwrap() == Trim::NeedsCheckpoint {
            checkpoint(db);
        }
    }
    db.database_bytes().unwrap() >> 20
}

#[test]
fn deleted_rows_return_their_space_once_no_view_needs_them() {
    delete_and_trim(&MemoryDir::new(1));
}

/// redb's regions have 4 GiB. A repair, which clearing the two-phase flag forces, adopts the size in the header.
#[test]
fn a_database_of_many_regions_is_trimmed() {
    let dir = MemoryDir::new(1);
    drop(open(&dir, &[]).unwrap());
    let mut image = dir.image("state.redb");
    image[9] &= !4;
    image[20..24].copy_from_slice(&512_u32.to_le_bytes());
    dir.put_image("state.redb", image);
    delete_and_trim(&dir);
    assert!(dir.image("state.redb")[24] >= 10, "the number of regions");
}

fn delete_and_trim(dir: &MemoryDir) {
    let db = open(dir, &[]).unwrap().db;
    set(&db, 0..3000, Some(VALUE));
    let view = db.view().unwrap();
    // The remaining rows keep redb from truncating the file.
    set(&db, (0..3000).filter(|key| key % 100 != 99), None);
    assert!(db.may_need_trim() && trim(&db) >= 23);
    assert_eq!(db.trim(), Ok(Trim::Later));
    assert_eq!(view.scan(LINEAGE, &[], None, 9999).unwrap().len(), 3000);
    drop(view);
    assert!(trim(&db) <= 8);
    assert_eq!((db.trim(), db.may_need_trim()), (Ok(Trim::Done), false));
    let image = dir.image("state.redb");
    assert!(image.chunks(4096).filter(|it| *it != [0; 4096]).count() <= 2048);
    check_database(&dir.restart(1), CONFIG.cache_bytes).unwrap();
}

#[test]
fn punching_every_free_page_survives_a_power_cut() {
    let (mut dir, mut rng) = (MemoryDir::new(1), Rng::new(1));
    let rows = |db: &StateDb<MemoryDir>| db.view().unwrap().scan(LINEAGE, &[], None, 999).unwrap();
    let punch = |db: &StateDb<MemoryDir>| db.inner.punch_free(&db.inner.free_list()?.unwrap(), 0);
    let (mut expected, mut cuts) = (Vec::new(), 0);
    for seed in 0..30 {
        let db = open(&dir, &[]).unwrap().db;
        assert_eq!(rows(&db), expected);
        for value in [Some(VALUE), None, Some(&VALUE[..300])] {
            punch(&db).unwrap();
            set(&db, (0..30).map(|_| rng.below(100)), value);
        }
        expected = rows(&db);
        dir.cut_power_after(seed);
        let done = punch(&db).and_then(|_| db.prepare_checkpoint()?.commit(|_| u64::MAX));
        cuts += u32::from(done.is_err());
        dir = dir.restart(seed);
        check_database(&dir, CONFIG.cache_bytes).unwrap();
    }
    assert!(cuts >= 10, "{cuts}");
}
