//! Groups that go on after they were shelved.

use std::time::Duration;

use openraft_rt::watch::WatchReceiver;
use polyfs_core::master::entry::Entry;
use polyfs_core::master::settings;
use polyfs_node::runtime::Lane;

use crate::support::cluster::Cluster;
use crate::support::once;
use crate::support::world::name;

const FILES: usize = 100;
/// For splits to end, the mount to name no region any more, and groups to go quiet and be shelved.
const REST: Duration = Duration::from_secs(60);

async fn empty_all_logs(cluster: &Cluster) {
    for node in cluster.nodes.values() {
        node.checkpoint().await.expect("the disk works");
        for group in cluster.groups() {
            let replica = node.replica(group).expect("each node has all");
            replica.rouse().await;
            let applied = replica.metrics().borrow_watched().last_applied;
            let applied = applied.expect("something was written").index();
            let raft = replica.raft();
            raft.trigger().snapshot().await.expect("it runs");
            tokio::time::sleep(Duration::from_millis(50)).await;
            raft.trigger().purge_log(applied).await.expect("it runs");
        }
    }
}

/// A million files: whole regions were sent to followers that lacked nothing, and each time their writers waited for seconds.
#[test]
fn a_shelved_leader_with_an_empty_log_copies_nothing() {
    once(async {
        let mut cluster = Cluster::found(70).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let value = settings::check("region_size", "64KiB").expect("it is allowed");
        let setting = "region_size".into();
        cluster
            .propose(Entry::Set {
                name: setting,
                value,
            })
            .await;
        let mount = cluster.mount(1).await;
        let dir = mount.make_dir("dir").await;
        for number in 0..FILES {
            mount
                .write(dir, &format!("before {number}"), b"small")
                .await;
        }
        tokio::time::sleep(REST).await;
        empty_all_logs(&cluster).await;
        tokio::time::sleep(REST).await;
        let is_bare = |group: &_| {
            let leader = cluster.leader(*group).expect("it is led");
            let replica = cluster.nodes[&leader].replica(*group).expect("it runs");
            let metrics = replica.metrics().borrow_watched().clone();
            replica.is_shelved() && metrics.purged == metrics.last_applied
        };
        let bare = cluster.groups().into_iter().filter(is_bare).count();
        assert!(bare > 8, "only {bare} are shelved with an empty log");
        // Snapshots are read there.
        for node in cluster.nodes.keys() {
            cluster.fabric.stop_lane(&name(*node), Lane::Read);
        }
        for number in 0..FILES {
            mount.write(dir, &format!("after {number}"), b"small").await;
        }
        assert_eq!(mount.names(dir).await, 2 * FILES);
    });
}
