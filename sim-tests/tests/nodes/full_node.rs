//! One node is full, and another is down: files can be read and deleted, and writes fail for lack of space.

use std::time::Duration;

use polyfs_schema::error::FsError;
use polyfs_schema::ids::GroupId;
use polyfs_schema::vfs::{Call, Reply};

use crate::nodes::pool_life::{pause, unmount};
use crate::nodes::support::cluster::{Cluster, leave_free};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{each, once};

const FILES: u8 = 12;
const FILE_BYTES: usize = 2 << 20;
const DATA_REGIONS: [GroupId; 2] = [GroupId(3), GroupId(4)];
const FULL: u64 = 3;

fn content(file: u8) -> Vec<u8> {
    vec![file + 1; FILE_BYTES]
}

/// Three nodes with all files. The disk of one fills up before they are written, or afterwards.
async fn filled(is_behind: bool) -> Cluster {
    let mut cluster = Cluster::bootstrap(70).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    if is_behind {
        leave_free(&cluster.dirs[&FULL], 1 << 20);
    }
    let mount = cluster.mount(1).await;
    for file in 0..FILES {
        mount
            .write(mount.root, &file.to_string(), &content(file))
            .await;
    }
    unmount(mount).await;
    pause(5).await;
    if !is_behind {
        cluster.nodes[&FULL].offer_at_most(u64::from(FILES / 2) * FILE_BYTES as u64);
    }
    cluster
}

async fn assert_readable(mount: &Mount, files: std::ops::Range<u8>) {
    for file in files {
        assert!(mount.read_only(mount.root, &file.to_string()).await == content(file));
    }
}

/// Returns the mount that has deleted all files but the first.
async fn read_write_and_delete(cluster: &Cluster, node: u64) -> Mount {
    let mount = cluster.mount(node).await;
    mount.client.set_timeout(Some(Duration::from_secs(10)));
    assert_readable(&mount, 0..FILES).await;
    pause(15).await;
    let written = mount.try_write(mount.root, "new", &content(0)).await;
    assert_eq!(written, Err(FsError::NoSpace));
    assert_eq!(
        mount.try_overwrite("1", 0, b"new").await,
        Err(FsError::NoSpace)
    );
    for file in 1..FILES {
        let (dir, name) = (mount.root, file.to_string().as_str().into());
        assert_eq!(
            mount.call(Call::Unlink { dir, name }).await,
            Ok(Reply::Done)
        );
    }
    pause(30).await;
    mount
}

/// The full node cannot acknowledge a new entry, neither of the old leader nor of a new one.
#[test]
fn files_are_read_and_deleted_although_the_full_node_is_behind() {
    each([0, 1], async |keeps_leader| {
        let mut cluster = filled(true).await;
        let leader = cluster
            .leader(DATA_REGIONS[0])
            .expect("it has taken writes");
        let waits = cluster.nodes[&FULL].status().log_stalled;
        assert!(waits && leader != FULL);
        let down = if keeps_leader == 1 {
            3 - leader
        } else {
            leader
        };
        cluster.kill(down).await;
        pause(5).await;

        let mount = read_write_and_delete(&cluster, 3 - down).await;
        let other = cluster.mount(FULL).await;
        assert_readable(&other, 0..1).await;
        let status = cluster.status().await.expect("the master has a quorum");
        assert!(status.why.iter().any(|it| it.contains("cannot commit")));

        cluster.start(down).await;
        pause(5).await;
        mount.write(mount.root, "later", b"fits").await;
        // The logs keep the deleted data until the full node has caught up.
        cluster.dirs[&FULL].set_capacity(1 << 40);
        cluster.until_ok(3).await;
        pause(60).await;
        for room in cluster.nodes.values().map(|node| node.room()) {
            assert!(room.total - room.free < 10 * FILE_BYTES as u64, "{room:?}");
        }
    });
}

#[test]
fn a_write_waits_for_a_leader_that_restarts_beside_a_full_node() {
    each([0, 1], async |region| {
        let mut cluster = filled(false).await;
        pause(5).await;
        let down = cluster.leader(DATA_REGIONS[usize::from(region == 1)]);
        let down = down.filter(|it| *it != FULL).unwrap_or(1);
        let mount = cluster.mount(3 - down).await;
        cluster.kill(down).await;
        let writes = async {
            for file in 0..FILES {
                let written = mount.try_overwrite(&file.to_string(), 0, b"new").await;
                assert_eq!(written, Ok(()), "a write did not wait");
            }
        };
        let restart = async {
            pause(10).await;
            cluster.start(down).await;
        };
        futures::future::join(writes, restart).await;
    });
}

#[test]
fn deletes_free_a_full_node_that_has_all_data() {
    once(async || {
        let mut cluster = filled(false).await;
        cluster.kill(1).await;
        pause(5).await;
        let mount = read_write_and_delete(&cluster, 2).await;
        mount.write(mount.root, "later", &content(0)).await;
    });
}
