//! Scattered and sparse write-back against real regions: its requests and round trips, and splits during it (P9).

use bytes::Bytes;
use polyfs_schema::command::CommandBody;
use polyfs_schema::level::Level;
use polyfs_schema::limits::{CHUNK_BYTES, PAGE_BYTES};
use polyfs_schema::place::data_place;
use polyfs_schema::request::{ContentOp, DataOp, MetaOp, Space};
use polyfs_schema::vfs::{Call, OpenFlags};

use crate::calls::{self, File};
use crate::cluster::{Cluster, Config, Packet, ROOT};

/// A file that is one hole, in a cluster with a round trip of a millisecond.
fn sparse_file(chunks: u64) -> (Cluster, File) {
    let mut cluster = Cluster::new(Config::two_mounts(Level::BASE));
    let file = calls::created(cluster.call(calls::create(ROOT, "table")));
    cluster
        .call(calls::truncate(file.0, chunks * CHUNK_BYTES))
        .unwrap();
    cluster.trace.clear();
    (cluster, file)
}

/// Every other chunk.
fn distant(count: u64) -> Vec<u64> {
    (0..count).map(|it| 2 * it + 1).collect()
}

fn page(chunk: u64, generation: u8) -> Bytes {
    [chunk as u8, generation].repeat(PAGE_BYTES / 2).into()
}

fn write(cluster: &mut Cluster, file: File, chunks: &[u64], generation: u8) {
    for &chunk in chunks {
        let call = calls::write(file, Some(chunk * CHUNK_BYTES), page(chunk, generation));
        cluster.call(call).unwrap();
    }
}

/// Writes and syncs. Returns the number of round trips, and of data entries.
fn save(cluster: &mut Cluster, file: File, chunks: &[u64], generation: u8) -> (u128, usize) {
    cluster.trace.clear();
    let began = cluster.now.mono;
    write(cluster, file, chunks, generation);
    cluster.call(calls::fsync(file.0, Some(file.1))).unwrap();
    let entries = cluster.trace.entries.iter();
    let data = entries.filter(|it| matches!(it, CommandBody::Data(_)));
    (cluster.now.mono.since(began).as_millis(), data.count())
}

/// Reads through the other mount.
fn verify(cluster: &mut Cluster, file: File, chunks: &[u64], generation: u8) {
    verify_on(cluster, 1, file, chunks, generation);
}

fn verify_on(cluster: &mut Cluster, mount: usize, (ino, _): File, chunks: &[u64], generation: u8) {
    let flags = OpenFlags {
        write: false,
        ..OpenFlags::READ_WRITE
    };
    let handle = calls::opened(cluster.call_on(mount, Call::Open { ino, flags }));
    for &chunk in chunks {
        let read = calls::read((ino, handle), chunk * CHUNK_BYTES, PAGE_BYTES as u32);
        let found = calls::data(cluster.call_on(mount, read));
        assert!(
            found == page(chunk, generation),
            "chunk {chunk} lacks its write"
        );
    }
}

fn allocations(cluster: &Cluster) -> usize {
    let allocates = |entry: &&CommandBody| {
        matches!(
            entry,
            CommandBody::Meta(MetaOp::TrackedContent {
                change: ContentOp::Allocate { .. } | ContentOp::AllocateRanges { .. },
                ..
            })
        )
    };
    cluster.trace.entries.iter().filter(allocates).count()
}

/// Puts chunks 15 and 17 into different regions.
fn split(cluster: &mut Cluster, (ino, _): File) {
    cluster.split_in(Space::Data, &[data_place(ino, 15).max(data_place(ino, 17))]);
    cluster.publish_map();
}

#[test]
fn pages_in_holes_take_three_round_trips() {
    let (mut cluster, file) = sparse_file(64);
    assert_eq!(save(&mut cluster, file, &distant(32), 1), (3, 3));
    assert_eq!(allocations(&cluster), 1);
    verify(&mut cluster, file, &distant(32), 1);
}

#[test]
fn scattered_overwrites_take_one_round_trip() {
    let (mut cluster, file) = sparse_file(256);
    save(&mut cluster, file, &distant(128), 1);
    assert_eq!(save(&mut cluster, file, &distant(128), 2), (1, 9));
    verify(&mut cluster, file, &distant(128), 2);
}

#[test]
fn a_snapshot_keeps_the_pages_of_every_chunk_in_an_entry() {
    let (mut cluster, file) = sparse_file(16);
    save(&mut cluster, file, &distant(8), 1);
    cluster.snapshot("before");
    assert_eq!(save(&mut cluster, file, &distant(8), 2).1, 1);
    let snapshot = cluster.mount(Some("before"));
    verify_on(&mut cluster, snapshot, file, &distant(8), 1);
    verify(&mut cluster, file, &distant(8), 2);
}

/// Write-back starts at 8 MiB or less, so most of these pages join a running pipeline.
#[test]
fn a_growing_sparse_file_needs_few_allocations() {
    let mut cluster = Cluster::new(Config {
        write_back_bytes_max: 64 << 20,
        ..Config::two_mounts(Level::BASE)
    });
    let file = calls::created(cluster.call(calls::create(ROOT, "table")));
    let chunks = distant(5000);
    save(&mut cluster, file, &chunks, 1);
    assert_eq!(allocations(&cluster), 10);
    verify(&mut cluster, file, &chunks[4990..], 1);
}

#[test]
fn holes_may_lie_among_the_chunks_allocated_ahead() {
    let (mut cluster, file) = sparse_file(64);
    save(&mut cluster, file, &[17, 19], 1);
    let chunks = [3, 20, 22, 36, 37, 50];
    save(&mut cluster, file, &chunks, 2);
    assert_eq!(allocations(&cluster), 1);
    verify(&mut cluster, file, &chunks, 2);
}

#[test]
fn a_write_that_spans_a_split_is_divided() {
    let (mut cluster, file) = sparse_file(32);
    let chunks = [13, 15, 17, 19];
    save(&mut cluster, file, &chunks, 1);
    write(&mut cluster, file, &chunks, 2);
    let sync = cluster.start(calls::fsync(file.0, Some(file.1)));
    split(&mut cluster, file);
    cluster.finish(sync).unwrap();
    verify(&mut cluster, file, &chunks, 2);
    assert_eq!(save(&mut cluster, file, &chunks, 3).1, 2);
}

#[test]
fn a_write_that_preceded_a_split_is_not_repeated() {
    let (mut cluster, file) = sparse_file(32);
    save(&mut cluster, file, &[15, 17], 1);
    write(&mut cluster, file, &[15, 17], 2);
    cluster.network.hold(Packet::is_response);
    let sync = cluster.start(calls::fsync(file.0, Some(file.1)));
    cluster.pass_millis(2);
    assert!(!cluster.network.take_held().is_empty());
    split(&mut cluster, file);
    cluster.finish(sync).unwrap();
    let mut entries = cluster.trace.entries.iter();
    assert!(!entries.any(|it| matches!(it, CommandBody::Data(DataOp::Write { .. }))));
    verify(&mut cluster, file, &[15, 17], 2);
}
