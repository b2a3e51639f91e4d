//! The pages of volume snapshots on whole nodes: splits, Raft snapshots, power failures, damage and full disks.

use std::time::Duration;

use polyfs_access::Access;
use polyfs_access::fsck;
use polyfs_access::snapshot as admin;
use polyfs_client::ClientConfig;
use polyfs_driver as client;
use polyfs_master::entry::Entry;
use polyfs_region::query::DataFound;
use polyfs_region::snapshot::old_pages;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, VolumeId};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkRead;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::vfs::Call;

use crate::nodes::support::cluster::{Cluster, leave_free};
use crate::nodes::support::images::PlainImages as _;
use crate::nodes::support::mount::Mount;
use crate::nodes::support::once;
use crate::nodes::support::time::sleep;

const FILES: usize = 8;
const FILE_BYTES: usize = 300_000;
const BYTE: u8 = b'S';

fn access(cluster: &Cluster) -> Access<SimRuntime> {
    Access::inside(cluster.nodes[&1].clone())
}

async fn grow(cluster: &mut Cluster) {
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
}

async fn unlink(mount: &Mount, file: usize) {
    let (dir, name) = (mount.root, file.to_string().into());
    mount
        .call(Call::Unlink { dir, name })
        .await
        .expect("it exists");
}

async fn write_and_snapshot(cluster: &Cluster, bytes: usize) -> (Mount, VolumeEra) {
    let mount = cluster.mount(1).await;
    for file in 0..FILES {
        mount
            .write(mount.root, &file.to_string(), &vec![BYTE; bytes])
            .await;
    }
    let created = admin::create(&access(cluster), VolumeId::DEFAULT, "before").await;
    (mount, created.expect("the cluster is up").id)
}

/// The old versions on a node. Each of their chunks must read as it did at the snapshot.
fn intact_versions(cluster: &Cluster, node: u64, snapshot: VolumeEra) -> usize {
    let ((from, to), mut count) = (key::all_of(Kind::OldChunk), 0);
    for group in cluster.nodes[&node].groups() {
        let checked = group.replica().state().read(|state| {
            for chunk in state
                .scan(&from, &to, usize::MAX)?
                .iter()
                .filter_map(|(key, _)| key::chunk_name(key))
            {
                let len = u32::try_from(FILE_BYTES).expect("small");
                let read = ChunkRead {
                    chunk,
                    fence: Fence(0),
                    offset: 0,
                    len,
                    absent_is_hole: false,
                };
                let found = old_pages::read(state, snapshot.era, &read)?;
                assert!(
                    matches!(found, DataFound::Reply(_, it) if it == vec![BYTE; FILE_BYTES]),
                    "node {node} lost old pages"
                );
                count += 1;
            }
            Ok(())
        });
        checked.expect("the replica is intact");
    }
    count
}

#[test]
fn old_pages_survive_splits_new_replicas_and_power_failures() {
    once(async || {
        let mut cluster = Cluster::bootstrap(80).await;
        let (mount, snapshot) = write_and_snapshot(&cluster, FILE_BYTES).await;
        for file in 0..FILES {
            match file % 2 {
                0 => unlink(&mount, file).await,
                _ => mount.punch(mount.root, &file.to_string(), 10_000).await,
            }
        }
        sleep(Duration::from_secs(20)).await;
        let (name, value) = ("region_size".into(), "512KiB".into());
        cluster.propose(Entry::Set { name, value }).await;
        grow(&mut cluster).await;
        cluster
            .until("a region is split", |status| status.regions.data > 2)
            .await;
        for node in [2, 3] {
            cluster.kill(node).await;
            cluster.start(node).await;
        }
        sleep(Duration::from_secs(20)).await;
        assert_eq!(
            [1, 2, 3].map(|node| intact_versions(&cluster, node, snapshot)),
            [FILES; 3]
        );
        assert!(
            mount.read(mount.root, "1").await
                == [vec![0; 10_000], vec![BYTE; FILE_BYTES - 10_000]].concat()
        );
        admin::remove(&access(&cluster), snapshot)
            .await
            .expect("it is unused");
        sleep(Duration::from_secs(20)).await;
        assert_eq!(
            [1, 2, 3].map(|node| intact_versions(&cluster, node, snapshot)),
            [0; 3]
        );
    });
}

#[test]
fn fsck_finds_damaged_old_pages_and_they_are_repaired() {
    once(async || {
        let mut cluster = Cluster::bootstrap(81).await;
        grow(&mut cluster).await;
        let (mount, snapshot) = write_and_snapshot(&cluster, FILE_BYTES).await;
        for file in 0..FILES {
            unlink(&mount, file).await;
        }
        sleep(Duration::from_secs(60)).await;
        let victim = cluster
            .leader(polyfs_schema::ids::GroupId(3))
            .expect("it has a leader");
        let dir = &cluster.dirs[&victim];
        for (page, bytes) in dir.plain_image("data-0000").chunks(4096).enumerate() {
            if bytes[..64] == [BYTE; 64] {
                dir.flip("data-0000", page * 4096 + 10, 1);
            }
        }
        let report = fsck::run(access(&cluster), &|_| {})
            .await
            .expect("peers supply the pages");
        assert_eq!(report.findings, []);
        // fsck reads only leaders, so the scrub finds nothing left in the regions that this node leads.
        let node = &cluster.nodes[&victim];
        assert!(node.scrub(true).is_running);
        sleep(Duration::from_secs(5)).await;
        let scrub = node.scrub(false);
        assert!(
            scrub.is_complete && !scrub.damaged.contains_key(&polyfs_schema::ids::GroupId(3)),
            "fsck read no old pages"
        );
        assert!(node.lost().is_empty(), "a replica was retired");
        let config = ClientConfig {
            volume: "default".into(),
            read_only: true,
            write_back_bytes_max: 1 << 20,
        };
        let local = Access::inside(cluster.nodes[&victim].clone());
        let (client, root) = client::open_snapshot(local, config, "before")
            .await
            .expect("it mounts");
        let reader = Mount { client, root };
        for file in 0..FILES {
            assert!(reader.read_only(root, &file.to_string()).await == vec![BYTE; FILE_BYTES]);
        }
        assert_eq!(intact_versions(&cluster, victim, snapshot), FILES);
    });
}

/// Writes until ENOSPC, and returns how many bytes fitted. Each write must fit into these nodes' reserve of only 1 MiB.
async fn fill(mount: &Mount, prefix: &str) -> usize {
    let (content, mut bytes) = (vec![1; 64 << 10], 0);
    loop {
        sleep(Duration::from_millis(500)).await;
        let name = format!("{prefix} {bytes}");
        if let Err(error) = mount.try_write(mount.root, &name, &content).await {
            assert_eq!(error, FsError::NoSpace);
            return bytes;
        }
        bytes += content.len();
    }
}

#[test]
fn removing_a_snapshot_frees_a_full_cluster() {
    once(async || {
        let mut cluster = Cluster::bootstrap(82).await;
        grow(&mut cluster).await;
        let (mount, snapshot) = write_and_snapshot(&cluster, 4 << 20).await;
        sleep(Duration::from_secs(10)).await;
        for dir in cluster.dirs.values() {
            leave_free(dir, 0);
        }
        fill(&mount, "first").await;
        for file in 0..FILES {
            unlink(&mount, file).await;
        }
        sleep(Duration::from_secs(30)).await;
        let freed = fill(&mount, "second").await;
        assert!(freed < 4 << 20, "the snapshot let {freed} bytes go");
        admin::remove(&access(&cluster), snapshot)
            .await
            .expect("it needs no space");
        sleep(Duration::from_secs(30)).await;
        for (number, node) in &cluster.nodes {
            assert!(node.room().free >= 31 << 20, "node {number} kept the pages");
            // The steps of this small reserve are too short to be punched out of a data file.
            leave_free(&cluster.dirs[number], 1 << 20);
        }
        sleep(Duration::from_secs(5)).await;
        for file in 0..2 * FILES {
            let (name, content) = (format!("new {file}"), vec![1; 1 << 20]);
            assert_eq!(mount.try_write(mount.root, &name, &content).await, Ok(()));
        }
    });
}
