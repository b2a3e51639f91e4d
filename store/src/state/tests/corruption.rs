//! Bit rot: any changed byte of a data page or stored value is reported and never returned.

use std::sync::Arc;

use polyfs_schema::ids::{GroupId, Lineage};

use super::{CONFIG, checkpoint, open, start};
use crate::disk::{Dir, Disk as _, OpenMode};
use crate::memory::{MemoryDir, Rng};
use crate::state::{RegionKv, StateDb, StoreError, check_database};

const LINEAGE: Lineage = Lineage(0x0123_4567_89AB_CDEF);

/// A store with one chunk of 5 pages, one value, one group record, closed.
fn stored() -> MemoryDir {
    let dir = MemoryDir::new(1);
    let db = open(&dir, &[]).unwrap().db;
    let mut batch = db.begin().unwrap();
    let mut state = batch.lineage(LINEAGE).unwrap();
    for page in 0..5 {
        let bytes = vec![b'a' + u8::try_from(page).unwrap(); 4096];
        state
            .write_small(b"chunk key", page * 4096, &bytes)
            .unwrap();
    }
    state.put(b"state key", &[b'V'; 300]).unwrap();
    batch.set_group(GroupId(1), 3, &[b'G'; 200]).unwrap();
    batch.commit().unwrap();
    checkpoint(&db);
    drop(db);
    dir
}

fn positions(image: &[u8], needle: &[u8]) -> Vec<usize> {
    let found = image
        .windows(needle.len())
        .enumerate()
        .filter(|(_, window)| *window == needle);
    found.map(|(at, _)| at).collect()
}

#[test]
fn any_rotten_byte_of_a_page_is_reported() {
    let mut rng = Rng::new(1);
    let image = stored().image("data-0000");
    for round in 0..60 {
        let page = round % 5;
        let letter = b'a' + u8::try_from(page).unwrap();
        let start = positions(&image, &[letter; 4096])[0];
        let dir = stored();
        let bit = u8::try_from(rng.below(8)).unwrap();
        dir.flip("data-0000", start + rng.below_len(4096), 1 << bit);
        let opened = open(&dir, &[]).unwrap();
        assert_eq!(opened.damaged, []);
        let view = opened.db.view().unwrap();
        for other in 0..5 {
            let read = view.read_chunk(LINEAGE, b"chunk key", other * 4096 + 7, 10);
            match read {
                Err(StoreError::Corrupt {
                    lineage: LINEAGE, ..
                }) => assert_eq!(other, page),
                read => assert!(
                    other != page && read.unwrap()[0] == b'a' + u8::try_from(other).unwrap()
                ),
            }
        }
        let mut batch = opened.db.begin().unwrap();
        let mut state = batch.lineage(LINEAGE).unwrap();
        let merged = state.write_small(b"chunk key", page * 4096 + 1, b"x");
        assert!(
            matches!(merged, Err(StoreError::Corrupt { .. })),
            "nor merged into a new page"
        );
        assert_eq!(batch.commit(), Err(StoreError::BatchFailed));
    }
}

#[test]
fn pages_in_the_wrong_place_are_reported() {
    let dir = stored();
    let mut image = dir.image("data-0000");
    let (a, b) = (
        positions(&image, &[b'a'; 4096])[0],
        positions(&image, &[b'b'; 4096])[0],
    );
    image.copy_within(a..a + 4096, b);
    dir.put_image("data-0000", image);
    let db = open(&dir, &[]).unwrap().db;
    let view = db.view().unwrap();
    assert!(view.read_chunk(LINEAGE, b"chunk key", 0, 4096).is_ok());
    assert!(view.read_chunk(LINEAGE, b"chunk key", 4096, 4096).is_err());
}

#[test]
fn a_missing_or_truncated_data_file_is_reported() {
    for length in [0, 8192] {
        let dir = stored();
        let mut image = dir.image("data-0000");
        image.truncate(length);
        dir.put_image("data-0000", image);
        assert_eq!(open(&dir, &[]).err(), Some(StoreError::DataShort));
    }
    let dir = stored();
    dir.remove("data-0000").unwrap();
    assert_eq!(open(&dir, &[]).err(), Some(StoreError::DataShort));
}

#[test]
fn any_rotten_byte_of_a_value_is_reported() {
    let mut rng = Rng::new(2);
    let image = stored().image("state.redb");
    // With the checksum before it.
    let found = positions(&image, &[b'V'; 300]);
    assert!(!found.is_empty());
    for _ in 0..40 {
        let dir = stored();
        let at = rng.below_len(304);
        for start in &found {
            dir.flip("state.redb", start - 4 + at, 0x20);
        }
        let db = open(&dir, &[]).unwrap().db;
        let view = db.view().unwrap();
        let expected = |error: StoreError| {
            matches!(
                error,
                StoreError::Corrupt {
                    lineage: LINEAGE,
                    ..
                }
            )
        };
        assert!(expected(view.get(LINEAGE, b"state key").unwrap_err()));
        assert!(expected(view.scan(LINEAGE, &[], None, 9).unwrap_err()));
        let mut batch = db.begin().unwrap();
        assert!(expected(
            batch
                .lineage(LINEAGE)
                .unwrap()
                .get(b"state key")
                .unwrap_err()
        ));
    }
}

#[test]
fn a_rotten_group_record_is_reported() {
    let dir = stored();
    for start in positions(&dir.image("state.redb"), &[b'G'; 200]) {
        dir.flip("state.redb", start + 9, 1);
    }
    let db = open(&dir, &[]).unwrap().db;
    assert!(matches!(
        db.view().unwrap().groups(),
        Err(StoreError::CorruptRecord(_))
    ));
    assert!(matches!(
        db.prepare_checkpoint().map(|_| ()),
        Err(StoreError::CorruptRecord(_))
    ));
}

#[test]
fn a_rotten_page_map_damages_its_lineage_alone_and_no_old_space_is_given_out() {
    let dir = stored();
    let image = dir.image("state.redb");
    let mut stored_key = LINEAGE.0.to_be_bytes().to_vec();
    stored_key.extend_from_slice(b"chunk key");
    // redb keeps a leaf's values after its keys: the map of five pages follows with its checksum first.
    for start in positions(&image, &stored_key) {
        dir.flip("state.redb", start + stored_key.len() + 8, 1);
    }
    let opened = open(&dir, &[]).unwrap();
    assert_eq!(opened.damaged, [LINEAGE]);
    let db = opened.db;
    let read = db.view().unwrap().read_chunk(LINEAGE, b"chunk key", 0, 1);
    assert!(matches!(
        read,
        Err(StoreError::Corrupt {
            lineage: LINEAGE,
            ..
        })
    ));
    let mut batch = db.begin().unwrap();
    batch
        .lineage(Lineage(5))
        .unwrap()
        .write_small(b"chunk", 0, &[9; 60_000])
        .unwrap();
    batch.commit().unwrap();
    let image = dir.image("data-0000");
    for letter in b'a'..=b'e' {
        assert_eq!(
            positions(&image, &[letter; 4096]).len(),
            1,
            "its bytes are kept"
        );
    }
    let mut batch = db.begin().unwrap();
    while !batch.delete_lineage(LINEAGE, 10).unwrap() {}
    batch.commit().unwrap();
    checkpoint(&db);
    drop(db);
    let opened = open(&dir, &[]).unwrap();
    assert_eq!(opened.damaged, []);
    assert_eq!(opened.db.data().usage().used, 15 * 4096);
}

/// After a failed sync everything is verified. One failed read must not cost a replica.
#[test]
fn verification_retries_a_failed_read() {
    let dir = stored();
    let page = positions(&dir.image("data-0000"), &[b'b'; 4096])[0];
    let verify = || open(&dir, &[]).unwrap().db.view().unwrap().verify();
    dir.fail_reads("data-0000", page, 0..1);
    assert_eq!(verify().unwrap().len(), 0);
    dir.wear_out("data-0000", page);
    assert!(verify().unwrap().contains_key(&LINEAGE));
}

/// An unreadable disk proves nothing about its replicas, and may recover.
#[test]
fn an_unavailable_disk_is_not_reported_as_corrupt() {
    let dir = MemoryDir::new(1);
    let db = open(&dir, &[]).unwrap().db;
    let mut batch = db.begin().unwrap();
    let mut state = batch.lineage(LINEAGE).unwrap();
    for letter in *b"ab" {
        state.write_small(&[letter], 0, &[letter; 4096]).unwrap();
    }
    batch.commit().unwrap();
    checkpoint(&db);
    drop(db);
    let verify = || open(&dir, &[]).unwrap().db.view().unwrap().verify();
    let image = dir.image("data-0000");
    let [first, second] = b"ab".map(|letter| positions(&image, &[letter; 4096])[0]);
    // The first can be read, then neither.
    dir.fail_reads("data-0000", first, 1..u32::MAX);
    dir.wear_out("data-0000", second);
    let verified = verify();
    assert!(matches!(verified, Err(StoreError::Disk(_))), "{verified:?}");
    dir.fail_reads("data-0000", first, 0..0);
    assert!(verify().unwrap().contains_key(&LINEAGE), "a bad block");
    dir.fail_reads("data-0000", second, 0..0);
    assert_eq!(verify().unwrap().len(), 0, "it is back");
}

const KEYS: u32 = 600;

/// Gives each of many keys a value of its own, more than the database caches, and makes that durable.
fn write_generation(db: &StateDb<MemoryDir>, generation: u8) {
    let mut batch = db.begin().unwrap();
    let mut state = batch.lineage(LINEAGE).unwrap();
    for key in 0..KEYS {
        let value = [&[generation], &[7; 900][..]].concat();
        state.put(&key.to_be_bytes(), &value).unwrap();
    }
    batch.commit().unwrap();
    checkpoint(db);
}

/// Reads all keys and returns their generation, unless the database reports corruption.
fn generation(db: &StateDb<MemoryDir>) -> Result<u8, StoreError> {
    let view = db.view()?;
    let of = |key: u32| view.get(LINEAGE, &key.to_be_bytes());
    let first = of(0)?.expect("a key is there")[0];
    for key in 1..KEYS {
        assert_eq!(of(key)?.expect("a key is there")[0], first, "key {key}");
    }
    Ok(first)
}

/// Whether the database reports corruption. Otherwise it must hold the last generation: the damaged block was unused or
/// cached.
fn is_noticed(db: &StateDb<MemoryDir>) -> bool {
    match generation(db) {
        Ok(found) => assert_eq!(found, 4),
        Err(StoreError::CorruptDatabase(_) | StoreError::Poisoned(_)) => return true,
        Err(other) => panic!("{other}"),
    }
    false
}

/// Overwrites part of the database file directly.
fn replace(dir: &MemoryDir, offset: usize, bytes: &[u8]) {
    let there = &dir.image("state.redb")[offset..][..bytes.len()];
    for (at, (old, new)) in there.iter().zip(bytes).enumerate() {
        dir.flip("state.redb", offset + at, old ^ new);
    }
}

/// A misdirected write leaves the block's old content in place, which may be a valid page.
#[test]
fn a_database_block_that_was_written_elsewhere_is_noticed() {
    let mut rng = Rng::new(3);
    let mut noticed = 0;
    for _ in 0..60 {
        let dir = MemoryDir::new(1);
        let db = open(&dir, &[]).unwrap().db;
        (1..=3).for_each(|generation| write_generation(&db, generation));
        let before = dir.image("state.redb");
        write_generation(&db, 4);
        let image = dir.image("state.redb");
        let blocks = 1..before.len().min(image.len()) / 4096;
        let range = |block: usize| block * 4096..(block + 1) * 4096;
        let written: Vec<_> = blocks
            .filter(|block| image[range(*block)] != before[range(*block)])
            .collect();
        let lost = range(written[rng.below_len(written.len())]);
        replace(&dir, lost.start, &before[lost]);
        noticed += u32::from(is_noticed(&db));
        if noticed > 5 && !polyfs_seeds::runs_all() {
            break;
        }
    }
    assert!(noticed > 5, "{noticed}");
}

/// Blocks that were verified at the start are checked on every later read.
#[test]
fn a_database_block_that_was_written_over_is_noticed() {
    let mut rng = Rng::new(4);
    let mut noticed = 0;
    for _ in 0..60 {
        let dir = MemoryDir::new(1);
        let db = open(&dir, &[]).unwrap().db;
        (1..=4).for_each(|generation| write_generation(&db, generation));
        drop(db);
        let sums = check_database(&dir, CONFIG.cache_bytes).unwrap();
        let opened = StateDb::open_checked(Arc::new(dir.clone()), CONFIG, &[], sums).unwrap();
        let image = dir.image("state.redb");
        let mut block = || (1 + rng.below_len(image.len() / 4096 - 1)) * 4096;
        let (from, to) = (block(), block());
        replace(&dir, to, &image[from..from + 4096]);
        noticed += u32::from(is_noticed(&opened.db));
        if noticed > 5 && !polyfs_seeds::runs_all() {
            break;
        }
    }
    assert!(noticed > 5, "{noticed}");
}

/// redb takes its layout from the file's length, and the header still names the previous commit.
#[test]
fn a_truncated_database_is_refused_or_holds_its_last_commit() {
    let mode = OpenMode {
        create: false,
        direct: false,
    };
    let stride = if polyfs_seeds::runs_all() { 1 } else { 37 };
    let (mut refused, mut intact) = (0, 0);
    for (last, has_free_tail) in [(2, false), (3, false), (1, true)] {
        let original = MemoryDir::new(1);
        if has_free_tail {
            drop(open(&original, &[]).unwrap());
            let file = original.open("state.redb", mode).unwrap();
            file.set_len(4096 + (4 << 20)).unwrap();
        }
        let db = open(&original, &[]).unwrap().db;
        (1..=last).for_each(|generation| write_generation(&db, generation));
        drop(db);
        let image = original.restart(1).image("state.redb");
        for length in (0..image.len()).step_by(4096 * stride) {
            let dir = original.restart(1);
            let file = dir.open("state.redb", mode).unwrap();
            file.set_len(length as u64).unwrap();
            match start(&dir, &[]) {
                Ok(opened) => {
                    assert_eq!(generation(&opened.db).unwrap(), last, "{length} bytes");
                    write_generation(&opened.db, 9);
                    check_database(&dir.restart(1), CONFIG.cache_bytes).unwrap();
                    intact += 1;
                }
                Err(StoreError::CorruptDatabase(_)) => {
                    assert!(dir.image("state.redb") == image[..length], "{length} bytes");
                    refused += 1;
                }
                Err(other) => panic!("{length} bytes: {other}"),
            }
        }
    }
    assert!(refused > 0 && intact > 0, "{refused} and {intact}");
}
