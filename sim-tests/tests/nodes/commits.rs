//! What a small commit costs, and how long it waits when a follower is slow or paused.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use polyfs_net::runtime::Lane;
use polyfs_server::metrics::sync_times;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::masterless::{GROUP, NODES};
use crate::nodes::support::time::{Instant, sleep};
use crate::nodes::support::{each, once};

const fn ms(span: u64) -> Duration {
    Duration::from_millis(span)
}

fn set_sync_time(cluster: &Cluster, node: u64, millis: &Range<u64>) {
    let machine = cluster.fabric.machine(&name(node));
    machine
        .disk()
        .set_delay(Lane::Log, ms(millis.start)..ms(millis.end));
}

/// A world whose log writes take this long and whose leader has measured them, and that leader.
async fn cluster_with_syncs(seed: u64, millis: &Range<u64>) -> (Cluster, u64) {
    let cluster = Cluster::masterless(seed).await;
    for node in 1..=NODES {
        set_sync_time(&cluster, node, millis);
    }
    write(&cluster, 50).await;
    let leader = cluster.leader(GROUP).expect("it has committed entries");
    (cluster, leader)
}

/// Commits 4 KiB entries one at a time, as a database does. Returns their latencies in ascending order.
async fn write(cluster: &Cluster, entries: u64) -> Vec<Duration> {
    let (page, mut latencies) = (Bytes::from(vec![7; 4096]), Vec::new());
    for value in 0..entries {
        let begun = Instant::now();
        cluster.put(0, value, page.clone()).await;
        latencies.push(begun.elapsed());
        sleep(ms(1)).await;
    }
    latencies.sort();
    latencies
}

fn log_writes(cluster: &Cluster) -> u64 {
    let nodes = cluster.nodes.values();
    nodes.map(|node| sync_times(node).count()).sum()
}

#[test]
fn an_entry_costs_little_more_than_the_log_writes_of_a_quorum() {
    const ENTRIES: u64 = 200;
    const SYNC_MILLIS: [Range<u64>; 3] = [1..1, 5..5, 2..8];
    for millis in SYNC_MILLIS {
        once(async move || {
            let (cluster, _) = cluster_with_syncs(1, &millis).await;
            let before = log_writes(&cluster);
            write(&cluster, ENTRIES).await;
            let per_hundred = (log_writes(&cluster) - before) * 100 / ENTRIES;
            println!("syncs of {millis:?} ms: {per_hundred} log writes per 100 entries");
            assert!(per_hundred <= 230, "{millis:?} ms: {per_hundred}");
            cluster.converge().await;
        });
    }
}

#[test]
fn the_mark_follows_the_last_entry_and_the_logs_then_rest() {
    once(async || {
        let (cluster, _) = cluster_with_syncs(2, &(5..5)).await;
        let before = log_writes(&cluster);
        sleep(ms(250)).await;
        let settled = log_writes(&cluster);
        assert!(settled >= before + NODES, "{before} to {settled}");
        sleep(ms(250)).await;
        // A checkpoint may purge the log meanwhile, which takes a batch and its mark.
        assert!(log_writes(&cluster) <= settled + 2 * NODES);
    });
}

/// The cases are the two followers, so that one of them is the preferred one.
#[test]
fn a_paused_follower_delays_few_commits_and_only_briefly() {
    each(0..2, async |case| {
        let (cluster, leader) = cluster_with_syncs(3, &(5..5)).await;
        let paused = name(1 + (leader + case) % NODES);
        cluster.fabric.freeze(&paused);
        let latencies = write(&cluster, 20).await;
        assert!(latencies[19] < ms(75), "{latencies:?}");
        assert!(latencies[15] < ms(20), "{latencies:?}");
        cluster.fabric.thaw(&paused);
        cluster.converge().await;
    });
}

#[test]
fn two_followers_commit_ahead_of_a_leader_with_a_slow_disk() {
    once(async || {
        let (cluster, leader) = cluster_with_syncs(5, &(5..5)).await;
        set_sync_time(&cluster, leader, &(30..30));
        write(&cluster, 100).await;
        let latencies = write(&cluster, 30).await;
        assert!(latencies[15] < ms(19), "{latencies:?}");
    });
}

/// The slower follower is not slow enough to lose its place as the preferred one.
#[test]
fn the_faster_follower_determines_the_commit_time() {
    each(0..2, async |case| {
        let (cluster, leader) = cluster_with_syncs(4, &(8..8)).await;
        set_sync_time(&cluster, 1 + (leader + case) % NODES, &(20..20));
        write(&cluster, 30).await;
        let latencies = write(&cluster, 30).await;
        assert!(latencies[15] < ms(19), "{latencies:?}");
    });
}
