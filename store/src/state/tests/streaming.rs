//! Large reads that bypass the page cache.

use polyfs_schema::ids::Lineage;

use super::open;
use crate::memory::MemoryDir;
use crate::state::{StateDb, StoreError};

const LINEAGE: Lineage = Lineage(1);
const CHUNK: &[u8] = b"chunk";
const PAGE: usize = 4096;
/// The chunk has a hole of one page, an extent of this size, and another hole.
const EXTENT_BYTES: usize = 384 << 10;

/// A store with a cold page cache, and the content of its chunk.
fn written() -> (MemoryDir, StateDb<MemoryDir>, Vec<u8>) {
    let dir = MemoryDir::new(1);
    let db = open(&dir, &[]).unwrap().db;
    let data: Vec<u8> = (1..=251).cycle().take(EXTENT_BYTES).collect();
    let written = db.data().write_extent(&data, 0).unwrap();
    let extent = written.pin.extent();
    assert!(db.data().sync().unwrap().covers(&written));
    let mut batch = db.begin().unwrap();
    let mut state = batch.lineage(LINEAGE).unwrap();
    state
        .write_extent(CHUNK, PAGE as u64, extent, 0..extent.bytes, None)
        .unwrap();
    batch.commit().unwrap();
    dir.set_cache_cold(true);
    dir.take_direct_read_bytes();
    (dir, db, [&[0; PAGE][..], &data, &[0; 2 * PAGE]].concat())
}

#[test]
fn only_large_uncached_reads_of_a_streaming_view_are_direct() {
    let (dir, db, content) = written();
    let direct_bytes = |is_streaming: bool, offset: usize, len: usize| {
        let view = db.view().unwrap();
        let view = if is_streaming { view.streaming() } else { view };
        let read = view.read_chunk(LINEAGE, CHUNK, offset as u64, len).unwrap();
        assert!(read == content[offset..offset + len], "{len} at {offset}");
        dir.take_direct_read_bytes()
    };
    assert_eq!(direct_bytes(true, 0, content.len()), EXTENT_BYTES);
    assert_eq!(direct_bytes(true, PAGE + 1, 256 << 10), (256 << 10) + PAGE);
    assert_eq!(direct_bytes(true, PAGE, 128 << 10), 0);
    assert_eq!(direct_bytes(false, 0, content.len()), 0);
    dir.set_cache_cold(false);
    assert_eq!(direct_bytes(true, 0, content.len()), 0);
}

#[test]
fn a_direct_read_detects_corruption() {
    let (dir, db, content) = written();
    let at = dir.image("data-0000").iter().position(|byte| *byte == 1);
    dir.flip("data-0000", at.unwrap() + EXTENT_BYTES - 1, 1);
    let view = db.view().unwrap().streaming();
    let read = view.read_chunk(LINEAGE, CHUNK, 0, content.len());
    assert!(matches!(read, Err(StoreError::Corrupt { .. })));
}
