//! Clusters on slow and distant links. POLYFS_SEEDS=A..B runs other seeds.

mod fairness;
mod forwarding;

use std::time::Duration;

use polyfs_runtime_sim::World;
use polyfs_sim_tests::cluster::shaped::{Shape, ShapedCluster};

use crate::support;

const fn shape(mbit: u64, round_trip_ms: u64) -> Shape {
    Shape {
        mbit,
        round_trip_ms,
        shared_uplink: false,
    }
}

fn on<F>(shape: Shape, test: impl Fn(ShapedCluster) -> F + Copy + Send + 'static)
where
    F: Future<Output = ()> + 'static,
{
    support::show_log();
    for seed in support::wanted(1..2) {
        World::run(seed, async move |world| {
            test(ShapedCluster::form(world, shape).await).await
        });
    }
}

/// The copy must use `percent` of what the links allow, from its first write to the end of its fsync.
async fn copy(cluster: ShapedCluster, shape: Shape, mib: usize, percent: f64) {
    let (terms, size) = (cluster.terms(), (mib << 20) as f64);
    cluster.reshape(shape);
    let took = cluster.write("copy", mib).await;
    cluster.converge().await;
    let (mount, nodes) = cluster.bytes_sent();
    let (mount, nodes) = (mount as f64 / size, nodes as f64 / size);
    // A leader's uplink carries two copies.
    let allowed = shape.mbit * if shape.shared_uplink { 62_500 } else { 125_000 };
    let used = 100.0 * size / took.as_secs_f64() / allowed as f64;
    let lookup = cluster.verify("copy", mib).await;
    println!(
        "{shape:?}: {took:?}, {used:.0}% of the link; the mount sent {mount:.2} copies, the nodes {nodes:.2}; lookups took {lookup:?}"
    );
    assert_eq!(cluster.terms(), terms, "no election");
    assert!(mount < 1.1 && nodes < 2.2, "nothing is resent");
    assert!(lookup < Duration::from_millis(3 * shape.round_trip_ms + 300));
    assert!(used >= percent);
}

#[test]
fn a_copy_fills_a_slow_link() {
    on(shape(10, 2), |cluster| {
        copy(cluster, shape(10, 2), 16, 80.0)
    });
}

#[test]
fn a_copy_fills_a_slow_and_distant_link() {
    on(shape(10, 300), |cluster| {
        copy(cluster, shape(10, 300), 32, 80.0)
    });
}

#[test]
fn a_copy_survives_links_that_become_distant() {
    on(shape(1000, 2), |cluster| {
        copy(cluster, shape(100, 300), 64, 30.0)
    });
}

#[test]
fn a_copy_shares_very_slow_uplinks() {
    let slow = Shape {
        shared_uplink: true,
        ..shape(2, 40)
    };
    on(slow, move |cluster| copy(cluster, slow, 8, 80.0));
}

#[test]
fn a_new_leader_does_not_resend_what_its_follower_has() {
    on(shape(10, 300), async |cluster| {
        cluster.write("before", 12).await;
        cluster.converge().await;
        let (_, before) = cluster.bytes_sent();
        cluster.isolate_master().await;
        cluster.write("after", 2).await;
        let sent = (cluster.bytes_sent().1 - before) >> 20;
        assert!(sent <= 4, "the nodes sent {sent} MiB");
    });
}

#[test]
fn transactions_commit_at_a_distance() {
    on(shape(100, 300), async |cluster| {
        let longest = cluster.rename_directories().await;
        println!("the longest rename took {longest:?}");
        assert!(longest < Duration::from_secs(8));
    });
}

/// The first change of voters takes two round trips, and the first node is indispensable until it ends.
#[test]
fn a_new_cluster_survives_a_failure_as_soon_as_its_status_is_ok() {
    for seed in support::wanted(1..9) {
        World::run(seed, async move |world| {
            let cluster = ShapedCluster::form(world, shape(10, 300)).await;
            let took = cluster.isolate_master().await;
            assert!(took < Duration::from_secs(6), "{took:?}");
        });
    }
}

#[test]
fn a_distant_cluster_fails_over_and_catches_up_with_one_snapshot() {
    on(shape(10, 300), async |cluster| {
        let took = cluster.isolate_master().await;
        println!("failover took {took:?}");
        assert!(took < Duration::from_secs(6));
        cluster.write("missed", 12).await;
        cluster.purge_logs().await;
        let (_, before) = cluster.bytes_sent();
        cluster.heal();
        cluster.write("meanwhile", 8).await;
        cluster.converge().await;
        let sent = (cluster.bytes_sent().1 - before) >> 20;
        println!("the nodes sent {sent} MiB");
        assert!(sent <= 12 + 2 * 8 + 3, "the nodes sent {sent} MiB");
        cluster.verify("missed", 12).await;
    });
}

/// In a new cluster the master's node also leads the regions. Content is inline, then in chunks.
#[test]
fn a_writer_pauses_at_most_800_ms_when_a_process_is_killed() {
    support::show_log();
    for seed in support::wanted(1..2) {
        let mut longest = Duration::ZERO;
        for bytes in [4096, 40_960] {
            let pause = World::run(seed, async move |world| {
                let cluster = ShapedCluster::form(world, shape(1000, 1)).await;
                cluster.kill_under_writes(bytes).await
            });
            println!("seed {seed}, {bytes} bytes: {pause:?}");
            longest = longest.max(pause);
        }
        assert!((400..800).contains(&longest.as_millis()), "{longest:?}");
    }
}
