//! A burst of file data goes to a quorum first. A node failure during the burst costs only time.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use openraft_rt::watch::WatchReceiver as _;
use polyfs_schema::limits::{BACKLOG_WAIT_MAX, RAFT_HEARTBEAT};

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::masterless::{GROUP, NODES};
use crate::nodes::support::time::{Instant, sleep};
use crate::nodes::support::{each, once, sample};

const CHUNKS: u64 = 8;
/// Enough for a round of messages and syncs.
const ROUND: Duration = Duration::from_millis(50);

/// A world whose replicas have converged, and its leader.
async fn level(seed: u64) -> (Cluster, u64) {
    let cluster = Cluster::masterless(seed).await;
    cluster.put(0, 0, Bytes::new()).await;
    cluster.converge().await;
    sleep(ROUND).await;
    let leader = cluster.leader(GROUP).expect("somebody took the write");
    (cluster, leader)
}

/// Writes the same chunks each time, and returns how long that took.
async fn burst(cluster: &Cluster, fill: u8) -> Duration {
    let (begun, chunk) = (Instant::now(), Bytes::from(vec![fill; 1 << 20]));
    join_all((0..CHUNKS).map(|key| cluster.put(key, fill.into(), chunk.clone()))).await;
    begun.elapsed()
}

/// The last purged index and the last index of a node's log.
fn log_of(cluster: &Cluster, node: u64) -> (Option<u64>, Option<u64>) {
    let replica = cluster.nodes[&node].replica(GROUP).expect("it runs");
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    (metrics.purged.map(|id| id.index()), metrics.last_log_index)
}

/// The follower that is up to date, and the one that lags.
fn relied_on_and_spared(cluster: &Cluster, leader: u64) -> (u64, u64) {
    let follower = |is_level: bool| {
        let mut followers = (1..=NODES).filter(|node| *node != leader);
        followers.find(|node| (log_of(cluster, *node).1 == log_of(cluster, leader).1) == is_level)
    };
    (
        follower(true).expect("a majority has it"),
        follower(false).expect("one is spared"),
    )
}

#[test]
fn a_burst_goes_to_a_quorum_first_and_then_to_all() {
    once(async || {
        let (cluster, leader) = level(1).await;
        burst(&cluster, 1).await;
        sleep(ROUND).await;
        let (_, spared) = relied_on_and_spared(&cluster, leader);
        sleep(BACKLOG_WAIT_MAX).await;
        assert_eq!(log_of(&cluster, spared).1, log_of(&cluster, leader).1);
        cluster.converge().await;
    });
}

#[test]
fn a_burst_continues_when_the_preferred_follower_is_paused() {
    once(async || {
        let (cluster, leader) = level(2).await;
        burst(&cluster, 1).await;
        let (relied_on, _) = relied_on_and_spared(&cluster, leader);
        cluster.fabric.freeze(&name(relied_on));
        let (first, second) = (burst(&cluster, 2).await, burst(&cluster, 3).await);
        assert!(first < RAFT_HEARTBEAT + ROUND, "{first:?}");
        assert!(second < ROUND, "it is not waited for again: {second:?}");
        cluster.fabric.thaw(&name(relied_on));
        cluster.converge().await;
    });
}

#[test]
fn the_next_leader_has_the_entries_that_were_held_back() {
    each(sample(3..6, 1), async |seed| {
        let (mut cluster, leader) = level(seed).await;
        // Only the logs hold overwritten data, which triggers their compaction.
        for fill in 1..=5 {
            burst(&cluster, fill).await;
        }
        sleep(ROUND).await;
        let (relied_on, spared) = relied_on_and_spared(&cluster, leader);
        // Long enough for some checkpoints, whenever the election happens.
        cluster.fabric.cut(&name(relied_on), &name(spared), true);
        cluster.kill(leader).await;
        sleep(Duration::from_millis(2_500)).await;
        let (purged, has) = (log_of(&cluster, relied_on).0, log_of(&cluster, spared).1);
        assert!(purged <= has, "seed {seed}: it takes a snapshot");
        cluster.fabric.heal(&name(relied_on), &name(spared));
        for key in 0..CHUNKS {
            assert_eq!(cluster.get(key).await, Some(5), "seed {seed}");
        }
        cluster.start(leader).await;
        cluster.converge().await;
    });
}

#[test]
fn a_payload_that_others_commit_first_is_stored_once() {
    once(async || {
        let (cluster, leader) = level(6).await;
        let free = || cluster.nodes[&leader].room().free;
        let before = free();
        cluster.fabric.stall_disk(&name(leader));
        let goes_on = async {
            sleep(2 * RAFT_HEARTBEAT).await;
            cluster.fabric.resume_disk(&name(leader));
        };
        join(burst(&cluster, 1), goes_on).await;
        sleep(2 * RAFT_HEARTBEAT).await;
        assert_eq!((before - free()) >> 20, CHUNKS, "mebibytes taken");
        cluster.converge().await;
    });
}

#[test]
fn a_deferred_follower_catches_up_before_a_leadership_transfer() {
    once(async || {
        let (cluster, leader) = level(7).await;
        burst(&cluster, 1).await;
        let (_, spared) = relied_on_and_spared(&cluster, leader);
        let replica = |node| cluster.nodes[&node].replica(GROUP).expect("it runs");
        let (old, heir) = (replica(leader), replica(spared).id().0);
        old.raft()
            .trigger()
            .transfer_leader(heir)
            .await
            .expect("it runs");
        sleep(2 * ROUND).await;
        assert_eq!(cluster.leader(GROUP), Some(spared));
    });
}

/// P2: the group commits without the leader's disk, and there is no master here to transfer the leadership.
#[test]
fn a_leader_with_a_stalled_disk_stops_its_heartbeats() {
    once(async || {
        let (cluster, leader) = level(8).await;
        cluster.fabric.stall_disk(&name(leader));
        cluster.put(1, 1, Bytes::new()).await;
        sleep(Duration::from_secs(4)).await;
        assert_ne!(cluster.leader(GROUP), Some(leader), "it still leads");
        cluster.fabric.resume_disk(&name(leader));
        cluster.converge().await;
    });
}
