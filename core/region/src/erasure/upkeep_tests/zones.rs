//! Repair and drains keep blocks readable without any one zone, and restore that where it was lost.

use alloc::format;
use alloc::string::ToString as _;

use bytes::Bytes;
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::request::DataOp;
use polyfs_schema::shard_health::HolderState::{Draining, Full, Gone, Unreachable, Up};
use polyfs_schema::snapshot::{Era, VolumeEra};

use super::world::{CHUNKS, World, holder, name};
use crate::erasure::Priority;
use crate::erasure::roster::{AWAY_GRACE, GONE_GRACE, mix};

/// Adds a node in each zone, which is one letter.
fn join(world: &mut World, zones: &str) {
    for zone in zones.chars() {
        let node = NodeId(world.plan.nodes.len() as u64 + 1);
        world.plan.nodes.insert(node, holder(&zone.to_string()));
    }
}

/// Blocks that were sealed on the `first` nodes, before the `later` ones joined.
fn sealed(first: &str, later: &str) -> World {
    let mut world = World::new(0);
    join(&mut world, first);
    world.run(20);
    join(&mut world, later);
    world
}

/// Every block is complete, and has its shards in these zones.
#[track_caller]
fn assert_zones(world: &World, zones: &str) {
    assert_eq!(world.zones(), [zones; 3], "wrong spread over zones");
    assert_eq!(world.health(), [(zones.len(), zones.len()); 3]);
}

#[test]
fn a_block_is_narrowed_rather_than_get_a_third_shard_in_a_zone() {
    for state in [Gone, Draining] {
        let mut world = sealed("aabbcc", "a");
        world.set(6, state);
        world.run(5);
        assert_zones(&world, "aabbc");
    }
}

#[test]
fn a_lost_shard_is_rebuilt_anywhere_and_moves_when_a_better_node_is_back() {
    for state in [Unreachable, Full] {
        let mut world = sealed("aabbcc", "ac");
        world.set(8, state);
        world.set(6, Gone);
        world.run(5);
        assert_zones(&world, "aaabbc");
        world.run(GONE_GRACE.as_secs() + 5);
        assert_zones(&world, "aaabbc");
        world.set(8, Up);
        world.run(5);
        assert_zones(&world, "aabbcc");
    }
}

#[test]
fn a_drain_waits_a_while_for_a_better_node() {
    for (seconds, expected) in [
        (AWAY_GRACE.as_secs() - 5, "aabbcc"),
        (AWAY_GRACE.as_secs() + 5, "aaabbc"),
    ] {
        let mut world = sealed("aabbcc", "ac");
        world.set(8, Unreachable);
        world.set(6, Draining);
        world.run(seconds);
        assert_eq!(world.zones(), [expected; 3]);
        world.set(8, Up);
        world.run(5);
        assert_zones(&world, "aabbcc");
    }
}

#[test]
fn shards_return_to_a_zone_after_its_outage() {
    let mut world = sealed("aabbcc", "ab");
    (5..=6).for_each(|node| world.set(node, Gone));
    world.run(GONE_GRACE.as_secs() + 5);
    assert_zones(&world, "aaabbb");
    (5..=6).for_each(|node| world.set(node, Up));
    world.run(5);
    assert_zones(&world, "aabbcc");
}

#[test]
fn a_new_zone_narrows_blocks_only_if_no_second_node_follows() {
    for (second, expected) in [("c", "aabbcc"), ("", "aabbc")] {
        let mut world = sealed("aaabbb", "c");
        world.run(GONE_GRACE.as_secs() - 5);
        assert_eq!(world.health(), [(6, 6); 3]);
        join(&mut world, second);
        world.run(10);
        assert_zones(&world, expected);
    }
}

#[test]
fn no_block_is_narrowed_while_a_node_is_full() {
    let mut world = sealed("aabbcc", "ab");
    world.set(8, Full);
    world.set(6, Gone);
    world.run(GONE_GRACE.as_secs() + 5);
    assert_zones(&world, "aaabbc");
    world.set(8, Up);
    world.run(5);
    assert_zones(&world, "aabbc");
}

#[test]
fn a_snapshots_block_stays_sealed_and_waits_for_a_node_in_another_zone() {
    for state in [Gone, Draining] {
        let mut world = sealed("aabbcc", "a");
        let (volume, era) = (VolumeId::DEFAULT, Era::default());
        let eras = [VolumeEra { volume, era }.next()];
        world.apply(
            DataOp::delete((0..CHUNKS).map(name).collect(), &eras),
            Bytes::new(),
        );
        world.set(6, state);
        world.run(GONE_GRACE.as_secs() + 60);
        assert_zones(&world, "aaabbc");
        join(&mut world, "c");
        world.run(10);
        assert_zones(&world, "aabbcc");
    }
}

#[test]
fn shards_move_when_a_node_changes_its_zone_but_not_ahead_of_repairs() {
    let mut world = sealed("aabbcc", "c");
    world.run(5);
    world.plan.nodes.insert(NodeId(6), holder("a"));
    world.update_roster();
    assert!(!world.scan().is_empty());
    assert_eq!(world.priority(), Some(Priority::Routine));
    world.run(5);
    assert_zones(&world, "aabbcc");
    join(&mut world, "c");
    world.set(5, Gone);
    world.update_roster();
    world.scan();
    assert_eq!(world.priority(), Some(Priority::Repair));
}

#[test]
fn after_random_changes_no_zone_is_crowded_and_the_log_rests() {
    for seed in polyfs_seeds::wanted(0..20) {
        let mut world = sealed(
            ["aaabbb", "aabbcc", "aaaabc"][usize::try_from(seed % 3).unwrap()],
            "abc",
        );
        for step in 0..8 {
            let random = |bound: u64| mix(mix(seed, step), bound) % bound;
            // The last three nodes stay, so three zones remain.
            let node = 1 + random(6);
            let state =
                [Up, Full, Unreachable, Draining, Gone][usize::try_from(random(5)).unwrap()];
            let others = world
                .plan
                .nodes
                .values()
                .filter(|it| it.state != Up)
                .count();
            world.set(node, if others < 2 { state } else { Up });
            world.run(random(400));
        }
        for it in world
            .plan
            .nodes
            .values_mut()
            .filter(|it| matches!(it.state, Full | Unreachable))
        {
            it.state = Up;
        }
        world.run(GONE_GRACE.as_secs() + 60);
        let (zones, entries) = (world.zones(), world.entries);
        let context = format!("seed {seed}: {zones:?}, {:?}", world.health());
        assert_eq!(zones.len(), 3, "{context}");
        assert!(
            zones
                .iter()
                .all(|it| ["aaa", "bbb", "ccc"].iter().all(|zone| !it.contains(zone))),
            "{context}"
        );
        assert!(
            world.health().iter().all(|(good, width)| good == width),
            "{context}"
        );
        world.run(60);
        assert_eq!(world.entries, entries, "{context}");
    }
}
