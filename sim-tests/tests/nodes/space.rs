//! Every node reclaims the space of removed files.

use std::time::Duration;

use bytes::Bytes;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::BACKLOG_WAIT_MAX;
use polyfs_schema::vfs::Call;

use crate::nodes::support::cluster::{Cluster, leave_free};
use crate::nodes::support::masterless::{GROUP, NODES};
use crate::nodes::support::{each, once_serially, time};

const FILES: usize = 40;
const FILE_BYTES: usize = 2 << 20;
/// An allowance for tables and the log, small compared with the files.
const LEFT_MAX: u64 = 24 << 20;
/// Each has 1 MiB.
const CHUNKS: u64 = 20;

fn name_of(number: usize) -> String {
    format!("file {number}")
}

fn used(cluster: &Cluster) -> Vec<u64> {
    let rooms = cluster.nodes.values().map(polyfs_server::node::Node::room);
    rooms.map(|room| room.total - room.free).collect()
}

#[test]
fn every_node_reclaims_the_space_of_removed_files() {
    once_serially(async || {
        let mut cluster = Cluster::bootstrap(60).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let mount = cluster.mount(1).await;
        let dir = mount.make_dir("dir").await;
        for number in 0..FILES {
            let content = vec![u8::try_from(number + 1).expect("small"); FILE_BYTES];
            mount.write(dir, &name_of(number), &content).await;
        }
        time::sleep(2 * BACKLOG_WAIT_MAX).await;
        let full = used(&cluster);
        let all = u64::try_from(FILES * FILE_BYTES).expect("small");
        assert!(full.iter().all(|used| *used >= all), "{full:?}");
        for number in 0..FILES {
            let unlink = Call::Unlink {
                dir,
                name: name_of(number).as_str().into(),
            };
            mount.call(unlink).await.expect("it is there");
        }
        // Time for the mount to confirm that it has no open files, for a checkpoint, and for the log to release the
        // payloads.
        time::sleep(Duration::from_secs(20)).await;
        let left = used(&cluster);
        assert!(left.iter().all(|used| *used <= LEFT_MAX), "{left:?}");
    });
}

/// Writes the same chunks each time, and leaves nothing in the leader's log.
async fn write_over(cluster: &Cluster, fill: u8) {
    for key in 0..CHUNKS {
        cluster
            .put(key, key, Bytes::from(vec![fill; 1 << 20]))
            .await;
    }
    let leader = &cluster.nodes[&cluster.leader(GROUP).expect("it took the writes")];
    leader.checkpoint().await.expect("the disk works");
    let replica = leader.replica(GROUP).expect("it leads");
    let applied = replica.metrics().borrow_watched().last_applied;
    let applied = applied.expect("something was written").index();
    replica.raft().trigger().snapshot().await.expect("it runs");
    time::sleep(Duration::from_millis(50)).await;
    let purged = replica.raft().trigger().purge_log(applied).await;
    purged.expect("it runs");
    time::sleep(Duration::from_secs(5)).await;
}

/// A snapshot is read from a view, which pins everything that is freed after it.
#[test]
fn a_snapshot_for_a_full_disk_keeps_no_space_at_its_sender() {
    once_serially(async || {
        let mut cluster = Cluster::masterless(61).await;
        cluster.put(0, 0, Bytes::new()).await;
        cluster.converge().await;
        let leader = cluster.leader(GROUP).expect("it took a write");
        let full = 1 + leader % NODES;
        cluster.kill(full).await;
        write_over(&cluster, 1).await;
        cluster.start(full).await;
        leave_free(&cluster.dirs[&full], 0);
        time::sleep(Duration::from_secs(5)).await;
        write_over(&cluster, 2).await;
        time::sleep(Duration::from_secs(90)).await;
        let behind = cluster.nodes[&full].replica(GROUP).expect("it runs");
        let applied = behind.metrics().borrow_watched().last_applied;
        assert!(applied.is_some_and(|id| id.index() < CHUNKS), "it had room");
        let room = cluster.nodes[&leader].room();
        let used = (room.total - room.free) >> 20;
        assert!(used < CHUNKS * 3 / 2, "{used} MiB are kept");
    });
}

/// P10: with three nodes the replacement is placed on the same node; with five it may go to another.
#[test]
fn a_retired_replica_is_deleted_when_its_group_is_repaired() {
    each([3, 5], async |nodes| {
        let mut cluster = Cluster::bootstrap(61).await;
        for _ in 1..nodes {
            cluster.join().await;
        }
        let nodes = cluster.nodes.len();
        cluster.until_ok(nodes).await;
        let mount = cluster.mount(1).await;
        let content = vec![b'R'; FILE_BYTES];
        for number in 0..8 {
            mount.write(mount.root, &name_of(number), &content).await;
        }
        drop(mount);
        time::sleep(Duration::from_secs(60)).await;
        let all = || used(&cluster).iter().sum::<u64>();
        let (before, victim) = (all(), cluster.leader(GroupId(3)).expect("it is led"));
        let node = &cluster.nodes[&victim];
        node.health()
            .corrupt(GroupId(3), "a record, which no peer can repair");
        let mount = cluster.mount(1).await;
        let read_all = async || {
            for number in 0..8 {
                assert!(mount.read(mount.root, &name_of(number)).await == content);
            }
        };
        read_all().await;
        assert!(!node.lost().is_empty(), "it has met the damage");
        time::sleep(Duration::from_secs(20)).await;
        let slack = u64::try_from(FILE_BYTES).expect("small");
        assert!(all() + slack > before, "nobody has taken its place yet");
        time::sleep(Duration::from_secs(180)).await;
        let left = all();
        assert!(
            left < before + slack,
            "one of {nodes} still holds it: {left}, {before} before"
        );
        read_all().await;
        cluster.kill(victim).await;
        cluster.start(victim).await;
        cluster.until_ok(nodes).await;
    });
}
