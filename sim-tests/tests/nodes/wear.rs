//! What light work and idleness cost a node's disk and link, in counts.

use std::time::Duration;

use polyfs_access::{Access, fsck};
use polyfs_master::entry::Entry;
use polyfs_master::settings;
use polyfs_model::calls;
use polyfs_schema::ids::GroupId;
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::vfs::LockOwner;
use polyfs_store::disk::Dir as _;

use crate::nodes::pool_life::unmount;
use crate::nodes::rollback::{three_nodes, wait};
use crate::nodes::stale::kill_all_but;
use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::{once, time};

const NODES: [u64; 3] = [1, 2, 3];

/// The bytes that a node has written to the files with this prefix.
fn written(cluster: &Cluster, node: u64, prefix: &str) -> usize {
    let dir = &cluster.dirs[&node];
    let names = dir.list().expect("the disk works");
    let names = names.iter().filter(|it| it.starts_with(prefix));
    names.map(|it| dir.bytes_written(it)).sum()
}

/// Counts the seconds in which node 2 makes a checkpoint, while `step` runs once in each.
async fn checkpoints(cluster: &Cluster, seconds: usize, step: impl AsyncFn(usize)) -> usize {
    let mut count = 0;
    for second in 0..seconds {
        let before = written(cluster, 2, "state");
        step(second).await;
        wait(1).await;
        count += usize::from(written(cluster, 2, "state") > before);
    }
    count
}

#[test]
fn a_write_a_second_costs_a_checkpoint_a_minute_and_survives_a_power_cut() {
    once(async || {
        const LINE: [u8; 100] = [b'x'; 100];
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        let mount = cluster.mount(1).await;
        mount.write(mount.root, "log", &[b'x'; 10_000]).await;
        wait(70).await;
        let append = async |line| mount.overwrite("log", 10_000 + line * 100, &LINE).await;
        let first = async |second| {
            if second == 0 {
                append(0).await;
            }
        };
        assert_eq!(checkpoints(&cluster, 70, first).await, 1, "for one line");

        let logged = NODES.map(|node| written(&cluster, node, "log-"));
        let steady = checkpoints(&cluster, 150, async |second| append(1 + second).await).await;
        assert_eq!(steady, 2, "in 150 s");
        for (node, before) in NODES.into_iter().zip(logged) {
            // One entry has the data and the size.
            let batches = (written(&cluster, node, "log-") - before) / 4096;
            assert!(batches <= 150 + 20, "{batches} batches on node {node}");
        }

        drop(mount);
        kill_all_but(&mut cluster, &[]).await;
        for node in NODES {
            cluster.start(node).await;
        }
        cluster.until_ok(3).await;
        let mount = cluster.mount(1).await;
        assert!(mount.read(mount.root, "log").await == vec![b'x'; 10_000 + 151 * 100]);
    });
}

#[test]
fn the_regions_of_a_small_idle_cluster_are_quiescent_and_still_fail_over_in_time() {
    once(async || {
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        let mount = cluster.mount(2).await;
        mount.write(mount.root, "file", &[1; 10_000]).await;
        unmount(mount).await;
        let sent = |cluster: &Cluster| NODES.map(|it| cluster.fabric.bytes_sent(&name(it)));
        wait(20).await;
        let before: u64 = sent(&cluster).iter().sum();
        wait(60).await;
        let rate = (sent(&cluster).iter().sum::<u64>() - before) / 60;
        assert!(rate < 2000, "the nodes send {rate} bytes a second");
        for group in cluster.nodes.values().flat_map(|it| it.groups()) {
            let (id, replica) = (group.replica().group(), group.replica());
            assert_eq!(replica.is_quiet(), id != GroupId::MASTER, "{id}");
        }

        let leader = cluster.leader(GroupId(1)).expect("it has one");
        cluster.kill(leader).await;
        time::sleep(Duration::from_millis(800)).await;
        for group in cluster.groups() {
            assert!(cluster.leader(group).is_some(), "{group} has no leader");
        }
    });
}

/// The bytes that one node writes for each of 300 new files. Each is closed, which waits for its commit unless the metadata is deferred.
async fn bytes_per_file(level: Level, len: usize, is_deferred: bool) -> usize {
    const FILES: usize = 300;
    let cluster = Cluster::bootstrap_with_levels(1, Levels::BUILD.up_to(level)).await;
    let mount = cluster.mount(1).await;
    mount.write(mount.root, "first", &vec![1; 40_000]).await;
    mount.client.force_deferred_metadata(is_deferred);
    wait(70).await;
    let before = written(&cluster, 1, "");
    for number in 0..FILES {
        let create = calls::create(mount.root, &number.to_string());
        let file = calls::created(mount.call(create).await);
        let write = calls::write(file, Some(0), vec![7; len].into());
        for call in [
            write,
            calls::flush(file, LockOwner(1)),
            calls::release(file),
        ] {
            mount.call(call).await.expect("it succeeds");
        }
    }
    wait(70).await;
    (written(&cluster, 1, "") - before) / FILES
}

#[test]
fn inline_files_cost_no_more_writes_than_their_chunks_did() {
    once(async || {
        for (is_deferred, sizes) in [(false, &[16 << 10][..]), (true, &[16 << 10, 25_000])] {
            let (mut chunks, mut inline) = (0, 0);
            for &len in sizes {
                chunks += bytes_per_file(Level::BASE, len, is_deferred).await;
                inline += bytes_per_file(Level::INLINE_EDITS, len, is_deferred).await;
            }
            // Deferred files save no log batch, and their last record can take one page more than a chunk.
            let allowed = chunks + usize::from(is_deferred) * sizes.len() * 4096;
            assert!(inline <= allowed, "{inline} bytes instead of {chunks}");
        }
    });
}

#[test]
fn files_beyond_a_regions_inline_budget_get_chunks() {
    once(async || {
        // Each inode adds 4 KiB to the budget.
        let fitting = polyfs_schema::inline::budget_bytes(0).div_ceil(28 << 10);
        let cluster = Cluster::bootstrap(1).await;
        // A split would double it.
        for (name, text) in [("region_size", "16GiB"), ("split_load", "1000000")] {
            let value = settings::check(name, text).expect("it is allowed");
            let name = name.into();
            cluster.propose(Entry::Set { name, value }).await;
        }
        let (mount, content) = (cluster.mount(1).await, vec![7; 32 << 10]);
        // A new leader counts its inodes first.
        wait(10).await;
        for number in 0..fitting + 80 {
            mount.write(mount.root, &number.to_string(), &content).await;
        }
        let access = Access::inside(cluster.nodes[&1].clone());
        let report = fsck::run(access, &|_| {}).await.expect("it serves");
        assert_eq!(report.findings, []);
        // One in eight of the last 80 fits too.
        assert!((68..=71).contains(&report.chunks), "{}", report.chunks);
    });
}
