//! A replica that lags or is damaged receives only the pages that it lacks (P5, P10).

use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use polyfs_master::entry::Entry;
use polyfs_raft::replica::Replica;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::level::Levels;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::vfs::Call;
use polyfs_sim_tests::cluster::testbed::purge_logs;

use crate::nodes::digests::compare;
use crate::nodes::rollback::{three_nodes, wait};
use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::images::PlainImages as _;
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{once, time};

const MIB: usize = 1 << 20;
const PAGE: usize = 4096;

/// Pages that end in their own CRC-32C, as some databases write them. They all have the same checksum.
fn pages(byte: u8, bytes: usize) -> Vec<u8> {
    let mut page = vec![byte; PAGE - 4];
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    let crc = (page.iter()).fold(u32::MAX, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), shift)
    });
    page.extend((!crc).to_le_bytes());
    page.repeat(bytes / PAGE)
}

/// Three nodes that all have "file", a mount on node 2, and the file's region.
async fn with_file(content: &[u8]) -> (Cluster, Mount, GroupId) {
    with_file_at(Levels::BUILD, content).await
}

async fn with_file_at(levels: Levels, content: &[u8]) -> (Cluster, Mount, GroupId) {
    let cluster = three_nodes(1, levels).await;
    let mount = cluster.mount(2).await;
    mount.write(mount.root, "file", content).await;
    wait(3).await;
    let (from, to) = key::all_of(Kind::Chunk);
    let has_chunks = |group: &GroupId| {
        let found = replica(&cluster, 1, *group)
            .state()
            .read(|it| it.scan(&from, &to, 1));
        *group != GroupId::MASTER && !found.expect("it is readable").is_empty()
    };
    let group = cluster
        .groups()
        .into_iter()
        .find(has_chunks)
        .expect("the file has chunks");
    (cluster, mount, group)
}

fn replica(cluster: &Cluster, node: u64, group: GroupId) -> Replica<SimRuntime> {
    cluster.nodes[&node]
        .replica(group)
        .expect("the replica is open")
}

pub(super) async fn set(cluster: &Cluster, name: &str, value: &str) {
    let (name, value) = (name.into(), value.into());
    cluster.propose(Entry::Set { name, value }).await;
}

pub(super) async fn until(what: &str, is_true: &dyn Fn() -> bool) {
    let start = time::Instant::now();
    while !is_true() {
        assert!(start.elapsed() < Duration::from_secs(60), "never: {what}");
        time::sleep(Duration::from_millis(1)).await;
    }
}

pub(super) async fn purge(cluster: &Cluster) {
    wait(2).await;
    for node in cluster.nodes.values() {
        purge_logs(node).await;
    }
    wait(2).await;
}

/// All that nodes 1 and 2 have sent, also to each other.
fn sent(cluster: &Cluster) -> usize {
    let bytes = [1, 2].map(|node| cluster.fabric.bytes_sent(&name(node)));
    usize::try_from(bytes[0] + bytes[1]).expect("it is small")
}

/// Purges the logs, starts node 3, and returns what was sent before.
async fn bring_back(cluster: &mut Cluster) -> usize {
    purge(cluster).await;
    let before = sent(cluster);
    cluster.start(3).await;
    before
}

async fn assert_equal(cluster: &Cluster) {
    for group in cluster.groups() {
        until("node 3 has every group", &|| {
            cluster.nodes[&3].replica(group).is_some()
        })
        .await;
        cluster.assert_same(group).await;
    }
    cluster.until_ok(3).await;
    let found = compare(cluster).await;
    assert!(found.is_clean(), "the replicas differ: {found:?}");
    for node in cluster.nodes.values() {
        assert!(node.lost().is_empty(), "retired: {:?}", node.lost());
    }
}

#[test]
fn a_returning_node_receives_and_stores_only_the_changed_pages() {
    once(async || {
        let (mut cluster, mount, _) = with_file(&pages(1, 8 * MIB)).await;
        mount.write(mount.root, "old", &pages(2, 9 * PAGE)).await;
        wait(2).await;
        cluster.kill(3).await;
        for chunk in 0..4 {
            mount
                .overwrite("file", (2 * chunk + 1) * MIB + PAGE, &pages(3, MIB / 4))
                .await;
        }
        mount.punch(mount.root, "file", 10_000).await;
        let (dir, name) = (mount.root, "old".into());
        mount.call(Call::Unlink { dir, name }).await.unwrap();
        let before = bring_back(&mut cluster).await;
        let stored = cluster.dirs[&3].bytes_written("data-0000");
        assert_equal(&cluster).await;
        let bytes = [
            sent(&cluster) - before,
            cluster.dirs[&3].bytes_written("data-0000") - stored,
        ];
        println!("sent and stored for {MIB} changed bytes: {bytes:?}");
        assert!(bytes.iter().all(|it| *it < 2 * MIB), "too much was sent");
    });
}

#[test]
fn a_transfer_resumes_after_a_power_cut_and_under_another_leader() {
    once(async || {
        let (mut cluster, mount, group) = with_file(&pages(1, 8 * MIB)).await;
        set(&cluster, "move_rate", "1MiB").await;
        cluster.kill(3).await;
        mount.overwrite("file", 0, &pages(2, 8 * MIB)).await;
        let before = bring_back(&mut cluster).await;
        let has_part = |cluster: &Cluster| replica(cluster, 3, group).received_bytes() >= 3 << 20;
        until("a part arrives", &|| has_part(&cluster)).await;
        cluster.nodes[&3].checkpoint().await.unwrap();
        cluster.kill(3).await;
        // A staged page goes back to the content of the base, and another becomes a hole.
        mount.overwrite("file", PAGE, &pages(1, PAGE)).await;
        mount.punch(mount.root, "file", 4096).await;
        cluster.start(3).await;
        until("more arrives", &|| has_part(&cluster)).await;
        let leader = cluster.leader(group).unwrap();
        cluster.kill(leader).await;
        cluster.assert_same(group).await;
        cluster.start(leader).await;
        assert_equal(&cluster).await;
        let bytes = sent(&cluster) - before;
        assert!(bytes < 11 * MIB, "too much was sent: {bytes}");
    });
}

#[test]
fn a_merge_is_completed_after_a_power_cut() {
    once(async || {
        let (mut cluster, mount, group) = with_file(&pages(1, 9 * PAGE)).await;
        cluster.kill(3).await;
        let page = pages(2, PAGE);
        for chunk in 0..512 {
            mount.overwrite("file", chunk * MIB, &page).await;
        }
        bring_back(&mut cluster).await;
        let is_merging = || {
            replica(&cluster, 3, group)
                .state()
                .read(|_| Ok(()))
                .is_err()
        };
        until("a merge excludes readers", &is_merging).await;
        cluster.nodes[&3].checkpoint().await.unwrap();
        cluster.kill(3).await;
        cluster.start(3).await;
        assert_equal(&cluster).await;
    });
}

#[test]
fn the_children_of_a_missed_split_keep_their_data() {
    once(async || {
        let (mut cluster, mount, _) = with_file(&pages(1, 9 * PAGE)).await;
        for file in 0..24 {
            mount
                .write(mount.root, &file.to_string(), &pages(file, MIB / 2))
                .await;
        }
        wait(30).await;
        let groups = cluster.groups().len();
        set(&cluster, "region_size", "4MiB").await;
        cluster.kill(3).await;
        until("a region splits", &|| cluster.groups().len() > groups).await;
        mount.overwrite("7", 0, &pages(99, PAGE)).await;
        let before = bring_back(&mut cluster).await;
        assert_eq!(
            cluster.nodes[&3].groups().len(),
            groups,
            "it missed the split"
        );
        wait(10).await;
        assert_equal(&cluster).await;
        let bytes = sent(&cluster) - before;
        assert!(bytes < MIB, "too much was sent: {bytes}");
    });
}

#[test]
fn overwritten_data_is_not_replayed() {
    once(async || {
        let (mut cluster, mount, _) = with_file(&pages(1, 2 * MIB)).await;
        cluster.kill(3).await;
        for round in 2..10 {
            mount.overwrite("file", 0, &pages(round, MIB)).await;
        }
        wait(4).await;
        let before = sent(&cluster);
        cluster.start(3).await;
        assert_equal(&cluster).await;
        let bytes = sent(&cluster) - before;
        assert!(bytes < 2 * MIB, "too much was sent: {bytes}");
    });
}

/// Its successor does not know that it has the older entries.
#[test]
fn a_former_leader_is_sent_no_overwritten_data() {
    once(async || {
        let (mut cluster, mount, group) = with_file(&pages(1, 12 * MIB)).await;
        let leader = replica(&cluster, cluster.leader(group).unwrap(), group);
        let target = replica(&cluster, 3, group).id();
        if leader.id() != target {
            leader
                .raft()
                .trigger()
                .transfer_leader(target.0)
                .await
                .unwrap();
        }
        drop(leader);
        until("node 3 leads", &|| cluster.leader(group) == Some(3)).await;
        cluster.kill(3).await;
        for round in 2..10 {
            mount.overwrite("file", 0, &pages(round, MIB)).await;
        }
        wait(4).await;
        let before = sent(&cluster);
        cluster.start(3).await;
        assert_equal(&cluster).await;
        let bytes = sent(&cluster) - before;
        assert!(bytes < 2 * MIB, "too much was sent: {bytes}");
    });
}

#[test]
fn only_the_logs_that_pin_space_are_purged() {
    once(async || {
        let (mut cluster, mount, busy) = with_file_at(Levels::BUILD, &pages(1, MIB)).await;
        cluster.kill(3).await;
        let purged = |group| {
            let leader = replica(&cluster, cluster.leader(group)?, group);
            leader.metrics().borrow_watched().purged
        };
        wait(3).await;
        let before = Vec::from_iter(cluster.groups().into_iter().map(|it| (it, purged(it))));
        for node in cluster.nodes.values() {
            node.offer_at_most(32 << 20);
        }
        for round in 0..20 {
            mount.overwrite("file", 0, &pages(round, MIB)).await;
        }
        wait(4).await;
        for (group, before) in before {
            assert_eq!(
                purged(group) > before,
                group == busy,
                "whether {group} was purged"
            );
        }
    });
}

/// Damages the pages that consist of `byte`.
fn damage(cluster: &Cluster, node: u64, byte: u8) {
    let (dir, mut count) = (&cluster.dirs[&node], 0);
    for (page, bytes) in dir.plain_image("data-0000").chunks(PAGE).enumerate() {
        if bytes[..64] == [byte; 64] {
            dir.flip("data-0000", page * PAGE + 10, 1);
            count += 1;
        }
    }
    assert!(count > 0, "node {node} has no page of {byte}");
}

/// The number of replicas in which a scrub finds damage.
async fn scrub(cluster: &Cluster, node: u64) -> usize {
    let node = &cluster.nodes[&node];
    assert!(node.scrub(true).is_running);
    until("the scrub ends", &|| node.scrub(false).is_complete).await;
    node.scrub(false).damaged.len()
}

#[test]
fn three_damaged_replicas_repair_each_other() {
    once(async || {
        let content = [
            pages(1, PAGE),
            pages(2, PAGE),
            pages(3, 20 * PAGE),
            pages(4, 4 * MIB),
        ]
        .concat();
        let (cluster, _mount, group) = with_file(&content).await;
        purge(&cluster).await;
        for node in 1..=3 {
            damage(&cluster, u64::from(node), node);
        }
        let leader = cluster.leader(group).unwrap();
        let (reader, before) = (cluster.mount(leader).await, sent(&cluster));
        assert!(reader.read_only(reader.root, "file").await == content);
        for node in 1..=3 {
            assert_eq!(scrub(&cluster, node).await, usize::from(node != leader));
            assert_eq!(scrub(&cluster, node).await, 0);
            assert!(!cluster.nodes[&node].is_suspect(group, replica(&cluster, node, group).id()));
        }
        assert_equal(&cluster).await;
        let bytes = sent(&cluster) - before;
        assert!(bytes < MIB, "too much was sent: {bytes}");
    });
}

#[test]
fn a_page_is_not_repaired_from_a_peer_that_has_an_older_version() {
    once(async || {
        let (cluster, mount, group) = with_file(&pages(1, 9 * PAGE)).await;
        let leader = replica(&cluster, cluster.leader(group).unwrap(), group);
        leader.rouse().await;
        let target = replica(&cluster, 3, group).id().0;
        if leader.id().0 != target {
            leader
                .raft()
                .trigger()
                .transfer_leader(target)
                .await
                .unwrap();
        }
        until("node 3 leads", &|| cluster.leader(group) == Some(3)).await;
        time::sleep(Duration::from_millis(200)).await;
        // Node 1 is the first that node 2 asks.
        cluster.fabric.cut(&name(1), &name(3), true);
        mount.overwrite("file", 0, &pages(2, PAGE)).await;
        time::sleep(Duration::from_millis(300)).await;
        cluster.nodes[&2].checkpoint().await.unwrap();
        damage(&cluster, 2, 2);
        assert_eq!(scrub(&cluster, 2).await, 1);
        cluster.fabric.heal(&name(1), &name(3));
        assert_equal(&cluster).await;
    });
}
