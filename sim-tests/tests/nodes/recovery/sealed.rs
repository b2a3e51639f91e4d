//! The operator's commands on a cluster with sealed blocks.

use std::time::Duration;

use polyfs_access::Access;
use polyfs_access::erasure::health;
use polyfs_access::fsck;
use polyfs_access::status::operate;
use polyfs_access::volume::clones;
use polyfs_access::volume::erasure::{self, ErasureError};
use polyfs_master::operator::{Answer, Order, Request};
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::error::FsError;
use polyfs_schema::finding::Finding;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::request::Space;
use polyfs_schema::shard_health::ErasureStatus;

use super::lost_chunks::File;
use super::{dirs, grown, kill_all, pause, plan, recover, salvage, set};
use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::{once, time};

const AFTER: Option<Duration> = Some(Duration::from_secs(1));

fn access(cluster: &Cluster) -> Access<SimRuntime> {
    Access::inside(cluster.nodes.values().next().expect("a node runs").clone())
}

fn content() -> Vec<u8> {
    (1..=251).cycle().take(300_000).collect()
}

async fn until(cluster: &Cluster, is_done: impl Fn(&ErasureStatus) -> bool) {
    let mut last = None;
    for _ in 0..180 {
        last = health::status(&access(cluster)).await;
        if last
            .as_ref()
            .is_some_and(|it| it.unreported_regions == 0 && is_done(it))
        {
            return;
        }
        pause(1).await;
    }
    panic!("timed out: {last:?}");
}

/// Five nodes, with the file `f` in one 2+2 block on the first four.
async fn sealed(replicas: &str) -> Cluster {
    let mut cluster = grown(1, 4).await;
    let mount = cluster.mount(1).await;
    mount.write(mount.root, "f", &content()).await;
    erasure::set(&access(&cluster), "default", AFTER)
        .await
        .expect("four nodes suffice");
    until(&cluster, |it| it.blocks == 1).await;
    erasure::set(&access(&cluster), "default", None)
        .await
        .expect("it is turned off");
    pause(5).await;
    cluster.join().await;
    set(&cluster, "replicas", replicas).await;
    pause(20).await;
    cluster
}

async fn findings(cluster: &Cluster) -> Vec<&'static str> {
    let report = fsck::run(access(cluster), &|_| {})
        .await
        .expect("it serves");
    report.findings.iter().map(|it| it.kind()).collect()
}

#[test]
fn a_small_cluster_refuses_erasure_coding() {
    once(async || {
        let cluster = Cluster::bootstrap(1).await;
        let access = access(&cluster);
        let refused = erasure::set(&access, "default", AFTER).await;
        assert_eq!(refused, Err(ErasureError::TooFewNodes(1)));
        erasure::set(&access, "default", None).await.unwrap();
        assert_eq!(erasure::status(&access).await, Ok(None));
    });
}

#[test]
fn any_two_shards_are_salvaged_and_recovered_and_fewer_name_the_file() {
    once(async || {
        let mut cluster = sealed("5").await;
        kill_all(&mut cluster).await;
        for pair in [[1, 2], [1, 3], [1, 4], [2, 3], [2, 4], [3, 4]] {
            let copied = salvage(&dirs(&cluster, &pair));
            assert!(
                copied.missing.is_empty() && copied.files["/f"] == content(),
                "{pair:?}: {:?}",
                copied.missing
            );
        }
        let mut rescued = 0;
        for node in 1..=4 {
            let copied = salvage(&dirs(&cluster, &[node]));
            let line = copied.missing.join("\n");
            assert!(
                line.starts_with("default/f: bytes") && line.contains("shards"),
                "{line}"
            );
            rescued += copied.files["/f"]
                .iter()
                .zip(content())
                .filter(|(a, b)| *a == b)
                .count();
        }
        assert_eq!(rescued, content().len(), "a lone data shard is copied");
        let (_, loss) = plan(&dirs(&cluster, &[4, 5])).unwrap();
        assert_eq!(loss.repairs.incomplete, [b"/f"]);
        let (_, loss) = recover(&mut cluster, &[3, 4]).await;
        assert!(loss.repairs.incomplete.is_empty(), "{loss:?}");
        pause(30).await;
        let mount = cluster.mount(3).await;
        assert!(mount.read(mount.root, "f").await == content());
        assert_eq!(findings(&cluster).await, [""; 0]);
    });
}

#[test]
fn fsck_reports_a_holder_for_as_long_as_it_is_down() {
    once(async || {
        let mut cluster = sealed("3").await;
        cluster.kill(4).await;
        pause(10).await;
        let (node, shards) = (NodeId(4), 1);
        let expected = [Finding::HolderUnreachable { node, shards }];
        let checked = fsck::run(access(&cluster), &|_| {}).await;
        assert_eq!(checked.expect("it serves").findings, expected);
        let probed = fsck::probe_available_shards(access(&cluster)).await;
        let (report, skipped) = probed.expect("it serves");
        assert!(skipped.is_empty());
        assert_eq!(report.findings, expected);
        cluster.start(4).await;
        cluster.until_ok(5).await;
        assert_eq!(findings(&cluster).await, [""; 0]);
    });
}

#[test]
fn a_holder_is_removed_only_after_its_drain_and_fsck_finds_lost_shards() {
    once(async || {
        let cluster = sealed("3").await;
        let (node, force) = (NodeId(4), false);
        let order = async |order| {
            operate(&access(&cluster), &Request::Order(order))
                .await
                .unwrap()
        };
        let refused = order(Order::Remove { node, force }).await;
        assert!(
            matches!(&refused, Answer::Refused(why) if why.contains("holds 1 shards")),
            "{refused:?}"
        );
        order(Order::Drain { node, force }).await;
        until(&cluster, |it| {
            it.drained.contains(&node) && it.shards_on(NodeId(5)) == 1
        })
        .await;
        cluster
            .until("no replica is left", |it| it.nodes[3].replicas == 0)
            .await;
        assert_eq!(
            order(Order::Remove { node, force }).await,
            Answer::Done { losses: vec![] }
        );
        assert_eq!(findings(&cluster).await, [""; 0]);
        for node in 1..=3 {
            let shards = cluster.nodes[&node].shards();
            shards.delete(&shards.list().unwrap()).await.unwrap();
        }
        assert_eq!(
            findings(&cluster).await,
            [
                "shard-damaged",
                "shard-damaged",
                "shard-damaged",
                "block-lost"
            ]
        );
        until(&cluster, |it| it.lost_blocks == 1).await;
    });
}

#[test]
fn a_lost_block_names_its_borrower_and_fails_writes_at_once() {
    once(async || {
        let mut cluster = sealed("5").await;
        clones::create(&access(&cluster), "default", None, "copy", &|_| {})
            .await
            .expect("the cluster is up");
        pause(20).await;
        kill_all(&mut cluster).await;
        let survivors = dirs(&cluster, &[4, 5]);
        let (plan, _) = plan(&survivors).expect("a quorum is lost");
        super::apply(&survivors, &plan).unwrap();
        drop(survivors);
        // The cluster's health stays `unavailable` because of the block.
        for node in [4, 5] {
            cluster.start(node).await;
        }
        cluster.until("it serves", |it| it.nodes.len() == 2).await;
        pause(60).await;
        let report = fsck::run(access(&cluster), &|_| {}).await;
        let mut lost = report.expect("it serves").findings;
        lost.retain(|it| it.kind() == "block-lost");
        assert_eq!(lost.len(), 2, "the file and its clone: {lost:?}");
        assert_ne!(lost[0].subjects(), lost[1].subjects());
        for volume in ["default", "copy"] {
            let file = File::open_in(cluster.mount_volume(4, volume).await).await;
            let began = time::Instant::now();
            assert_eq!(file.write(0, b"x").await, Err(FsError::Io), "{volume}");
            assert!(began.elapsed() < CALL_DEADLINE, "{volume} timed out");
        }
    });
}

#[test]
fn a_file_that_was_truncated_to_a_surviving_shard_is_readable_and_named_but_cannot_grow() {
    const SIZE: u32 = 8192;
    once(async || {
        let mut cluster = sealed("5").await;
        let file = File::open_in(cluster.mount(1).await).await;
        file.truncate(SIZE).await;
        pause(20).await;
        kill_all(&mut cluster).await;
        let is_whole = |node: &u64| salvage(&dirs(&cluster, &[*node, 5])).missing.is_empty();
        let holder = (1..=4).find(is_whole).expect("one has the first shard");
        let survivors = dirs(&cluster, &[holder, 5]);
        let (plan, loss) = plan(&survivors).expect("a quorum is lost");
        assert_eq!(loss.repairs.incomplete, [b"/f"]);
        super::apply(&survivors, &plan).unwrap();
        drop(survivors);
        for node in [holder, 5] {
            cluster.start(node).await;
        }
        cluster.until("it serves", |it| it.nodes.len() == 2).await;
        pause(60).await;
        let file = File::open_in(cluster.mount(5).await).await;
        assert_eq!(file.write(SIZE, b"x").await, Err(FsError::Io));
        let mount = cluster.mount(holder).await;
        assert!(mount.read_only(mount.root, "f").await == content()[..SIZE as usize]);
        assert!(findings(&cluster).await.contains(&"block-lost"));
    });
}

#[test]
fn a_block_that_was_resealed_narrower_survives_with_a_stale_replica() {
    once(async || {
        let mut cluster = grown(1, 5).await;
        let mount = cluster.mount(1).await;
        mount.write(mount.root, "f", &content()).await;
        set(&cluster, "replicas", "5").await;
        erasure::set(&access(&cluster), "default", AFTER)
            .await
            .expect("five nodes suffice");
        until(&cluster, |it| {
            it.blocks == 1 && it.shards_on(NodeId(5)) == 1
        })
        .await;
        pause(30).await;
        // This copy of node 5 has replicas of all regions, with the 3+2 layout.
        cluster.kill(5).await;
        let [stale, running] =
            [0; 2].map(|it| crate::nodes::support::restarted(&cluster.dirs[&5], it));
        cluster.dirs.insert(5, running);
        cluster.start(5).await;
        set(&cluster, "replicas", "3").await;
        pause(20).await;
        let (node, force) = (NodeId(5), false);
        let drain = Request::Order(Order::Drain { node, force });
        operate(&access(&cluster), &drain).await.unwrap();
        until(&cluster, |it| it.blocks == 1 && it.drained.contains(&node)).await;
        pause(30).await;
        kill_all(&mut cluster).await;
        cluster.dirs.insert(5, stale);
        let open = |node| super::Image::open(&*dirs(&cluster, &[node])[0], &super::store_config());
        let images = [1, 2, 5].map(|node| open(node).unwrap());
        // Nodes 1 and 2 stand for holders without a replica of a data region.
        let (mut survivors, mut shards) = (Vec::new(), super::HeldShards::new());
        for image in &images {
            let mut inventory = image.inventory().unwrap();
            shards.insert(inventory.node, super::held_shards(image).unwrap());
            inventory.replicas.retain(|(it, _)| {
                inventory.node == node
                    || it.region.as_ref().is_none_or(|it| it.space == Space::Meta)
            });
            survivors.push(inventory);
        }
        let blind = super::propose(&survivors, &shards, None).unwrap();
        assert_eq!(blind.salvageable, [b"/f"]);
        let resealed = super::resealed_layouts(&images).unwrap();
        let found = super::propose(&survivors, &shards, Some(&resealed)).unwrap();
        assert!(found.loss.repairs.incomplete.is_empty() && found.salvageable.is_empty());
        drop(images);
        let all = dirs(&cluster, &[1, 2, 5]);
        super::apply(&all, &found.plan).unwrap();
        drop(all);
        super::restart(&mut cluster, &[1, 2, 5]).await;
        pause(30).await;
        let mount = cluster.mount(1).await;
        assert!(mount.read(mount.root, "f").await == content());
    });
}
