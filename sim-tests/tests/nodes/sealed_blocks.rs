//! The state of sealed blocks on whole nodes: free space, splits, Raft snapshots, power failures, clones and full disks.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_access::Access;
use polyfs_access::volume::{clones, erasure};
use polyfs_client::ClientConfig;
use polyfs_driver as client;
use polyfs_master::entry::Entry;
use polyfs_region::erasure::sealed;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::GroupId;
use polyfs_schema::vfs::Call;

use crate::nodes::support::cluster::{Cluster, leave_free};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::once;
use crate::nodes::support::time::sleep;

const FILES: u8 = 8;
const FILE_BYTES: usize = 1_000_000;
const TOTAL_BYTES: u64 = FILES as u64 * FILE_BYTES as u64;

fn access(cluster: &Cluster) -> Access<SimRuntime> {
    Access::inside(cluster.nodes[&1].clone())
}

fn content(file: u8, hole: usize) -> Vec<u8> {
    [vec![0; hole], vec![file + 1; FILE_BYTES - hole]].concat()
}

async fn with_files(seed: u64) -> (Cluster, Mount) {
    let mut cluster = Cluster::bootstrap(seed).await;
    for _ in 0..3 {
        cluster.join().await;
    }
    cluster.until_ok(4).await;
    let mount = cluster.mount(1).await;
    for file in 0..FILES {
        mount
            .write(mount.root, &file.to_string(), &content(file, 0))
            .await;
    }
    (cluster, mount)
}

/// Audits all replicas, and counts the chunks that are sealed in any.
fn blocks(cluster: &Cluster) -> usize {
    let mut chunks = BTreeSet::new();
    let groups = cluster.nodes.values().flat_map(|it| it.groups());
    for group in groups.filter(|it| it.replica().group() != GroupId::MASTER) {
        let state = group.replica().state();
        assert_eq!(state.read(sealed::audit), Ok(vec![]));
        let found = state
            .read(|it| sealed::blocks(it, None, usize::MAX))
            .expect("the replica is intact");
        chunks.extend(
            found
                .into_iter()
                .filter_map(|(chunk, it)| it.layout.map(|_| chunk)),
        );
    }
    chunks.len()
}

fn used_bytes(cluster: &Cluster) -> u64 {
    cluster
        .nodes
        .values()
        .map(|it| it.room().total - it.room().free)
        .sum()
}

async fn until(cluster: &Cluster, sealed: u8, used_max: u64) {
    for _ in 0..120 {
        if blocks(cluster) == usize::from(sealed) && used_bytes(cluster) <= used_max {
            return;
        }
        sleep(Duration::from_secs(1)).await;
    }
    panic!(
        "expected {sealed} blocks and at most {used_max} used bytes, found {} and {}",
        blocks(cluster),
        used_bytes(cluster)
    );
}

async fn seal(cluster: &Cluster) {
    erasure::set(&access(cluster), "default", Some(Duration::from_secs(1)))
        .await
        .expect("four nodes are up");
    until(cluster, FILES, u64::MAX).await;
}

async fn unlink(mount: &Mount, file: u8) {
    let (dir, name) = (mount.root, file.to_string().into());
    mount
        .call(Call::Unlink { dir, name })
        .await
        .expect("it exists");
}

#[test]
fn a_clone_reads_sealed_blocks_after_splits_moves_and_power_failures() {
    once(async || {
        let (mut cluster, mount) = with_files(90).await;
        seal(&cluster).await;
        clones::create(&access(&cluster), "default", None, "copy", &|_| {})
            .await
            .expect("the cluster is up");
        mount.punch(mount.root, "0", 10_000).await;
        unlink(&mount, 1).await;
        for node in [2, 3, 4] {
            cluster.kill(node).await;
            cluster.start(node).await;
        }
        sleep(Duration::from_secs(10)).await;
        until(&cluster, FILES, u64::MAX).await;

        let regions = cluster.until_ok(4).await.0.regions.data;
        let (name, value) = ("region_size".into(), "1536KiB".into());
        cluster.propose(Entry::Set { name, value }).await;
        cluster
            .until("sealed bytes cause a split", |it| it.regions.data > regions)
            .await;
        cluster.join().await;
        let (name, value) = ("replicas".into(), "5".into());
        cluster.propose(Entry::Set { name, value }).await;
        sleep(Duration::from_secs(20)).await;
        cluster.until_ok(5).await;
        for group in cluster
            .groups()
            .into_iter()
            .filter(|it| *it != GroupId::MASTER)
        {
            assert_eq!(cluster.assert_same(group).await, 5, "{group}");
        }

        let config = ClientConfig {
            volume: "copy".into(),
            read_only: false,
            write_back_bytes_max: 4 << 20,
        };
        let (client, root) = client::open(cluster.nodes[&5].clone(), config)
            .await
            .expect("it mounts");
        let copy = Mount { client, root };
        for file in 0..3 {
            let name = file.to_string();
            assert!(
                copy.read(root, &name).await == content(file, 0),
                "borrowed file {file}"
            );
            copy.punch(root, &name, 100).await;
            assert!(
                copy.read(root, &name).await == content(file, 100),
                "unshared file {file}"
            );
        }
        assert!(mount.read(mount.root, "0").await == content(0, 10_000));
        assert!(mount.read(mount.root, "2").await == content(2, 0));
        assert_eq!(blocks(&cluster), usize::from(FILES));
    });
}

#[test]
fn sealing_frees_space_and_so_does_deleting_on_full_disks() {
    once(async || {
        let (cluster, mount) = with_files(91).await;
        seal(&cluster).await;
        // A log keeps up to 16 MiB of freed pages until its node needs the space.
        for node in cluster.nodes.values() {
            node.offer_at_most(1);
        }
        sleep(Duration::from_secs(15)).await;
        for node in cluster.nodes.values() {
            node.offer_at_most(u64::MAX);
        }
        until(&cluster, FILES, TOTAL_BYTES * 21 / 10).await;
        sleep(Duration::from_secs(5)).await;

        for dir in cluster.dirs.values() {
            leave_free(dir, 0);
        }
        for filler in 0_u32.. {
            sleep(Duration::from_millis(500)).await;
            if let Err(error) = mount
                .try_write(mount.root, &format!("filler {filler}"), &vec![1; 128 << 10])
                .await
            {
                assert_eq!(error, FsError::NoSpace);
                break;
            }
        }
        assert!(mount.read_only(mount.root, "0").await == content(0, 0));
        let full = used_bytes(&cluster);
        for file in 0..FILES {
            unlink(&mount, file).await;
        }
        until(&cluster, 0, full - TOTAL_BYTES * 3 / 2).await;
    });
}
