//! One node of three runs out of space: the others keep accepting writes, and deleting files brings it back (P10).

use std::collections::BTreeSet;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use polyfs_master::controller::health::Verdict;
use polyfs_master::status::ClusterStatus;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::vfs::Call;
use polyfs_store::disk::Dir as _;

use crate::nodes::support::cluster::{Cluster, leave_free};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{once_serially, time};

const MIB: u64 = 1 << 20;
const HEADROOM: u64 = 16 * MIB;
/// The node that runs out of space.
const SMALL: u64 = 3;
/// Files of this size are stored as extents when they are appended to the log.
const LARGE_FILE: usize = 1 << 20;
/// Files of this size travel in the log, and need space only when they are applied.
const SMALL_FILE: usize = 60_000;

async fn three_nodes(seed: u64) -> (Cluster, Mount) {
    let mut cluster = Cluster::bootstrap(seed).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    let mount = cluster.mount(1).await;
    (cluster, mount)
}

fn limit_space(cluster: &Cluster, node: u64, usable: u64, headroom: u64) {
    leave_free(&cluster.dirs[&node], usable + headroom);
    cluster.dirs[&node].set_headroom(headroom);
}

async fn write_files(mount: &Mount, prefix: &str, count: usize, bytes: usize) {
    for number in 0..count {
        let name = format!("{prefix} {number}");
        mount.write(mount.root, &name, &vec![7; bytes]).await;
    }
}

async fn remove_files(mount: &Mount, prefix: &str, count: usize) {
    for number in 0..count {
        let (dir, name) = (mount.root, format!("{prefix} {number}").into());
        let removed = mount.call(Call::Unlink { dir, name }).await;
        removed.expect("deletes work");
    }
}

fn replicas(cluster: &Cluster, node: u64) -> BTreeSet<ReplicaId> {
    let groups = cluster.nodes[&node].groups();
    groups.iter().map(|group| group.replica().id()).collect()
}

fn reports_full_disk(status: &ClusterStatus) -> bool {
    let is_full =
        |it: &HealthReason| matches!(it, HealthReason::DiskFull { node, .. } if node.0 == SMALL);
    status.health == Verdict::Degraded && status.reasons().iter().any(is_full)
}

/// Waits for full replication, and checks that the small node can stand in for another.
async fn assert_recovered(cluster: &mut Cluster, kept_files: usize) {
    let (_, took) = cluster.until_ok(3).await;
    println!("recovered after {took:?}");
    for group in cluster.groups() {
        assert_eq!(cluster.assert_same(group).await, 3, "{group}");
    }
    cluster.kill(2).await;
    let mount = cluster.mount(SMALL).await;
    for number in 0..kept_files {
        let content = mount.read(mount.root, &format!("kept {number}")).await;
        assert!(content == vec![7; LARGE_FILE], "file {number}");
    }
    write_files(&mount, "new", 2, LARGE_FILE).await;
}

async fn fill_follower_and_delete(headroom: u64, count: usize, bytes: usize) {
    let (mut cluster, mount) = three_nodes(70).await;
    write_files(&mount, "kept", 4, LARGE_FILE).await;
    // Without a headroom the log and the database take what is free, and they never shrink. So there must be more to delete.
    let old_files = if headroom == 0 { 40 } else { 0 };
    write_files(&mount, "old", old_files, LARGE_FILE).await;
    limit_space(&cluster, SMALL, 16 * MIB, headroom);
    let before = replicas(&cluster, SMALL);
    write_files(&mount, "filler", count, bytes).await;
    time::sleep(Duration::from_secs(40)).await;
    let is_reported = |it: &ClusterStatus| reports_full_disk(it) && it.regions.under_replicated > 0;
    cluster.until("the status names it", is_reported).await;
    assert_eq!(replicas(&cluster, SMALL), before, "new ones would not fit");
    // Accepted writes and the log's last segment may each take a quarter here.
    let free = cluster.dirs[&SMALL].space().expect("it works").free;
    assert!(free >= headroom / 4, "{free} bytes are left to the host");
    remove_files(&mount, "filler", count).await;
    remove_files(&mount, "old", old_files).await;
    assert_recovered(&mut cluster, 4).await;
}

#[test]
fn deletes_bring_back_a_follower_that_large_writes_took_to_its_headroom() {
    once_serially(async || fill_follower_and_delete(HEADROOM, 48, LARGE_FILE).await);
}

#[test]
fn deletes_bring_back_a_follower_that_small_writes_took_to_its_headroom() {
    once_serially(async || fill_follower_and_delete(HEADROOM, 500, SMALL_FILE).await);
}

#[test]
fn deletes_bring_back_a_follower_that_large_writes_filled() {
    once_serially(async || fill_follower_and_delete(0, 48, LARGE_FILE).await);
}

#[test]
fn deletes_bring_back_a_follower_that_small_writes_filled() {
    once_serially(async || fill_follower_and_delete(0, 500, SMALL_FILE).await);
}

async fn purge_logs(cluster: &Cluster) {
    for group in cluster
        .nodes
        .values()
        .flat_map(polyfs_server::node::Node::groups)
    {
        let replica = group.replica();
        let applied = replica.metrics().borrow_watched().last_applied;
        let applied = applied.expect("it has entries").index();
        replica.raft().trigger().snapshot().await.expect("it runs");
        time::sleep(Duration::from_millis(50)).await;
        let purged = replica.raft().trigger().purge_log(applied).await;
        purged.expect("it runs");
    }
}

/// Every page has changed, and the node stays nearly full.
#[test]
fn a_nearly_full_follower_catches_up_with_wholly_rewritten_regions() {
    once_serially(async || {
        let (mut cluster, mount) = three_nodes(78).await;
        write_files(&mount, "old", 32, LARGE_FILE).await;
        time::sleep(Duration::from_secs(10)).await;
        cluster.kill(SMALL).await;
        remove_files(&mount, "old", 32).await;
        write_files(&mount, "kept", 32, LARGE_FILE).await;
        time::sleep(Duration::from_secs(20)).await;
        purge_logs(&cluster).await;
        limit_space(&cluster, SMALL, 3 * MIB / 2, HEADROOM);
        cluster.start(SMALL).await;
        time::sleep(Duration::from_secs(60)).await;
        println!("{} bytes are free", cluster.nodes[&SMALL].room().free);
        let is_replicated = |it: &ClusterStatus| it.regions.under_replicated == 0;
        cluster.until("it has caught up", is_replicated).await;
        for group in cluster.groups() {
            assert_eq!(cluster.assert_same(group).await, 3, "{group}");
        }
    });
}

/// The state fits on the disk once, but not beside its older version.
#[test]
fn a_follower_without_space_for_a_snapshot_is_rebuilt() {
    once_serially(async || {
        let (mut cluster, mount) = three_nodes(75).await;
        write_files(&mount, "old", 32, LARGE_FILE).await;
        time::sleep(Duration::from_secs(10)).await;
        cluster.kill(SMALL).await;
        remove_files(&mount, "old", 32).await;
        write_files(&mount, "kept", 28, LARGE_FILE).await;
        time::sleep(Duration::from_secs(20)).await;
        purge_logs(&cluster).await;
        limit_space(&cluster, SMALL, 2 * MIB, HEADROOM);
        cluster.start(SMALL).await;
        let before = replicas(&cluster, SMALL);
        cluster
            .until("the status names it", reports_full_disk)
            .await;
        time::sleep(Duration::from_secs(60)).await;
        assert_ne!(replicas(&cluster, SMALL), before);
        assert_recovered(&mut cluster, 28).await;
    });
}

/// Another program takes the space, and returns it later.
#[test]
fn a_node_that_starts_inside_its_headroom_stops_nothing_and_catches_up() {
    once_serially(async || {
        let (mut cluster, mount) = three_nodes(76).await;
        cluster.kill(SMALL).await;
        leave_free(&cluster.dirs[&SMALL], HEADROOM / 2);
        cluster.dirs[&SMALL].set_headroom(HEADROOM);
        cluster.start(SMALL).await;
        let before = replicas(&cluster, SMALL);
        cluster
            .until("the status names it", reports_full_disk)
            .await;
        write_files(&mount, "kept", 12, LARGE_FILE).await;
        time::sleep(Duration::from_secs(40)).await;
        leave_free(&cluster.dirs[&SMALL], 8 * HEADROOM);
        assert_recovered(&mut cluster, 12).await;
        assert_eq!(replicas(&cluster, SMALL), before, "nothing was rebuilt");
    });
}

#[test]
fn the_log_that_a_full_follower_lacks_does_not_fill_its_leader() {
    once_serially(async || {
        let (cluster, mount) = three_nodes(77).await;
        // It never has space for a new replica either.
        leave_free(&cluster.dirs[&SMALL], 4 * MIB);
        cluster.dirs[&SMALL].set_headroom(HEADROOM);
        for node in [1, 2] {
            limit_space(&cluster, node, 56 * MIB, 0);
        }
        for round in 0..14 {
            write_files(&mount, "file", 8, LARGE_FILE).await;
            for node in [1, 2] {
                let free = cluster.nodes[&node].room().free;
                println!("round {round}: n{node} has {} MiB", free / MIB);
                assert!(free >= 8 * MIB, "round {round}: n{node} has {free} bytes");
            }
            remove_files(&mount, "file", 8).await;
            time::sleep(Duration::from_secs(10)).await;
        }
    });
}
