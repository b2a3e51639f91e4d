//! Much file data at once: it goes to a majority first, and that costs nothing but time when a node fails meanwhile.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use openraft_rt::watch::WatchReceiver as _;
use polyfs_schema::limits::{BACKLOG_WAIT_MAX, RAFT_HEARTBEAT};
use tokio::time::{Instant, sleep};

use crate::support::world::{GROUP, NODES, World, name};
use crate::support::{each, once, seeds};

const CHUNKS: u64 = 8;
/// For a round of messages and syncs.
const ROUND: Duration = Duration::from_millis(50);

/// A world whose replicas are level, and its leader.
async fn level(seed: u64) -> (World, u64) {
    let world = World::new(seed).await;
    world.put(0, 0, Bytes::new()).await;
    world.converge().await;
    sleep(ROUND).await;
    let leader = world.leader().expect("somebody took the write");
    (world, leader)
}

/// Writes the same chunks each time; how long it took.
async fn burst(world: &World, fill: u8) -> Duration {
    let (begun, chunk) = (Instant::now(), Bytes::from(vec![fill; 1 << 20]));
    join_all((0..CHUNKS).map(|key| world.put(key, fill.into(), chunk.clone()))).await;
    begun.elapsed()
}

/// The last index that a node's log has purged, and the last that it has.
fn log_of(world: &World, node: u64) -> (Option<u64>, Option<u64>) {
    let replica = world.nodes[&node].replica(GROUP).expect("it runs");
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    (metrics.purged.map(|id| id.index()), metrics.last_log_index)
}

/// The follower that has all that its leader has, and the one that has not.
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
fn a_burst_goes_to_a_majority_first_and_then_to_all() {
    once(async {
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
fn a_burst_goes_on_when_the_follower_that_is_relied_on_stands_still() {
    once(async {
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
fn the_next_leader_has_what_was_held_back() {
    each(seeds(3..6), async |seed| {
        let (mut world, leader) = level(seed).await;
        // What is overwritten only the logs hold, so they want to be shortened.
        for fill in 1..=5 {
            burst(&world, fill).await;
        }
        sleep(ROUND).await;
        let (relied_on, spared) = relied_on_and_spared(&world, leader);
        // Until there have been some checkpoints, whenever the election would have been.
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
    once(async {
        let (world, leader) = level(6).await;
        let free = || world.nodes[&leader].room().free;
        let before = free();
        world.fabric.stop_disk(&name(leader));
        let goes_on = async {
            sleep(2 * RAFT_HEARTBEAT).await;
            world.fabric.let_disk_go_on(&name(leader));
        };
        join(burst(&world, 1), goes_on).await;
        sleep(2 * RAFT_HEARTBEAT).await;
        assert_eq!((before - free()) >> 20, CHUNKS, "mebibytes taken");
        world.converge().await;
    });
}

#[test]
fn a_spared_follower_that_is_to_lead_is_sent_everything() {
    once(async {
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

/// P2: its group commits without its disk. Here no master is there to take the lead from it.
#[test]
fn a_leader_whose_disk_stands_still_falls_silent() {
    once(async {
        let (world, leader) = level(8).await;
        world.fabric.stop_disk(&name(leader));
        world.put(1, 1, Bytes::new()).await;
        sleep(Duration::from_secs(4)).await;
        assert_ne!(world.leader(), Some(leader), "it still leads");
        world.fabric.let_disk_go_on(&name(leader));
        world.converge().await;
    });
}
