//! Moving pages between chunks. `crash.rs` covers power failures.

use polyfs_schema::ids::Lineage;
use polyfs_schema::old_pages::PageMask;

use super::{checkpoint, open};
use crate::memory::MemoryDir;
use crate::state::{StateDb, StoreError};

const LINEAGE: Lineage = Lineage(1);
const LIVE: &[u8] = b"live";
const OLD: &[u8] = b"a longer key";
const CONTENT: &[u8] = &[0xab; 4 * 4096];

fn written() -> (MemoryDir, StateDb<MemoryDir>) {
    let dir = MemoryDir::new(1);
    let db = open(&dir, &[]).unwrap().db;
    let mut batch = db.begin().unwrap();
    batch
        .lineage(LINEAGE)
        .unwrap()
        .write_small(LIVE, 0, CONTENT)
        .unwrap();
    batch.commit().unwrap();
    checkpoint(&db);
    (dir, db)
}

fn move_all(db: &StateDb<MemoryDir>) {
    let mut batch = db.begin().unwrap();
    let mut state = batch.lineage(LINEAGE).unwrap();
    state
        .move_pages(LIVE, OLD, PageMask::ALL, PageMask::NONE)
        .unwrap();
    state.delete_chunk(LIVE).unwrap();
    batch.commit().unwrap();
    checkpoint(db);
}

#[test]
fn moved_pages_are_not_copied_and_are_freed_with_their_new_chunk() {
    let (dir, db) = written();
    let before = dir.image("data-0000");
    move_all(&db);
    assert!(dir.image("data-0000") == before);
    assert_eq!(db.data().usage().used, CONTENT.len() as u64);
    assert!(
        db.view()
            .unwrap()
            .read_chunk(LINEAGE, OLD, 0, CONTENT.len())
            .unwrap()
            == CONTENT
    );
    let mut batch = db.begin().unwrap();
    batch.lineage(LINEAGE).unwrap().delete_chunk(OLD).unwrap();
    batch.commit().unwrap();
    checkpoint(&db);
    assert_eq!(db.data().usage().used, 0);
}

#[test]
fn damage_from_before_a_move_is_still_detected() {
    let (dir, db) = written();
    let at = dir
        .image("data-0000")
        .iter()
        .position(|byte| *byte == CONTENT[0]);
    dir.flip("data-0000", at.unwrap(), 1);
    move_all(&db);
    let verified = db.view().unwrap().verify_chunk(LINEAGE, OLD);
    assert!(matches!(verified, Err(StoreError::Corrupt { .. })));
}
