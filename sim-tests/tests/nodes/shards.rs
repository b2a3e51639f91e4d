//! The shard store, its garbage collection, and a mount's reads of sealed chunks.

use std::time::Duration;

use bytes::Bytes;
use polyfs_access::Access;
use polyfs_access::erasure::shards::ShardClient;
use polyfs_access::volume;
use polyfs_model::calls;
use polyfs_net::find::Finder;
use polyfs_region::erasure::sealed;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::erasure::{AttemptId, ContentHash, ShardId};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::NodeId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::ChunkState;
use polyfs_schema::shard::{ShardCounts, ShardError};
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Reply};

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::images::PlainImages as _;
use crate::nodes::support::masterless::chunk;
use crate::nodes::support::mount::Mount;
use crate::nodes::support::time::{Instant, sleep};
use crate::nodes::support::{each, once};

const SECOND: Duration = Duration::from_secs(1);
const NODE: NodeId = NodeId(1);
const SHARD: [u8; 8192] = [0x5a; 8192];
const FILE_BYTES: u32 = 300_000;

async fn cluster(seed: u64, nodes: usize) -> Cluster {
    let mut cluster = Cluster::bootstrap(seed).await;
    for _ in 1..nodes {
        cluster.join().await;
    }
    if nodes > 1 {
        cluster.until_ok(nodes).await;
    }
    Access::inside(cluster.nodes[&1].clone())
        .await_level()
        .await;
    cluster
}

fn client(cluster: &Cluster) -> ShardClient<SimRuntime> {
    ShardClient::new(Access::inside(cluster.nodes[&1].clone()))
}

/// A shard without an owner.
fn orphan(index: u8) -> ShardId {
    ShardId {
        chunk: chunk(0),
        attempt: AttemptId(1),
        index,
    }
}

async fn put(client: &ShardClient<SimRuntime>, index: u8, bytes: &[u8]) -> Result<(), ShardError> {
    client
        .put(
            NODE,
            orphan(index),
            ContentHash::of(bytes),
            Bytes::copy_from_slice(bytes),
        )
        .await
}

#[test]
fn an_acknowledged_shard_survives_a_power_cut() {
    each(0..2, async |seed| {
        let mut cluster = cluster(seed, 1).await;
        for _ in 0..=seed {
            assert_eq!(put(&client(&cluster), 0, &SHARD).await, Ok(()));
        }
        cluster.kill(1).await;
        cluster.start(1).await;
        sleep(SECOND).await;
        let read = cluster.nodes[&1].shards().read(orphan(0));
        assert_eq!(
            read.map(|bytes| bytes[..] == SHARD),
            Ok(true),
            "the shard was lost"
        );
    });
}

#[test]
fn a_holder_refuses_bad_shards_mounts_and_a_full_disk() {
    once(async || {
        let cluster = cluster(1, 1).await;
        let (client, node) = (client(&cluster), &cluster.nodes[&1]);
        for len in [0, 100, (1 << 20) + 4096] {
            assert_eq!(
                put(&client, 0, &vec![1; len]).await,
                Err(ShardError::Invalid)
            );
        }
        let mismatch = client.put(
            NODE,
            orphan(0),
            ContentHash::of(b""),
            Bytes::from_static(&SHARD),
        );
        assert_eq!(mismatch.await, Err(ShardError::Invalid));
        let host = cluster.fabric.host("c1");
        let outside = Access::outside(host.clone(), Finder::nodes(host, vec![node.address()]))
            .await
            .unwrap();
        assert_eq!(
            put(&ShardClient::new(outside), 0, &SHARD).await,
            Err(ShardError::Denied)
        );
        node.offer_at_most(12_288);
        assert_eq!(put(&client, 0, &SHARD).await, Ok(()));
        assert_eq!(node.room().free, 4096);
        assert_eq!(
            put(&client, 1, &SHARD).await,
            Err(ShardError::Full),
            "a full node took a shard"
        );
        assert_eq!(node.shards().list(), Ok(vec![orphan(0)]));
    });
}

#[test]
fn scrub_marks_a_damaged_shard() {
    once(async || {
        let cluster = cluster(2, 1).await;
        let (client, disk) = (client(&cluster), &cluster.dirs[&1]);
        put(&client, 0, &SHARD).await.unwrap();
        put(&client, 1, &[1; 4096]).await.unwrap();
        let at = disk
            .plain_image("data-0000")
            .iter()
            .position(|byte| *byte == SHARD[0]);
        disk.flip("data-0000", at.unwrap(), 4);
        assert!(cluster.nodes[&1].scrub(true).is_running);
        sleep(SECOND / 2).await;
        let states = client
            .probe(NODE, (0..3).map(orphan).collect(), false)
            .await;
        assert_eq!(
            states,
            Ok(vec![
                ChunkState::Damaged,
                ChunkState::Whole,
                ChunkState::Absent
            ]),
            "scrub missed the damage"
        );
        assert_eq!(
            client.counts(NODE).await,
            Ok(ShardCounts {
                shards: 2,
                bytes: 12_288,
                damaged: 1
            })
        );
        put(&client, 0, &SHARD).await.unwrap();
        assert_eq!(client.counts(NODE).await.unwrap().damaged, 0);
        assert_eq!(client.scrub_damage(NODE).await, Ok(1), "a repair hid it");
        assert!(cluster.nodes[&1].scrub(true).is_running);
        sleep(SECOND / 2).await;
        assert_eq!(client.scrub_damage(NODE).await, Ok(0));
    });
}

/// Four nodes, and an open file of one sealed chunk.
struct SealedFile {
    cluster: Cluster,
    mount: Mount,
    ino: Ino,
    handle: Handle,
    content: Vec<u8>,
}

/// The block's shards and holders, once it has a layout without any of `replaced`.
async fn holders(cluster: &Cluster, replaced: &[(ShardId, NodeId)]) -> Vec<(ShardId, NodeId)> {
    for _ in 0..600 {
        for group in cluster.nodes.values().flat_map(|node| node.groups()) {
            let state = group.replica().state();
            if state.descriptor().is_some()
                && let Some((chunk, block)) = state
                    .read(|kv| sealed::blocks(kv, None, 1))
                    .expect("readable")
                    .pop()
                && let Some(layout) = block.layout
                && layout.holders(chunk).all(|it| !replaced.contains(&it))
            {
                return layout.holders(chunk).collect();
            }
        }
        sleep(SECOND).await;
    }
    panic!("the chunk was not sealed or repaired");
}

impl SealedFile {
    /// The mount is on the holder of the last parity shard.
    async fn new(seed: u64) -> (Self, Vec<(ShardId, NodeId)>) {
        let cluster = cluster(seed, 4).await;
        let content: Vec<u8> = (0..FILE_BYTES / 4).flat_map(u32::to_le_bytes).collect();
        let writer = cluster.mount(1).await;
        writer.write(writer.root, "file", &content).await;
        let access = Access::inside(cluster.nodes[&1].clone());
        volume::erasure::set(&access, "default", Some(SECOND))
            .await
            .expect("four nodes suffice");
        let shards = holders(&cluster, &[]).await;
        sleep(SECOND).await;
        let (mount, ino) = (cluster.mount(shards[3].1.0).await, shards[0].0.chunk.ino);
        let flags = OpenFlags {
            read: true,
            write: true,
            ..OpenFlags::default()
        };
        let Ok(Reply::Opened(handle)) = mount.call(Call::Open { ino, flags }).await else {
            panic!("cannot open the file");
        };
        let file = Self {
            cluster,
            mount,
            ino,
            handle,
            content,
        };
        // The first read yields a log position, and the second caches the layout.
        for _ in 0..2 {
            assert_eq!(file.read(0, FILE_BYTES).await, Ok(()));
        }
        (file, shards)
    }

    /// Reads a range and checks its bytes.
    async fn read(&self, offset: u32, size: u32) -> Result<(), FsError> {
        let call = calls::read((self.ino, self.handle), offset.into(), size);
        let expected = Bytes::copy_from_slice(&self.content[offset as usize..][..size as usize]);
        assert!(
            self.mount.call(call).await? == Reply::Data(expected),
            "wrong bytes at {offset}"
        );
        Ok(())
    }

    async fn delete(&self, shards: &[(ShardId, NodeId)]) {
        for (id, node) in shards {
            self.cluster.nodes[&node.0]
                .shards()
                .delete(&[*id])
                .await
                .expect("the disk works");
        }
    }

    fn stored(&self) -> Vec<ShardId> {
        let mut all: Vec<_> = self
            .cluster
            .nodes
            .values()
            .flat_map(|node| node.shards().list().expect("readable"))
            .collect();
        all.sort();
        all
    }
}

#[test]
fn only_released_shards_are_collected() {
    once(async || {
        let (file, shards) = SealedFile::new(3).await;
        put(&client(&file.cluster), 0, &SHARD).await.unwrap();
        sleep(SECOND * 12).await;
        assert_eq!(
            file.stored(),
            Vec::from_iter(shards.iter().map(|it| it.0)),
            "wrong shards remain"
        );
        let release = calls::release((file.ino, file.handle));
        file.mount.call(release).await.unwrap();
        file.mount
            .call(calls::unlink(file.mount.root, "file"))
            .await
            .unwrap();
        sleep(SECOND * 30).await;
        assert_eq!(file.stored(), [], "wrong shards remain");
    });
}

#[test]
fn only_the_first_read_waits_for_a_paused_holder() {
    once(async || {
        let (file, shards) = SealedFile::new(4).await;
        file.cluster.fabric.freeze(&name(shards[0].1.0));
        let began = Instant::now();
        assert_eq!(file.read(0, FILE_BYTES).await, Ok(()));
        assert!(began.elapsed() < SECOND, "a read waited for the holder");
        // The node may also have led the file's regions.
        sleep(SECOND * 4).await;
        assert_eq!(file.read(0, FILE_BYTES).await, Ok(()));
        let began = Instant::now();
        for step in 0..10 {
            assert_eq!(file.read(step * 15_001, 20_000).await, Ok(()));
        }
        assert!(
            began.elapsed() < SECOND / 5,
            "reads waited for the holder: {:?}",
            began.elapsed()
        );
    });
}

#[test]
fn a_read_fails_at_once_when_a_third_shard_is_lost() {
    once(async || {
        let (file, shards) = SealedFile::new(5).await;
        file.delete(&shards[..2]).await;
        assert_eq!(file.read(1, FILE_BYTES - 1).await, Ok(()));
        file.delete(&shards[2..3]).await;
        let began = Instant::now();
        assert_eq!(file.read(0, FILE_BYTES).await, Err(FsError::Io));
        assert!(began.elapsed() < SECOND);
    });
}

#[test]
fn a_read_follows_replaced_shards() {
    once(async || {
        let (file, shards) = SealedFile::new(6).await;
        for pair in shards.chunks(2) {
            file.delete(pair).await;
            holders(&file.cluster, pair).await;
        }
        assert_eq!(
            file.read(0, FILE_BYTES).await,
            Ok(()),
            "an outdated layout failed the read"
        );
    });
}

#[test]
fn a_write_invalidates_the_cached_layout() {
    once(async || {
        let (mut file, _) = SealedFile::new(7).await;
        let (ino, handle) = (file.ino, file.handle);
        file.content[200_000..200_003].copy_from_slice(b"new");
        let write = calls::write((ino, handle), Some(200_000), "new".into());
        file.mount.call(write).await.unwrap();
        file.mount
            .call(calls::fsync(ino, Some(handle)))
            .await
            .unwrap();
        for _ in 0..2 {
            assert_eq!(file.read(0, FILE_BYTES).await, Ok(()));
        }
    });
}
