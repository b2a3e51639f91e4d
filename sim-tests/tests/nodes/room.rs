//! A log with little room: whatever is written how fast, no replica stops for it (P10).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use polyfs_node::runtime::Lane;
use polyfs_schema::ids::GroupId;
use polyfs_schema::request::Space;
use polyfs_store::disk::Dir as _;
use polyfs_store::wal::LogConfig;

use crate::support::world::*;
use crate::support::{each, once, seeds};

/// Sixteen segments of a quarter of a mebibyte: four mebibytes are full soon.
fn small() -> LogConfig {
    LogConfig {
        segment_bytes: 256 << 10,
        segments_initial: 2,
        batch_bytes_max: 128 << 10,
        cache_bytes_max: 256 << 10,
        ..LogConfig::default()
    }
}

fn all_run(world: &World) {
    for node in world.nodes.values() {
        let status = node.status();
        assert_eq!(status.failure, None, "seed {}", world.seed);
        for replica in status.replicas {
            let group = replica.group;
            assert!(replica.running, "seed {}: {group} stopped", world.seed);
        }
    }
}

#[test]
fn a_full_log_delays_a_busy_group_and_stops_nobody() {
    // In 15 a node died whose log said that more was committed than it held. In 4 a follower was to apply more than
    // its log had room for, and made none meanwhile.
    each(seeds(2..5).chain([15]), async |seed| {
        let mut world = World::with_log(seed, small()).await;
        // Six groups that are written once, in what will be the oldest segment, and then hardly ever.
        for quiet in 20..26 {
            world.found(GroupId(quiet), Space::Meta).await;
        }
        let mut key = 0;
        for round in 0..6 {
            // More at once than the whole log holds.
            let payload = Bytes::from(vec![7; 60_000]);
            let puts = (key..key + 120).map(|key| world.put(key, key * 3, payload.clone()));
            futures::future::join_all(puts).await;
            key += 120;
            all_run(&world);
            if round % 2 == 1 {
                let node = 1 + (seed + round) % NODES;
                world.kill(node).await;
                world.start(node).await;
            }
        }
        for key in (0..key).step_by(37) {
            assert_eq!(world.get(key).await, Some(key * 3), "seed {seed}");
        }
        world.converge().await;
        all_run(&world);
    });
}

/// No other disk acknowledges for it what its own has no room for yet.
#[test]
fn a_lone_voter_takes_more_at_once_than_the_log_holds() {
    once(async {
        let world = World::with_log(8, small()).await;
        world.put(0, 0, Bytes::new()).await;
        let leader = world.leader().expect("it took a write");
        let replica = world.nodes[&leader].replica(GROUP).expect("it leads");
        let alone = BTreeSet::from([replica.id().0]);
        let changed = replica.raft().change_membership(alone, true).await;
        changed.expect("the others are there");
        let payload = Bytes::from(vec![7; 60_000]);
        let puts = (1..=120).map(|key| world.put(key, key, payload.clone()));
        let all = futures::future::join_all(puts);
        let ended = tokio::time::timeout(Duration::from_secs(30), all).await;
        assert!(ended.is_ok(), "room is never made");
        all_run(&world);
    });
}

/// Tens of megabytes of zeros are written and synced for one.
#[test]
fn batches_do_not_wait_for_a_segment_that_is_made() {
    once(async {
        let world = World::with_log(7, small()).await;
        world.put(0, 0, Bytes::new()).await;
        for node in 1..=NODES {
            world.fabric.stop_lane(&name(node), Lane::Read);
        }
        let fill_one = async {
            for key in 1..8 {
                world.put(key, key, Bytes::from(vec![7; 50_000])).await;
            }
        };
        let filled = tokio::time::timeout(Duration::from_secs(1), fill_one).await;
        assert!(filled.is_ok(), "a batch waited");
    });
}

/// Its leader needs room, and offers it a snapshot of what it was sent already.
#[test]
fn a_follower_that_was_sent_more_than_its_log_holds_catches_up() {
    each(seeds(1..4), async |seed| {
        let world = World::with_log(seed, small()).await;
        world.put(0, 0, Bytes::new()).await;
        world.converge().await;
        let slow = name(1 + world.leader().expect("it took a write") % NODES);
        world.fabric.stop_disk(&slow);
        let payload = Bytes::from(vec![7; 60_000]);
        let puts = (1..=80).map(|key| world.put(key, key, payload.clone()));
        futures::future::join_all(puts).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        world.fabric.let_disk_go_on(&slow);
        world.converge().await;
        all_run(&world);
    });
}

/// Each segment that is made costs the disk as much as one that is written, and every start reads it.
#[test]
fn a_log_goes_round_in_as_few_segments_as_its_load_needs() {
    once(async {
        let world = World::with_log(9, small()).await;
        world.found(GroupId(20), Space::Meta).await;
        // A segment in some ten seconds, and more than twenty of them.
        for key in 0..240 {
            world.put(key % 4, key, Bytes::from(vec![7; 20_000])).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        for (node, dir) in &world.dirs {
            let names = dir.list().expect("its disk is well");
            let segments = names.iter().filter(|name| name.starts_with("log-")).count();
            assert!(segments <= 4, "node {node} has {segments} segments");
        }
        world.converge().await;
    });
}
