//! Calls on a file whose sync is waiting for a region.

use polyfs_client::port::CallId;
use polyfs_schema::level::Level;
use polyfs_schema::request::RequestBody;
use polyfs_schema::vfs::{Call, OpenFlags};

use crate::calls::{self, File};
use crate::cluster::{Cluster, Config, MILLISECOND, Packet, ROOT};

const PAGE_BYTES: u64 = 4096;
const FILE_PAGES: u64 = 64;

fn write_pages(file: File, first: u64, count: u64) -> Call {
    let data = vec![7; (count * PAGE_BYTES) as usize];
    calls::write(file, Some(first * PAGE_BYTES), data.into())
}

/// Returns a new file, and its running fsync.
fn start_sync(config: Config) -> (Cluster, File, CallId) {
    let mut cluster = Cluster::new(config);
    let file @ (ino, handle) = calls::created(cluster.call(calls::create(ROOT, "table")));
    cluster.call(write_pages(file, 0, FILE_PAGES)).unwrap();
    cluster.call(Call::GetAttr { ino }).unwrap();
    let sync = cluster.start(calls::fsync(ino, Some(handle)));
    (cluster, file, sync)
}

#[test]
fn stat_and_seek_wait_for_no_step_of_a_sync() {
    let (mut cluster, file @ (ino, handle), sync) = start_sync(Config {
        write_back_bytes_max: (FILE_PAGES * PAGE_BYTES) as usize,
        ..Config::two_mounts(Level::BASE)
    });
    // This one waits for buffer space.
    cluster.start(write_pages(file, 0, FILE_PAGES));
    cluster.trace.clear();
    cluster
        .until(|cluster| {
            for call in [Call::GetAttr { ino }, Call::Revalidate { ino, handle }] {
                assert_eq!(
                    calls::attr(cluster.call(call)).size,
                    FILE_PAGES * PAGE_BYTES
                );
            }
            cluster.take_outcome(sync)
        })
        .unwrap();
    assert_eq!((cluster.trace.waits, cluster.trace.queries()), (0, 0));
}

/// Runs a sync until its commit is applied, and drops the response.
fn await_commit() -> (Cluster, File) {
    let (mut cluster, file, sync) = start_sync(Config::two_mounts(Level::BASE));
    let commits = |body: &RequestBody| matches!(body, RequestBody::MetaOp(_));
    cluster.trace.clear();
    cluster.until(|it| it.trace.requests().any(commits).then_some(()));
    cluster.network.hold(Packet::is_response);
    cluster.pass(MILLISECOND);
    cluster.network.take_held();
    assert!(!cluster.has_finished(sync));
    (cluster, file)
}

#[test]
fn stat_during_a_sync_shows_an_unlink() {
    for mount in [0, 1] {
        let (mut cluster, (ino, _)) = await_commit();
        cluster
            .call_on(mount, calls::unlink(ROOT, "table"))
            .unwrap();
        let attr = calls::attr(cluster.call(Call::GetAttr { ino }));
        assert_eq!(attr.nlink, 0, "the attributes predate the unlink");
    }
}

/// How many serial commits it takes `threads` to write 32 pages with O_DIRECT.
fn direct_rounds(threads: usize) -> u128 {
    let request_latency = 5 * MILLISECOND;
    let (mut cluster, (ino, _), sync) = start_sync(Config {
        request_latency,
        ..Config::two_mounts(Level::BASE)
    });
    cluster.finish(sync).unwrap();
    let flags = OpenFlags {
        direct: true,
        ..OpenFlags::READ_WRITE
    };
    let file = (ino, calls::opened(cluster.call(Call::Open { ino, flags })));
    let mut writes = (0..32).map(|page| write_pages(file, 2 * page, 1));
    let (begun, mut running) = (cluster.now.mono, Vec::new());
    cluster.until(|cluster| {
        running.retain(|id| cluster.take_outcome(*id).transpose().unwrap().is_none());
        for write in writes.by_ref().take(threads - running.len()) {
            running.push(cluster.start(write));
        }
        running.is_empty().then_some(())
    });
    cluster.now.mono.since(begun).as_millis() / request_latency.as_millis()
}

#[test]
fn direct_writers_share_their_commits() {
    assert_eq!(direct_rounds(8), 5, "only the first write commits alone");
    assert_eq!(direct_rounds(1), 32, "a lone writer waits for no other");
}
