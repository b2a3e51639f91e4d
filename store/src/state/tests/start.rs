//! A start reads little, and whatever is read later is verified first.

use polyfs_schema::ids::Lineage;

use super::{checkpoint, open, start};
use crate::disk::Dir as _;
use crate::memory::MemoryDir;
use crate::state::{RegionKv as _, StateDb, StoreError};

const LINEAGE: Lineage = Lineage(1);
const FILE: &str = "state.redb";

/// Some values need pages of several blocks.
fn value(key: u32, byte: u8) -> Vec<u8> {
    vec![byte; if key.is_multiple_of(50) { 9000 } else { 500 }]
}

/// Writes a value and a chunk for each key, durably.
fn fill(db: &StateDb<MemoryDir>, keys: impl Iterator<Item = u32>, byte: u8) {
    let mut batch = db.begin().unwrap();
    let mut state = batch.lineage(LINEAGE).unwrap();
    for key in keys {
        state.put(&key.to_be_bytes(), &value(key, byte)).unwrap();
        state
            .write_small(&key.to_be_bytes(), 0, &[byte; 4096])
            .unwrap();
    }
    batch.commit().unwrap();
    checkpoint(db);
}

fn crashed(keys: u32) -> MemoryDir {
    let dir = MemoryDir::new(1);
    fill(&start(&dir, &[]).unwrap().db, 0..keys, 1);
    dir.restart(1)
}

fn read_all(db: &StateDb<MemoryDir>, keys: u32, byte: u8) -> Result<(), StoreError> {
    let view = db.view()?;
    for key in 0..keys {
        let name = key.to_be_bytes();
        assert!(
            view.get(LINEAGE, &name)? == Some(value(key, byte)),
            "value {key}"
        );
        assert_eq!(
            view.read_chunk(LINEAGE, &name, 0, 1)?[0],
            byte,
            "chunk {key}"
        );
    }
    Ok(())
}

#[test]
fn ten_times_the_data_takes_no_more_reads_or_descriptors() {
    let [small, large] = [600, 6000].map(|keys| {
        let dir = crashed(keys);
        dir.set_cache_cold(true);
        let db = start(&dir, &[]).unwrap().db;
        let reads = db.misses();
        assert_eq!(db.data().usage().used, u64::from(keys) * 4096);
        read_all(&db, keys, 1).unwrap();
        fill(&db, 0..keys, 2);
        assert!(dir.handles() <= 16, "{} handles", dir.handles());
        read_all(&start(&dir.restart(2), &[]).unwrap().db, keys, 2).unwrap();
        reads
    });
    println!("reads at a start: {small} and {large}");
    assert!(small > 0 && 2 * large <= 3 * small);
}

#[test]
fn an_eviction_is_found_before_a_read_misses() {
    let dir = crashed(600);
    let db = start(&dir, &[]).unwrap().db;
    db.verify_pages(1000).unwrap();
    for is_evicted in [false, true] {
        dir.set_cache_cold(is_evicted);
        assert!((0..8).all(|seed| db.has_evicted_pages(seed) == is_evicted));
    }
    assert_eq!(db.misses(), 0);
}

#[test]
fn verification_continues_while_pages_are_freed_and_reused() {
    let db = start(&crashed(600), &[]).unwrap().db;
    assert!(db.unverified_pages() > 0);
    for round in 0..12 {
        db.verify_pages(5).unwrap();
        fill(&db, (round * 8..600).step_by(100), 1);
        db.trim().unwrap();
    }
    db.verify_pages(1000).unwrap();
    assert_eq!(db.unverified_pages(), 0);
    read_all(&db, 600, 1).unwrap();
}

/// Each block in turn has a wrong number of rows, or the content from before the last checkpoint.
#[test]
fn damage_from_before_the_start_is_never_served() {
    const KEYS: u32 = 60;
    let dir = crashed(KEYS);
    let db = start(&dir, &[]).unwrap().db;
    (2..5).for_each(|byte| fill(&db, 0..KEYS, byte));
    let mut old = dir.image(FILE);
    fill(&db, 0..KEYS, 5);
    let (image, mut found_later) = (dir.image(FILE), 0);
    old.resize(image.len(), 0);
    let blocks = (4096..image.len()).step_by(4096).map(|at| at..at + 4096);
    for block in blocks.filter(|it| image[it.clone()] != old[it.clone()]) {
        let (mut flipped, mut stale) = (image.clone(), image.clone());
        flipped[block.start + 2] ^= 1;
        stale[block.clone()].copy_from_slice(&old[block.clone()]);
        for bad in [flipped, stale] {
            let [on_use, in_background] = [true, false].map(|is_used| {
                let dir = dir.restart(1);
                dir.put_image(FILE, bad.clone());
                let result = start(&dir, &[]).and_then(|opened| {
                    let result = match is_used {
                        true => read_all(&opened.db, KEYS, 5),
                        false => opened.db.verify_pages(1000),
                    };
                    found_later += u32::from(result.is_err());
                    result
                });
                if let Err(error) = &result {
                    assert!(
                        matches!(error, StoreError::CorruptDatabase(_)),
                        "{block:?}: {error}"
                    );
                    assert!(
                        start(&dir.restart(2), &[]).is_err(),
                        "{block:?}: it starts again"
                    );
                }
                result.is_err()
            });
            assert!(in_background || !on_use, "{block:?}");
        }
    }
    assert!(found_later > 20, "{found_later}");
}

/// Like a checkpoint of an earlier release, one after a leak leaves the stored map as it is.
#[test]
fn a_stale_block_map_is_rebuilt() {
    let dir = crashed(10);
    let db = open(&dir, &[]).unwrap().db;
    db.data().space().unsaved.has_leak = true;
    fill(&db, 5..200, 1);
    drop(db);
    for keys in [200, 300] {
        let db = start(&dir, &[]).unwrap().db;
        assert_eq!(db.data().usage().used, u64::from(keys) * 4096);
        fill(&db, keys..keys + 100, 2);
        read_all(&db, 200, 1).unwrap();
    }
}

#[test]
fn a_cancelled_checkpoint_leaves_its_blocks_to_the_next() {
    let dir = crashed(10);
    let db = start(&dir, &[]).unwrap().db;
    let _reader = db.view().unwrap();
    let mut batch = db.begin().unwrap();
    batch
        .lineage(LINEAGE)
        .unwrap()
        .delete_chunks(&[], None, 3)
        .unwrap();
    batch.commit().unwrap();
    drop(db.prepare_checkpoint().unwrap());
    checkpoint(&db);
    assert_eq!(
        start(&dir.restart(1), &[]).unwrap().db.data().usage().used,
        7 * 4096
    );
}

#[test]
fn a_short_or_missing_data_file_is_found_without_the_page_maps() {
    let dir = crashed(400);
    dir.put_image("data-0001", dir.image("data-0001").split_off(4096));
    assert_eq!(start(&dir, &[]).err(), Some(StoreError::DataShort));
    dir.remove("data-0001").unwrap();
    assert_eq!(start(&dir, &[]).err(), Some(StoreError::DataShort));
}

#[test]
fn a_dry_run_changes_nothing_and_takes_the_misses() {
    let dir = crashed(600);
    dir.set_cache_cold(true);
    let db = start(&dir, &[]).unwrap().db;
    let (key, before, usage) = (333_u32.to_be_bytes(), db.misses(), db.data().usage());
    let mut batch = db.begin().unwrap();
    db.view().unwrap().dry_run(LINEAGE, |mut state| {
        assert!(state.get(&key).unwrap().is_some());
        state.delete(&key).unwrap();
        state.write_small(&key, 0, b"dry").unwrap();
    });
    let (after, mut state) = (db.misses(), batch.lineage(LINEAGE).unwrap());
    assert!(after > before && state.get(&key).unwrap().is_some());
    assert_eq!(state.read_chunk(&key, 0, 1).unwrap()[0], 1);
    assert_eq!((db.misses(), db.data().usage()), (after, usage));
}
