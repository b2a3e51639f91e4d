//! File data on whole nodes: bytes written to disk, idle rewriting, and server-side copies under faults.

use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::join;
use polyfs_memory_disk::Rng;
use polyfs_model::calls;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{
    AllocateMode, Call, CallContext, CopySource, Handle, OpenFlags, Outcome, Reply,
};

use crate::nodes::support::cluster::{Cluster, leave_free};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::once;
use crate::nodes::support::time::sleep;

const MIB: usize = 1 << 20;

type File = (Ino, Handle);

fn noise(len: usize) -> Vec<u8> {
    let mut rng = Rng::new(1);
    let block: Vec<u8> = (0..1021).flat_map(|_| rng.roll().to_le_bytes()).collect();
    block.repeat(len.div_ceil(block.len()))[..len].to_vec()
}

/// Writes through the result are synchronous.
async fn open(mount: &Mount, name: &str) -> File {
    let (dir, name) = (mount.root, name.into());
    let Ok(Reply::Attr(attr)) = mount.call(Call::Lookup { dir, name }).await else {
        panic!("the file exists");
    };
    let (ino, flags) = (
        attr.ino,
        OpenFlags {
            sync: true,
            ..OpenFlags::READ_WRITE
        },
    );
    match mount.call(Call::Open { ino, flags }).await {
        Ok(Reply::Opened(handle)) => (ino, handle),
        other => panic!("open: {other:?}"),
    }
}

async fn create(mount: &Mount, name: &str, content: &[u8]) -> File {
    mount.write(mount.root, name, content).await;
    open(mount, name).await
}

async fn write(mount: &Mount, (ino, handle): File, offset: usize, data: &[u8]) {
    let (offset, data) = (Some(offset as u64), Bytes::copy_from_slice(data));
    mount
        .call(calls::write((ino, handle), offset, data))
        .await
        .expect("the write succeeds");
}

async fn copy(mount: &Mount, from: File, (ino, handle): File) -> Outcome {
    let copy_from = Some(CopySource {
        ino: from.0,
        handle: from.1,
        offset: 0,
    });
    let call = calls::allocate((ino, handle), 0, 1 << 30, AllocateMode::Extend);
    let (done, outcome) = oneshot::channel();
    mount.client.call_with(
        CallContext {
            copy_from,
            ..CallContext::default()
        },
        call,
        Box::new(move |result| drop(done.send(result))),
    );
    outcome.await.expect("a call has an outcome")
}

/// The bytes that node 1 has written to its data file since it started, half a minute from now.
async fn written_at_rest(cluster: &Cluster) -> usize {
    sleep(Duration::from_secs(30)).await;
    cluster.dirs[&1].bytes_written("data-0000")
}

#[test]
fn unaligned_appends_are_written_once() {
    once(async || {
        const APPEND: usize = 300_001;
        let mut cluster = Cluster::bootstrap(1).await;
        let (mount, content) = (cluster.mount(1).await, noise(16 * APPEND));
        let file = create(&mount, "log", &[]).await;
        for (number, data) in content.chunks(APPEND).enumerate() {
            write(&mount, file, number * APPEND, data).await;
        }
        let before_crash = cluster.dirs[&1].bytes_written("data-0000");
        drop(mount);
        cluster.kill(1).await;
        cluster.start(1).await;
        let written = before_crash + written_at_rest(&cluster).await;
        assert!(
            (content.len()..content.len() * 11 / 10).contains(&written),
            "{written} bytes were written"
        );
        let mount = cluster.mount(1).await;
        assert!(mount.read(mount.root, "log").await == content);
    });
}

#[test]
fn a_fragmented_chunk_is_rewritten_once_when_the_node_is_idle_and_has_space() {
    once(async || {
        let mut cluster = Cluster::bootstrap(2).await;
        let (mount, content) = (cluster.mount(1).await, noise(MIB));
        let file = create(&mount, "table", &content).await;
        for round in 0..150 {
            let offset = round % 64 * 8192;
            write(&mount, file, offset, &content[offset..][..4096]).await;
            sleep(Duration::from_millis(100)).await;
        }
        leave_free(&cluster.dirs[&1], 24 << 20);
        assert!(
            written_at_rest(&cluster).await < 2 * MIB,
            "rewritten while busy or nearly full"
        );
        leave_free(&cluster.dirs[&1], 1 << 30);
        drop(mount);
        cluster.kill(1).await;
        cluster.start(1).await;
        for _ in 0..2 {
            assert_eq!(written_at_rest(&cluster).await, MIB);
        }
        let mount = cluster.mount(1).await;
        assert!(mount.read(mount.root, "table").await == content);
    });
}

#[test]
fn a_settled_chunk_is_rewritten_beside_a_database_and_a_slightly_fragmented_one_is_not() {
    once(async || {
        let cluster = Cluster::bootstrap(2).await;
        let (mount, content) = (cluster.mount(1).await, noise(MIB));
        let busy = create(&mount, "busy", &content[..40_960]).await;
        for (name, overwrites) in [("aged", 40), ("young", 20)] {
            let file = create(&mount, name, &content).await;
            for offset in (0..overwrites).map(|it| it * 16_384) {
                write(&mount, file, offset, &content[offset..][..8192]).await;
            }
        }
        cluster.nodes[&1]
            .checkpoint()
            .await
            .expect("the disk works");
        let before = cluster.dirs[&1].bytes_written("data-0000");
        for _ in 0..400 {
            write(&mount, busy, 0, &content[..4096]).await;
            sleep(Duration::from_millis(100)).await;
        }
        let written = cluster.dirs[&1].bytes_written("data-0000") - before;
        assert_eq!(written / MIB, 1, "{written} bytes were written");
        let other = cluster.mount(1).await;
        assert!(other.read(other.root, "aged").await == content);
        assert!(other.read(other.root, "young").await == content);
        let written = written_at_rest(&cluster).await - before;
        assert_eq!(written / MIB, 2, "after a sequential read: {written} bytes");
    });
}

#[test]
fn copies_survive_failovers_and_each_other() {
    once(async || {
        let mut cluster = Cluster::bootstrap(3).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let (one, two, content) = (
            cluster.mount(2).await,
            cluster.mount(3).await,
            noise(2 * MIB + 5),
        );
        let (source, target) = (
            create(&one, "a", &content).await,
            create(&one, "b", &[]).await,
        );
        let whole = Ok(Reply::Written((2 << 20) + 5));
        let is_allowed =
            |outcome: &Outcome| *outcome == whole || *outcome == Err(FsError::Unsupported);
        let (during, ()) = join(copy(&one, source, target), cluster.kill(1)).await;
        assert!(is_allowed(&during), "{during:?}");
        sleep(Duration::from_secs(10)).await;
        assert_eq!(copy(&one, source, target).await, whole);
        let (a, b) = (open(&two, "a").await, open(&two, "b").await);
        let (forth, back) = join(copy(&one, source, target), copy(&two, b, a)).await;
        assert!(
            is_allowed(&forth) && is_allowed(&back),
            "{forth:?} {back:?}"
        );
        assert!(two.read(two.root, "b").await == content);
    });
}

#[test]
fn a_copy_on_a_full_disk_fails_without_growing_the_file() {
    once(async || {
        let cluster = Cluster::bootstrap(4).await;
        let mount = cluster.mount(1).await;
        let (source, target) = (
            create(&mount, "a", &noise(MIB)).await,
            create(&mount, "b", &vec![7; 40_000]).await,
        );
        cluster.nodes[&1].offer_at_most(0);
        sleep(Duration::from_secs(3)).await;
        assert_eq!(copy(&mount, source, target).await, Err(FsError::NoSpace));
        assert!(mount.read(mount.root, "b").await == vec![7; 40_000]);
    });
}
