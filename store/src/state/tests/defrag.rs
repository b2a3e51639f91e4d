//! Rewriting fragmented chunks, across restarts and power failures.

use polyfs_schema::ids::Lineage;

use super::{checkpoint, open};
use crate::memory::MemoryDir;
use crate::state::{StateDb, StoreError};

const LINEAGE: Lineage = Lineage(1);
const KEYS: [&[u8]; 2] = [b"a", b"b"];
const PAGES: u8 = 40;

fn fragmented() -> (MemoryDir, StateDb<MemoryDir>) {
    let dir = MemoryDir::new(1);
    let db = open(&dir, &[]).unwrap().db;
    let mut batch = db.begin().unwrap();
    for page in 0..PAGES {
        for key in KEYS {
            let mut state = batch.lineage(LINEAGE).unwrap();
            state
                .write_small(key, u64::from(page) * 4096, &[page; 4096])
                .unwrap();
        }
    }
    batch.commit().unwrap();
    checkpoint(&db);
    (dir, db)
}

fn defragment(db: &StateDb<MemoryDir>) -> Result<(), StoreError> {
    let defragmenter = db.defragmenter();
    while defragmenter.has_work() {
        if let Some(chunk) = defragmenter.prepare()? {
            defragmenter.rewrite(&chunk)?;
        }
    }
    db.prepare_checkpoint()?.commit(|_| u64::MAX).map(drop)
}

fn assert_contiguous(db: &StateDb<MemoryDir>) {
    let expected = (0..PAGES)
        .map(|page| [page; 4096])
        .collect::<Vec<_>>()
        .concat();
    let view = db.view().unwrap();
    for key in KEYS {
        assert!(view.read_chunk(LINEAGE, key, 0, expected.len()).unwrap() == expected);
        assert_eq!(
            view.chunk_map(LINEAGE, key)
                .unwrap()
                .unwrap()
                .pieces_count(),
            1
        );
    }
    assert_eq!(db.data().usage().used, 2 * expected.len() as u64);
}

#[test]
fn writes_report_fragmented_chunks_and_nothing_is_left_to_do_afterwards() {
    let (dir, db) = fragmented();
    defragment(&db).unwrap();
    assert_eq!(db.defragmenter().activity(), 0);
    assert_contiguous(&db);
    assert!(
        !open(&dir.restart(1), &[])
            .unwrap()
            .db
            .defragmenter()
            .has_work()
    );
}

#[test]
fn a_restart_completes_the_work_wherever_power_failed() {
    let (before, _db) = fragmented();
    for operations in 1.. {
        let dir = before.restart(operations);
        let db = super::start(&dir, &[]).unwrap().db;
        dir.cut_power_after(operations);
        let finished = defragment(&db).is_ok();
        let db = super::start(&dir.restart(operations), &[]).unwrap().db;
        defragment(&db).unwrap();
        assert_contiguous(&db);
        if finished {
            assert!(operations > 4, "the first restart found no work");
            break;
        }
    }
}

#[test]
fn a_chunk_that_is_deleted_meanwhile_stays_deleted() {
    let (_dir, db) = fragmented();
    let chunk = db.defragmenter().prepare().unwrap().unwrap();
    let mut batch = db.begin().unwrap();
    batch
        .lineage(LINEAGE)
        .unwrap()
        .delete_chunk(KEYS[0])
        .unwrap();
    batch.commit().unwrap();
    assert_eq!(db.defragmenter().rewrite(&chunk), Ok(false));
}

fn overwrite(db: &StateDb<MemoryDir>, key: &[u8], pages: impl Iterator<Item = u8>) {
    let mut batch = db.begin().unwrap();
    for page in pages {
        let mut state = batch.lineage(LINEAGE).unwrap();
        let offset = u64::from(page) * 4096;
        state.write_small(key, offset, &[page; 4096]).unwrap();
    }
    batch.commit().unwrap();
}

/// The number of chunks that are rewritten now.
fn rewrite_due(db: &StateDb<MemoryDir>, extra_pieces_max: usize) -> usize {
    let (defragmenter, mut count) = (db.defragmenter(), 0);
    while defragmenter.has_due_work() {
        if let Some(chunk) = defragmenter.prepare_due(extra_pieces_max).unwrap() {
            count += usize::from(defragmenter.rewrite(&chunk).unwrap());
        }
    }
    count
}

#[test]
fn a_chunk_that_is_written_after_its_copy_keeps_the_write() {
    let (_dir, db) = fragmented();
    let chunk = db.defragmenter().prepare().unwrap().unwrap();
    overwrite(&db, KEYS[0], PAGES..=PAGES);
    assert_eq!(db.defragmenter().rewrite(&chunk), Ok(false));
    let (view, offset) = (db.view().unwrap(), u64::from(PAGES) * 4096);
    assert!(view.read_chunk(LINEAGE, KEYS[0], offset, 1).unwrap() == [PAGES][..]);
}

#[test]
fn a_chunk_is_rewritten_when_it_has_settled_and_then_not_before_the_backoff_ends() {
    let (_dir, db) = fragmented();
    let defragmenter = db.defragmenter();
    defragmenter.end_period();
    assert_eq!(rewrite_due(&db, 32), 0);
    overwrite(&db, KEYS[0], 0..1);
    defragmenter.end_period();
    assert_eq!(rewrite_due(&db, 32), 1, "the other is still being written");
    overwrite(&db, KEYS[1], (0..PAGES).rev());
    defragmenter.end_period();
    defragmenter.end_period();
    assert_eq!(rewrite_due(&db, 32), 1, "the other was rewritten recently");
    defragmenter.end_backoff();
    assert_eq!(rewrite_due(&db, 32), 1);
    checkpoint(&db);
    assert_contiguous(&db);
}

#[test]
fn a_slightly_fragmented_chunk_is_rewritten_only_after_a_sequential_read() {
    let (_dir, db) = fragmented();
    db.defragmenter().end_period();
    db.defragmenter().end_period();
    for (len, rewritten) in [(8 << 10, 0), (128 << 10, 1)] {
        let view = db.view().unwrap();
        let map = view.chunk_map(LINEAGE, KEYS[0]).unwrap().unwrap();
        view.note_read(LINEAGE, KEYS[0], &map, len);
        assert_eq!(rewrite_due(&db, 48), rewritten);
    }
}
