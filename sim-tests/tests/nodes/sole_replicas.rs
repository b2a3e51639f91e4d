//! Damage to the only replica of a pool affects no other volume, and its data is kept until the purge.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_access::{fsck, scrub, volume};
use polyfs_master::entry::Entry;
use polyfs_model::calls;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::vfs::{Call, Reply};
use polyfs_schema::volume::VolumeOptions;

use crate::nodes::digests::operator;
use crate::nodes::pool_life::{
    CONTENT, access, assert_intact, filled, pause, purge, regions, unmount,
};
use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::images::PlainImages as _;
use crate::nodes::support::mount::read_write;
use crate::nodes::support::{each, once, time};

const NAME: &str = "fragile";

/// Creates a bystander, and a volume with one replica whose file `bad` is damaged. Returns its region and node.
async fn damaged(nodes: u64, replicas: Replicas) -> (Cluster, GroupId, u64) {
    let mut cluster = Cluster::bootstrap(nodes).await;
    for _ in 1..nodes {
        cluster.join().await;
    }
    pause(10).await;
    filled(&cluster, "bystander", 1).await;
    let (options, policy) = (
        VolumeOptions::default(),
        Policy::new(replicas, None, nodes == 1),
    );
    let created =
        volume::policy::create(&access(&cluster), NAME, &options, &[], Some(&policy)).await;
    let mount = cluster.mount_volume(1, NAME).await;
    mount.write(mount.root, "0", CONTENT).await;
    mount.write(mount.root, "bad", &vec![b'R'; 200_000]).await;
    unmount(mount).await;
    pause(10).await;
    let group = regions(&cluster, created.expect("it is created").id)[0];
    let node = cluster.leader(group).expect("it has a leader");
    damage(&mut cluster, node).await;
    (cluster, group, node)
}

async fn damage(cluster: &mut Cluster, node: u64) {
    let image = cluster.dirs[&node].plain_image("data-0000");
    for (page, bytes) in image.chunks(4096).enumerate() {
        if bytes[..64] == [b'R'; 64] {
            cluster.dirs[&node].flip("data-0000", page * 4096 + 10, 1);
        }
    }
    restart(cluster, node).await;
}

async fn restart(cluster: &mut Cluster, node: u64) {
    cluster.kill(node).await;
    cluster.start(node).await;
    pause(15).await;
}

/// Reading `file` gives EIO at once, on a mount without a timeout.
async fn assert_unreadable(cluster: &Cluster, file: &str) {
    let running = *cluster.nodes.keys().next().expect("a node runs");
    let mount = cluster.mount_volume(running, NAME).await;
    mount.client.set_timeout(None);
    let (dir, name) = (mount.root, file.into());
    let Ok(Reply::Attr(attr)) = mount.call(Call::Lookup { dir, name }).await else {
        panic!("lookup fails")
    };
    let (ino, flags) = (attr.ino, read_write());
    let Ok(Reply::Opened(handle)) = mount.call(Call::Open { ino, flags }).await else {
        panic!("open fails")
    };
    let (offset, size, began) = (0, 1 << 20, time::Instant::now());
    let read = mount.call(calls::read((ino, handle), offset, size)).await;
    assert_eq!(read.err(), Some(FsError::Io));
    assert!(
        began.elapsed() < Duration::from_secs(3),
        "the read has waited"
    );
    unmount(mount).await;
}

/// Reading `file` gives EIO, status names its volume, and the nodes serve the bystander.
async fn assert_isolated(cluster: &Cluster, file: &str) {
    assert_unreadable(cluster, file).await;
    for node in cluster.nodes.values() {
        assert_eq!(node.health().ended(), None);
    }
    cluster
        .until("status names the volume", |it| {
            it.why.iter().any(|why| why.contains(NAME))
        })
        .await;
    assert_intact(cluster, "bystander", 1).await;
}

/// The first case has the policy of an exclusive volume on a single node.
#[test]
fn a_bad_page_fails_only_its_reads_and_other_damage_only_its_region() {
    each([1, 3], async |nodes| {
        let replicas = if nodes == 1 {
            Replicas::Default
        } else {
            Replicas::Count(1)
        };
        let (mut cluster, group, node) = damaged(nodes, replicas).await;
        assert_isolated(&cluster, "bad").await;
        assert_intact(&cluster, NAME, 1).await;
        cluster.nodes[&node].health().corrupt(group, "a record");
        pause(1).await;
        assert_isolated(&cluster, "0").await;
        restart(&mut cluster, node).await;
        assert_intact(&cluster, NAME, 1).await;
    });
}

#[test]
fn a_page_that_is_damaged_in_every_replica_fails_only_its_reads() {
    once(async || {
        let (mut cluster, _, first) = damaged(3, Replicas::Count(3)).await;
        for node in (1..=3).filter(|node| *node != first) {
            damage(&mut cluster, node).await;
        }
        assert_unreadable(&cluster, "bad").await;
        pause(10).await;
        assert_intact(&cluster, NAME, 1).await;
    });
}

#[test]
fn the_data_of_a_removed_node_fails_at_once() {
    once(async || {
        let (mut cluster, _, node) = damaged(3, Replicas::Count(1)).await;
        cluster.kill(node).await;
        pause(15).await;
        let removed = NodeId(node);
        cluster.propose(Entry::Remove { node: removed }).await;
        assert_unreadable(&cluster, "0").await;
    });
}

#[test]
fn a_sole_replica_that_fails_verification_is_kept_until_the_purge() {
    once(async || {
        let (mut cluster, group, node) = damaged(3, Replicas::Count(1)).await;
        let id = cluster.nodes[&node].replica(group).expect("it serves").id();
        let is_destroyed = |cluster: &Cluster| {
            cluster.nodes[&node]
                .was_destroyed(group, id)
                .expect("the disk works")
        };
        polyfs_raft::retired::write_poison(&cluster.dirs[&node], "a sync failed")
            .expect("the disk works");
        restart(&mut cluster, node).await;
        assert_isolated(&cluster, "0").await;
        volume::remove(&access(&cluster), NAME, false)
            .await
            .expect("it is unmounted");
        pause(60).await;
        cluster.until_ok(3).await;
        restart(&mut cluster, node).await;
        pause(60).await;
        assert!(!is_destroyed(&cluster), "the only copy was deleted");
        purge(&cluster, NAME).await;
        pause(40).await;
        assert!(is_destroyed(&cluster), "its space was not freed");
        restart(&mut cluster, node).await;
        cluster.until_ok(3).await;
    });
}

/// fsck skips exactly these regions, without waiting for a failover.
async fn assert_skipped_at_once(cluster: &Cluster, lost: &[GroupId]) {
    let began = time::Instant::now();
    let checked = fsck::run_available(access(cluster), &|_| {}).await;
    let (report, coverage) = checked.expect("the master responds");
    assert!(began.elapsed() < Duration::from_secs(4));
    assert!(
        report.findings.is_empty() && report.verified > 0,
        "{report:?}"
    );
    let skipped = BTreeSet::from_iter(coverage.regions.iter().map(|it| &it.group));
    assert_eq!(skipped, BTreeSet::from_iter(lost));
}

#[test]
fn a_closed_replica_does_not_delay_fsck() {
    once(async || {
        let (cluster, group, node) = damaged(3, Replicas::Count(1)).await;
        cluster.nodes[&node].health().corrupt(group, "a record");
        pause(10).await;
        assert_skipped_at_once(&cluster, &[group]).await;
    });
}

#[test]
fn a_lost_node_delays_neither_fsck_nor_the_comparison_of_replicas() {
    once(async || {
        let mut cluster = Cluster::bootstrap(1).await;
        cluster.join().await;
        cluster.join().await;
        cluster.nodes[&3].report_tags(["frail".into()].into());
        cluster.until_ok(3).await;
        let (name, value) = ("region_size".into(), "128KiB".into());
        cluster.propose(Entry::Set { name, value }).await;
        filled(&cluster, "bystander", 1).await;
        let options = VolumeOptions::default();
        let policy = Policy::new(Replicas::Count(1), Some("frail".into()), false);
        let created =
            volume::policy::create(&access(&cluster), NAME, &options, &[], Some(&policy)).await;
        let mount = cluster.mount_volume(1, NAME).await;
        for file in 0..12 {
            mount.write(mount.root, &file.to_string(), CONTENT).await;
        }
        unmount(mount).await;
        pause(30).await;
        let lost = regions(&cluster, created.expect("it is created").id);
        assert!(lost.len() > 2, "{lost:?}");
        cluster.kill(3).await;
        pause(15).await;
        assert_skipped_at_once(&cluster, &lost).await;

        let status = cluster.status().await.expect("there is a master");
        let (operator, began) = (operator(&cluster).await, time::Instant::now());
        let found = scrub::compare(&operator, &status).await;
        assert!(began.elapsed() < Duration::from_secs(3), "it has retried");
        assert!(
            found.unchecked.concat().contains("only 2 of 3"),
            "{found:?}"
        );
    });
}
