//! A node is restored from a snapshot that was taken while it ran (P1).

use std::time::Duration;

use polyfs_access::rollback;
use polyfs_master::controller::Directive;
use polyfs_master::controller::health::Verdict;
use polyfs_master::entry::Entry;
use polyfs_master::status::ClusterStatus;
use polyfs_memory_disk::MemoryDir;
use polyfs_raft::state::SetAside;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::level::Levels;
use polyfs_schema::pool::Replicas;
use polyfs_schema::split::Measure;
use polyfs_store::disk::Dir as _;
use polyfs_store::state::StateDb;
use polyfs_store::wal;

use crate::nodes::digests::{compare, operator};
use crate::nodes::pool_life::{access, assert_no_pool_remains, create, filled, purge, regions};
use crate::nodes::support::cluster::{Cluster, name, store_config};
use crate::nodes::support::{data_dir, disk, each, once, sample, time};

pub(crate) async fn wait(seconds: u64) {
    time::sleep(Duration::from_secs(seconds)).await;
}

pub(crate) async fn three_nodes(seed: u64, levels: Levels) -> Cluster {
    let mut cluster = Cluster::bootstrap_with_levels(seed, levels).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    wait(5).await;
    cluster
}

pub(crate) fn snapshot(dir: &MemoryDir) -> MemoryDir {
    let copy = disk(1);
    for name in dir.list().expect("the disk works") {
        copy.put_image(&name, dir.image(&name));
    }
    copy
}

/// Too large to be stored with the inode.
fn content(name: &str) -> String {
    name.repeat(40_000 / name.len())
}

pub(crate) async fn write(cluster: &Cluster, node: u64, stem: &str, count: usize) {
    let mount = cluster.mount(node).await;
    for name in (0..count).map(|number| format!("{stem}{number}")) {
        mount
            .write(mount.root, &name, content(&name).as_bytes())
            .await;
    }
}

pub(crate) async fn check(cluster: &Cluster, node: u64, stem: &str, count: usize) {
    let mount = cluster.mount(node).await;
    for name in (0..count).map(|number| format!("{stem}{number}")) {
        assert!(
            mount.read(mount.root, &name).await == content(&name),
            "{name}"
        );
    }
}

async fn lead(cluster: &Cluster, group: GroupId, node: u64) {
    let replica = |node| {
        cluster.nodes[&node]
            .replica(group)
            .expect("every node has one")
    };
    if let Some(leader) = cluster.leader(group).filter(|it| *it != node) {
        let raft = replica(leader).raft();
        raft.trigger()
            .transfer_leader(replica(node).id().0)
            .await
            .expect("it runs");
    }
}

async fn lead_all(cluster: &Cluster, node: u64) {
    for group in cluster.groups() {
        lead(cluster, group, node).await;
    }
    wait(1).await;
}

async fn purge_logs(cluster: &Cluster) {
    for node in cluster.nodes.values() {
        node.checkpoint().await.expect("the disk works");
        for group in node.groups() {
            let raft = group.replica().raft();
            raft.trigger().snapshot().await.expect("it runs");
            time::sleep(Duration::from_millis(50)).await;
            raft.trigger()
                .purge_log(u64::MAX - 1)
                .await
                .expect("it runs");
        }
    }
    wait(1).await;
}

/// Stops nodes 1 and 2, and restores node 2.
async fn restore(cluster: &mut Cluster, image: MemoryDir) {
    wait(3).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    cluster.dirs.insert(2, image);
}

/// Whether the set-aside replicas in a directory hold a file name.
fn keeps(dir: &MemoryDir, name: &str) -> bool {
    let opened = StateDb::open(data_dir(&snapshot(dir)), store_config().state, &[]);
    let view = opened.expect("it opens").db.view().expect("it is readable");
    let has_name = |bytes: &[u8]| bytes.windows(name.len()).any(|it| it == name.as_bytes());
    SetAside::list(&view)
        .expect("it is readable")
        .iter()
        .any(|it| {
            let rows = view
                .scan(it.record.lineage, &[], None, usize::MAX)
                .expect("it is readable");
            rows.iter()
                .any(|(key, value)| has_name(key) || has_name(value))
        })
}

#[derive(Clone, Copy, Default)]
struct Fork {
    /// The nodes that lead in turn before the rollback, and after it. Each change raises the term.
    lost_leaders: &'static [u64],
    new_leaders: &'static [u64],
    new_files: usize,
    purges: bool,
}

impl Fork {
    /// Nodes 1 and 2 write; node 2 is restored and continues with node 3; node 1 returns and is repaired.
    async fn run(self, seed: u64, levels: Levels) -> Cluster {
        let mut cluster = three_nodes(seed, levels).await;
        lead_all(&cluster, 1 + seed % 3).await;
        cluster.kill(3).await;
        let image = snapshot(&cluster.dirs[&2]);
        wait(4).await;
        for node in self.lost_leaders {
            lead_all(&cluster, *node).await;
        }
        write(&cluster, 1, "lost", 4).await;
        if self.purges {
            purge_logs(&cluster).await;
        }
        restore(&mut cluster, image).await;
        cluster.start(2).await;
        cluster.start(3).await;
        wait(8).await;
        for node in self.new_leaders {
            lead_all(&cluster, *node).await;
        }
        write(&cluster, 3, "new", self.new_files).await;
        if self.purges {
            purge_logs(&cluster).await;
        }
        cluster.start(1).await;
        wait(15).await;
        let aside = cluster.nodes[&1].set_aside().expect("it is readable");
        assert!(
            aside.iter().any(|it| it.group == GroupId::MASTER),
            "not set aside: {aside:?}"
        );
        let is_whole =
            |it: &ClusterStatus| it.regions.under_replicated + it.regions.unavailable == 0;
        cluster.until("repaired", is_whole).await;
        for group in cluster.groups() {
            assert_eq!(cluster.assert_same(group).await, 3);
        }
        for node in [2, 3] {
            assert_eq!(
                cluster.nodes[&node].set_aside().expect("it is readable"),
                []
            );
        }
        lead_all(&cluster, 1).await;
        check(&cluster, 1, "new", self.new_files).await;
        assert!(
            keeps(&cluster.dirs[&1], "lost3"),
            "the lost writes were deleted"
        );
        cluster
    }
}

#[test]
fn a_diverged_replica_is_kept_until_it_is_released() {
    once(async || {
        let mut cluster = Fork::default().run(3, Levels::BUILD).await;
        wait(65).await;
        cluster.kill(1).await;
        cluster.start(1).await;
        wait(5).await;
        assert!(
            keeps(&cluster.dirs[&1], "lost3"),
            "the lost writes were deleted"
        );
        let status = cluster.status().await.unwrap();
        assert_eq!(status.health, Verdict::Degraded);
        assert!(
            status.why.concat().contains("polyfs node release n1"),
            "{status:?}"
        );
        let access = operator(&cluster).await;
        assert!(rollback::release(&access, NodeId(1)).await.unwrap() >= 2);
        assert_eq!(rollback::release(&access, NodeId(1)).await, Ok(0));
        cluster.until_ok(3).await;
        wait(2).await;
        assert!(cluster.nodes[&1].unused_lineages().unwrap().is_empty());
        assert!(compare(&cluster).await.is_clean());
    });
}

#[test]
fn a_lost_branch_with_a_higher_term_does_not_take_over() {
    each(1..3, async |seed| {
        let fork = Fork {
            lost_leaders: &[1, 2, 1, 2, 1],
            new_files: 2,
            ..Fork::default()
        };
        fork.run(seed, Levels::BUILD).await;
    });
}

#[test]
fn a_fork_behind_purged_logs_is_found() {
    each(2..4, async |seed| {
        let fork = Fork {
            new_leaders: &[2, 3, 2],
            new_files: 12,
            purges: true,
            ..Fork::default()
        };
        fork.run(seed, Levels::BUILD).await;
    });
}

/// The only voter restarts twice from the same state.
#[test]
fn a_term_that_one_leader_uses_twice_is_found() {
    once(async || {
        let mut cluster = Cluster::bootstrap(1).await;
        cluster.join().await;
        wait(15).await;
        let image = snapshot(&cluster.dirs[&1]);
        cluster.kill(1).await;
        cluster.start(1).await;
        write(&cluster, 1, "lost", 4).await;
        wait(3).await;
        cluster.kill(1).await;
        cluster.kill(2).await;
        cluster.dirs.insert(1, image);
        cluster.start(1).await;
        write(&cluster, 1, "new", 8).await;
        cluster.start(2).await;
        wait(10).await;
        let aside = cluster.nodes[&2].set_aside().unwrap();
        assert!(
            aside.iter().all(|it| it.reason.contains("two leaders")),
            "{aside:?}"
        );
        assert!(
            keeps(&cluster.dirs[&2], "lost3"),
            "not set aside: {aside:?}"
        );
    });
}

#[test]
fn a_peer_that_saw_the_lost_writes_prevents_the_fork() {
    once(async || {
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        // A new session causes a checkpoint, which would save the peers' positions too.
        let mount = cluster.mount(1).await;
        mount.write(mount.root, "first", b"first").await;
        wait(10).await;
        let image = snapshot(&cluster.dirs[&2]);
        mount.write(mount.root, "seen", b"seen").await;
        wait(3).await;
        cluster.kill(3).await;
        drop(mount);
        write(&cluster, 1, "unseen", 3).await;
        restore(&mut cluster, image).await;
        cluster.start(3).await;
        for _ in 0..2 {
            cluster.start(2).await;
            wait(15).await;
            for group in cluster.groups() {
                assert_eq!(
                    cluster.leader(group),
                    None,
                    "elected without the lost writes"
                );
            }
            cluster.kill(2).await;
        }
        cluster.start(2).await;
        cluster.start(1).await;
        cluster.until_ok(3).await;
        cluster.kill(1).await;
        wait(5).await;
        check(&cluster, 2, "unseen", 3).await;
    });
}

#[test]
fn failed_starts_do_not_hide_a_rollback() {
    once(async || {
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        let image = snapshot(&cluster.dirs[&2]);
        write(&cluster, 1, "seen", 1).await;
        wait(3).await;
        cluster.kill(3).await;
        write(&cluster, 1, "unseen", 1).await;
        let next_sequence = |dir: &MemoryDir| {
            let log = wal::recover(&*data_dir(&snapshot(dir)), &store_config().log);
            log.unwrap().expect("there is a log").report.next_sequence
        };
        let lost_end = next_sequence(&cluster.dirs[&2]);
        restore(&mut cluster, image).await;
        // Each start writes one batch before the node runs.
        for _ in next_sequence(&cluster.dirs[&2])..lost_end {
            drop(cluster.open(2).await);
        }
        assert!(next_sequence(&cluster.dirs[&2]) >= lost_end);
        cluster.start(3).await;
        cluster.start(2).await;
        wait(15).await;
        for group in cluster.groups() {
            assert_eq!(
                cluster.leader(group),
                None,
                "elected without the lost writes"
            );
        }
        cluster.start(1).await;
        cluster.until_ok(3).await;
        check(&cluster, 2, "unseen", 1).await;
    });
}

#[test]
fn nothing_is_lost_when_all_nodes_start_together() {
    each(sample(0..3, 1), async |seed| {
        let mut cluster = three_nodes(seed, Levels::BUILD).await;
        cluster.kill(3).await;
        let image = snapshot(&cluster.dirs[&2]);
        wait(4).await;
        write(&cluster, 1, "unseen", 3).await;
        restore(&mut cluster, image).await;
        for node in [2, 3, 1] {
            cluster.start(node).await;
        }
        cluster.until_ok(3).await;
        check(&cluster, 2, "unseen", 3).await;
    });
}

#[test]
fn pools_that_are_purged_after_a_rollback_leave_nothing() {
    once(async || {
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        filled(&cluster, "db", 1).await;
        lead_all(&cluster, 1).await;
        create(&access(&cluster), "older", Replicas::Count(1)).await;
        wait(3).await;
        let image = snapshot(&cluster.dirs[&2]);
        write(&cluster, 1, "seen", 1).await;
        wait(3).await;
        cluster.kill(2).await;
        cluster.dirs.insert(2, image);
        cluster.start(2).await;
        // Node 2 replaces the replicas that have lost entries, and then deletes them.
        wait(65).await;
        cluster.until_ok(3).await;
        create(&access(&cluster), "newer", Replicas::Count(1)).await;
        for name in ["newer", "older", "db"] {
            purge(&cluster, name).await;
        }
        assert_no_pool_remains(&cluster).await;
    });
}

#[test]
fn a_forgotten_pool_survives_the_reuse_of_its_ids() {
    for returns_before in ["create", "purge", "end"] {
        once(async move || {
            let mut cluster = three_nodes(1, Levels::BUILD).await;
            cluster.kill(3).await;
            let image = snapshot(&cluster.dirs[&2]);
            wait(6).await;
            let volume = filled(&cluster, "lost", 1).await;
            let group = regions(&cluster, volume)[0];
            restore(&mut cluster, image).await;
            cluster.start(2).await;
            cluster.start(3).await;
            wait(10).await;
            let assert_kept = |cluster: &Cluster| {
                let aside = cluster.nodes[&1].set_aside().unwrap();
                let count = aside.iter().filter(|it| it.group == group).count();
                assert_eq!(
                    count, 1,
                    "the forgotten pool is not set aside: {returns_before}"
                );
            };
            for step in ["create", "purge", "end"] {
                if step == returns_before {
                    cluster.start(1).await;
                    wait(10).await;
                    assert_kept(&cluster);
                }
                match step {
                    "create" => assert_eq!(filled(&cluster, "new", 1).await, volume),
                    "purge" => {
                        if returns_before != "end" {
                            let is_whole = |it: &ClusterStatus| it.regions.under_replicated == 0;
                            cluster.until("repaired", is_whole).await;
                        }
                        purge(&cluster, "new").await;
                    }
                    _ => wait(5).await,
                }
            }
            assert_kept(&cluster);
        });
    }
}

#[test]
fn a_forgotten_pool_survives_on_a_node_that_never_meets_the_restored_one() {
    once(async || {
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        cluster.kill(3).await;
        wait(6).await;
        cluster.join().await;
        wait(3).await;
        let image = snapshot(&cluster.dirs[&2]);
        let volume = filled(&cluster, "lost", 1).await;
        let group = regions(&cluster, volume)[0];
        // No other replica can reveal the fork to node 4.
        let held = Vec::from_iter(
            cluster.nodes[&4]
                .groups()
                .iter()
                .map(|it| it.replica().group()),
        );
        assert_eq!(held, [group]);
        cluster.kill(4).await;
        restore(&mut cluster, image).await;
        cluster.start(2).await;
        cluster.start(3).await;
        wait(10).await;
        assert_eq!(filled(&cluster, "new", 1).await, volume);
        purge(&cluster, "new").await;
        wait(15).await;
        lead_all(&cluster, 3).await;
        cluster.fabric.cut(&name(4), &name(2), true);
        cluster.start(4).await;
        wait(30).await;
        assert!(cluster.nodes[&4].replica(group).is_none(), "it still runs");
        let aside = cluster.nodes[&4].set_aside().unwrap();
        assert!(
            aside.iter().any(|it| it.group == group),
            "the forgotten pool was deleted"
        );
    });
}

/// Stops node 1 after it has seen a rollback, and before it can confirm its pools.
async fn stop_with_pending_rollback(cluster: &mut Cluster) {
    wait(3).await;
    let image = snapshot(&cluster.dirs[&2]);
    write(cluster, 1, "seen", 1).await;
    wait(3).await;
    cluster.nodes[&1]
        .checkpoint()
        .await
        .expect("the disk works");
    for node in 1..=3 {
        cluster.kill(node).await;
    }
    // A copy of node 2 shows node 1 a rollback while there is no master.
    let current = cluster.dirs.insert(2, image).expect("the disk works");
    cluster.start(1).await;
    cluster.start(2).await;
    wait(5).await;
    cluster.nodes[&1]
        .checkpoint()
        .await
        .expect("the disk works");
    cluster.kill(1).await;
    cluster.kill(2).await;
    cluster.dirs.insert(2, current);
    cluster.start(2).await;
    cluster.start(3).await;
    wait(10).await;
}

#[test]
fn a_restart_keeps_the_protection_of_unconfirmed_pools() {
    once(async || {
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        let volume = filled(&cluster, "db", 1).await;
        let group = regions(&cluster, volume)[0];
        stop_with_pending_rollback(&mut cluster).await;
        purge(&cluster, "db").await;
        wait(15).await;
        // Only its own record can now tell node 1 of the rollback.
        cluster.kill(2).await;
        cluster.start(1).await;
        wait(60).await;
        let aside = cluster.nodes[&1].set_aside().unwrap();
        assert!(
            aside.iter().any(|it| it.group == group),
            "the unconfirmed pool is not set aside"
        );
    });
}

#[test]
fn the_child_of_an_unconfirmed_pool_region_is_protected_too() {
    once(async || {
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        let volume = filled(&cluster, "db", 12).await;
        let group = regions(&cluster, volume)[0];
        stop_with_pending_rollback(&mut cluster).await;
        // Node 1 reaches the region's leader, but not the master.
        let master = cluster.leader(GroupId::MASTER).unwrap();
        let other = if master == 2 { 3 } else { 2 };
        cluster.fabric.cut(&name(1), &name(master), true);
        cluster.start(1).await;
        wait(5).await;
        let (epoch, by) = (cluster.state(master).groups[&group].epoch, Measure::Size);
        cluster
            .propose(Entry::DrawSplit {
                group,
                epoch,
                births: 1,
                by,
            })
            .await;
        let births = cluster.state(master).groups[&group].split.clone();
        let child = births[0].group;
        let leader = cluster.leader(group).unwrap();
        cluster.nodes[&leader].obey(vec![Directive::Split {
            group,
            epoch,
            by,
            births,
        }]);
        for group in [group, child] {
            wait(2).await;
            lead(&cluster, group, other).await;
        }
        wait(2).await;
        assert!(
            cluster.nodes[&1].replica(child).is_some(),
            "node 1 missed the split"
        );
        purge(&cluster, "db").await;
        wait(15).await;
        cluster.kill(2).await;
        cluster.fabric.heal(&name(1), &name(master));
        wait(60).await;
        let aside = cluster.nodes[&1].set_aside().unwrap();
        assert!(
            aside.iter().any(|it| it.group == child),
            "the child is not set aside"
        );
    });
}
