//! Tests of the disk cache on a real filesystem.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::SystemTime;

use polyfs_schema::disk_cache::EntryKey;
use polyfs_store::disk::Space;

use super::directory::space_limit;
use super::usage::EntryName;
use super::*;

const ENTRY_BYTES: usize = 10_000;
const SIZE_BYTES: u64 = 512 << 10;

fn range(number: u8) -> CacheRange {
    CacheRange::new(EntryKey([number; 32]), ENTRY_BYTES, 0..ENTRY_BYTES).unwrap()
}

fn data(number: u8) -> Bytes {
    vec![number; ENTRY_BYTES].into()
}

fn store(cache: &CacheDirectory, numbers: impl IntoIterator<Item = u8>) {
    for number in numbers {
        cache.write(&range(number), data(number)).unwrap();
    }
}

fn holds(cache: &CacheDirectory, number: u8) -> bool {
    let found = cache.read(&range(number));
    assert!(found.iter().all(|found| *found == data(number)));
    found.is_some()
}

fn path(cache: &CacheDirectory, number: u8) -> PathBuf {
    EntryName::of(range(number).key()).path(cache.path())
}

fn used_bytes(cache: &CacheDirectory) -> u64 {
    (0..=255)
        .flat_map(|number| path(cache, number).metadata())
        .map(|it| it.blocks() * 512)
        .sum()
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

#[test]
fn a_disabled_cache_stores_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let cache = CacheDirectory::new(dir.path(), SIZE_BYTES);
    store(&cache, [1]);
    fs::write(dir.path().join("polyfs-cache-disabled"), "").unwrap();
    store(&cache, [2]);
    assert!(holds(&cache, 1) && !holds(&cache, 2));
}

#[test]
fn entries_are_private_and_outlive_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let directory = || CacheDirectory::new(dir.path(), SIZE_BYTES);
    for expected in [None, Some(data(1))] {
        let (sender, results) = mpsc::channel();
        let cache =
            DiskCache::start(directory(), move |_, data| sender.send(data).unwrap()).unwrap();
        cache.submit(CacheRequest::Lookup(LookupId(1), range(1)));
        assert_eq!(results.recv().unwrap(), expected);
        assert_eq!(cache.stats().hit_bytes > 0, expected.is_some());
        cache.submit(CacheRequest::Store(range(1), data(1)));
        cache.flush(Duration::from_secs(60));
        // The threads would recreate the deleted directory.
        let shared = Arc::downgrade(&cache.shared);
        drop(cache);
        while shared.strong_count() > 0 {
            thread::yield_now();
        }
    }
    assert_eq!(
        [mode(directory().path()), mode(&path(&directory(), 1))],
        [0o700, 0o600]
    );
}

#[test]
fn concurrent_mounts_share_one_limit() {
    let dir = tempfile::tempdir().unwrap();
    let cache = CacheDirectory::new(dir.path(), SIZE_BYTES);
    thread::scope(|scope| {
        scope.spawn(|| store(&cache, 0..200));
        store(
            &CacheDirectory::new(dir.path(), SIZE_BYTES),
            (50..250).rev(),
        );
    });
    assert!(used_bytes(&cache) <= SIZE_BYTES);
    assert!((0..250).filter(|number| holds(&cache, *number)).count() >= 16);
}

#[test]
fn eviction_spares_recently_read_entries_and_foreign_files() {
    let dir = tempfile::tempdir().unwrap();
    let cache = CacheDirectory::new(dir.path(), u64::MAX);
    // Only bucket 0 gets three entries.
    store(&cache, 0..=128);
    for (number, seconds) in [(0, 1), (64, 2), (128, 3)] {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        File::open(path(&cache, number))
            .unwrap()
            .set_modified(time)
            .unwrap();
    }
    let foreign = [
        dir.path().join("notes"),
        cache.path().join("00/1.chunk"),
        path(&cache, 0).with_extension("txt"),
    ];
    for path in &foreign {
        fs::write(path, "keep").unwrap();
    }
    assert!(holds(&cache, 0));
    CacheDirectory::new(dir.path(), used_bytes(&cache) - 1)
        .recount(0)
        .unwrap();
    assert_eq!(
        [0, 64, 128].map(|number| holds(&cache, number)),
        [true, false, true]
    );
    CacheDirectory::new(dir.path(), 0).recount(0).unwrap();
    assert_eq!(used_bytes(&cache), 0);
    assert!(foreign.iter().all(|path| path.exists()));
}

#[test]
fn damage_is_a_miss_until_the_next_store() {
    let dir = tempfile::tempdir().unwrap();
    let cache = CacheDirectory::new(&dir.path().join("cache"), SIZE_BYTES);
    let faults: [&dyn Fn() -> io::Result<()>; 3] = [
        &|| fs::rename(path(&cache, 2), path(&cache, 1)),
        &|| {
            File::options()
                .write(true)
                .open(path(&cache, 1))?
                .set_len(9000)
        },
        &|| fs::remove_dir_all(dir.path().join("cache")),
    ];
    store(&cache, [1, 2]);
    for fault in faults {
        fault().unwrap();
        assert!(!holds(&cache, 1));
        store(&cache, [1]);
        assert!(holds(&cache, 1));
    }
}

#[test]
fn damaged_counters_are_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let cache = CacheDirectory::new(dir.path(), SIZE_BYTES);
    store(&cache, 0..50);
    for (first, damage) in [
        (50, &[0; 520][..]),
        (100, &[0xff; 600][..]),
        (150, &[1][..]),
    ] {
        fs::write(cache.path().join("usage"), damage).unwrap();
        store(&cache, first..first + 10);
        assert!(used_bytes(&cache) <= SIZE_BYTES && holds(&cache, first + 9));
    }
}

#[test]
fn a_directory_that_others_can_access_is_not_used() {
    let dir = tempfile::tempdir().unwrap();
    let cache = CacheDirectory::new(dir.path(), SIZE_BYTES);
    store(&cache, [1]);
    fs::set_permissions(cache.path(), Permissions::from_mode(0o755)).unwrap();
    assert!(cache.prepare().unwrap_err().to_string().contains("0700"));
    assert!(!holds(&cache, 1) && cache.write(&range(2), data(2)).is_err());
}

#[test]
fn the_filesystem_keeps_a_reserve() {
    let limit = |free, total| space_limit(Space { free, total }, 300);
    assert_eq!(
        [
            limit(500, 1000),
            limit(0, 1000),
            limit(0, 9000),
            limit(0, 0)
        ],
        [700, 200, 0, u64::MAX]
    );
}

#[test]
fn a_stalled_disk_bounds_the_queue() {
    let queue = StoreQueue::default();
    let chunk = CacheRange::new(EntryKey([0; 32]), 1 << 20, 0..1 << 20).unwrap();
    assert_eq!(
        (0..100).filter(|_| queue.push(chunk, Bytes::new())).count(),
        63
    );
    queue.throttle();
    queue.pop();
    assert!(queue.push(chunk, Bytes::new()));
}
