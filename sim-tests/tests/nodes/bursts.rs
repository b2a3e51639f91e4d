//! A burst of file data goes to a quorum first. A node failure during the burst costs only time.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use openraft_rt::watch::WatchReceiver as _;
use polyfs_schema::limits::{BACKLOG_WAIT_MAX, RAFT_HEARTBEAT};

use crate::support::time::{Instant, sleep};
use crate::support::world::{GROUP, NODES, World, name};
use crate::support::{each, once, seeds};

const CHUNKS: u64 = 8;
/// Enough for a round of messages and syncs.
const ROUND: Duration = Duration::from_millis(50);

/// A world whose replicas have converged, and its leader.
async fn level(seed: u64) -> (World, u64) {
    let world = World::new(seed).await;
    world.put(0, 0, Bytes::new()).await;
    world.converge().await;
    sleep(ROUND).await;
    let leader = world.leader().expect("somebody took the write");
    (world, leader)
}

/// Writes the same chunks each time, and returns how long that took.
async fn burst(world: &World, fill: u8) -> Duration {
    let (begun, chunk) = (Instant::now(), Bytes::from(vec![fill; 1 << 20]));
    join_all((0..CHUNKS).map(|key| world.put(key, fill.into(), chunk.clone()))).await;
    begun.elapsed()
}

/// The last purged index and the last index of a node's log.
fn log_of(world: &World, node: u64) -> (Option<u64>, Option<u64>) {
    let replica = world.nodes[&node].replica(GROUP).expect("it runs");
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    (metrics.purged.map(|id| id.index()), metrics.last_log_index)
}

/// The follower that is up to date, and the one that lags.
fn relied_on_and_spared(world: &World, leader: u64) -> (u64, u64) {
    let follower = |is_level: bool| {
        let mut followers = (1..=NODES).filter(|node| *node != leader);
        followers.find(|node| (log_of(world, *node).1 == log_of(world, leader).1) == is_level)
    };
    (
        follower(true).expect("a majority has it"),
        follower(false).expect("one is spared"),
    )
}

#[test]
fn a_burst_goes_to_a_quorum_first_and_then_to_all() {
    once(async || {
        let (world, leader) = level(1).await;
        burst(&world, 1).await;
        sleep(ROUND).await;
        let (_, spared) = relied_on_and_spared(&world, leader);
        sleep(BACKLOG_WAIT_MAX).await;
        assert_eq!(log_of(&world, spared).1, log_of(&world, leader).1);
        world.converge().await;
    });
}

#[test]
fn a_burst_continues_when_the_preferred_follower_is_paused() {
    once(async || {
        let (world, leader) = level(2).await;
        burst(&world, 1).await;
        let (relied_on, _) = relied_on_and_spared(&world, leader);
        world.fabric.freeze(&name(relied_on));
        let (first, second) = (burst(&world, 2).await, burst(&world, 3).await);
        assert!(first < RAFT_HEARTBEAT + ROUND, "{first:?}");
        assert!(second < ROUND, "it is not waited for again: {second:?}");
        world.fabric.thaw(&name(relied_on));
        world.converge().await;
    });
}

#[test]
fn the_next_leader_has_the_entries_that_were_held_back() {
    each(seeds(3..6), async |seed| {
        let (mut world, leader) = level(seed).await;
        // Only the logs hold overwritten data, which triggers their compaction.
        for fill in 1..=5 {
            burst(&world, fill).await;
        }
        sleep(ROUND).await;
        let (relied_on, spared) = relied_on_and_spared(&world, leader);
        // Long enough for some checkpoints, whenever the election happens.
        world.fabric.cut(&name(relied_on), &name(spared), true);
        world.kill(leader).await;
        sleep(Duration::from_millis(2_500)).await;
        let (purged, has) = (log_of(&world, relied_on).0, log_of(&world, spared).1);
        assert!(purged <= has, "seed {seed}: it takes a snapshot");
        world.fabric.heal(&name(relied_on), &name(spared));
        for key in 0..CHUNKS {
            assert_eq!(world.get(key).await, Some(5), "seed {seed}");
        }
        world.start(leader).await;
        world.converge().await;
    });
}

#[test]
fn a_payload_that_others_commit_first_is_stored_once() {
    once(async || {
        let (world, leader) = level(6).await;
        let free = || world.nodes[&leader].room().free;
        let before = free();
        world.fabric.stall_disk(&name(leader));
        let goes_on = async {
            sleep(2 * RAFT_HEARTBEAT).await;
            world.fabric.resume_disk(&name(leader));
        };
        join(burst(&world, 1), goes_on).await;
        sleep(2 * RAFT_HEARTBEAT).await;
        assert_eq!((before - free()) >> 20, CHUNKS, "mebibytes taken");
        world.converge().await;
    });
}

#[test]
fn a_deferred_follower_catches_up_before_a_leadership_transfer() {
    once(async || {
        let (world, leader) = level(7).await;
        burst(&world, 1).await;
        let (_, spared) = relied_on_and_spared(&world, leader);
        let replica = |node| world.nodes[&node].replica(GROUP).expect("it runs");
        let (old, heir) = (replica(leader), replica(spared).id().0);
        old.raft()
            .trigger()
            .transfer_leader(heir)
            .await
            .expect("it runs");
        sleep(2 * ROUND).await;
        assert_eq!(world.leader(), Some(spared));
    });
}

/// P2: the group commits without the leader's disk, and there is no master here to transfer the leadership.
#[test]
fn a_leader_with_a_stalled_disk_stops_its_heartbeats() {
    once(async || {
        let (world, leader) = level(8).await;
        world.fabric.stall_disk(&name(leader));
        world.put(1, 1, Bytes::new()).await;
        sleep(Duration::from_secs(4)).await;
        assert_ne!(world.leader(), Some(leader), "it still leads");
        world.fabric.resume_disk(&name(leader));
        world.converge().await;
    });
}
