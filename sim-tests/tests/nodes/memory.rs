//! Nodes with the smallest memory budget delay work, and lose none.

use std::time::Duration;

use futures::future::join_all;
use polyfs_net::runtime::Lane;
use polyfs_raft::memory::MemoryBudget;

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::{once, time};

const FILES: u8 = 12;

#[test]
fn a_follower_with_a_slow_disk_refuses_appends_and_catches_up() {
    once(async || {
        let mut cluster = Cluster::bootstrap(92).await;
        cluster.memory = MemoryBudget::new(0);
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let mount = cluster.mount(1).await;
        let content = |file: u8| vec![file + 1; 1 << 20];
        cluster.fabric.stall_lane("m3", Lane::Read);
        join_all((0..FILES).map(async |file| {
            mount
                .write(mount.root, &file.to_string(), &content(file))
                .await
        }))
        .await;
        time::sleep(Duration::from_secs(5)).await;
        cluster.fabric.resume_disk("m3");
        time::sleep(Duration::from_secs(10)).await;
        cluster.until_ok(3).await;
        for group in cluster.groups() {
            assert_eq!(cluster.assert_same(group).await, 3, "{group}");
        }
        // The quorum now consists of nodes with that budget.
        cluster.kill(1).await;
        let mount = cluster.mount(3).await;
        let copy = async |file: u8| {
            let bytes = mount.read(mount.root, &file.to_string()).await;
            assert!(bytes == content(file), "file {file}");
            mount
                .write(mount.root, &format!("copy {file}"), &bytes)
                .await;
        };
        join_all((0..FILES).map(copy)).await;
    });
}
