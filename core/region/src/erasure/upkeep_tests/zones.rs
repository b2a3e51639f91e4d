//! Repair and drains keep blocks readable without any one zone, and restore that where it was lost.

use alloc::format;
use alloc::string::ToString as _;

use bytes::Bytes;
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::request::DataOp;
use polyfs_schema::shard_health::HolderState::{Draining, Full, Gone, Unreachable, Up};
use polyfs_schema::snapshot::{Era, VolumeEra};

use super::upkeep::{CHUNKS, Upkeep, holder};
use crate::erasure::Priority;
use crate::erasure::roster::{AWAY_GRACE, GONE_GRACE, mix};
use crate::world::name;

/// Adds a node in each zone, which is one letter.
fn join(upkeep: &mut Upkeep, zones: &str) {
    for zone in zones.chars() {
        let node = NodeId(upkeep.plan.nodes.len() as u64 + 1);
        upkeep.plan.nodes.insert(node, holder(&zone.to_string()));
    }
}

/// Blocks that were sealed on the `first` nodes, before the `later` ones joined.
fn sealed(first: &str, later: &str) -> Upkeep {
    let mut upkeep = Upkeep::new(0);
    join(&mut upkeep, first);
    upkeep.run(20);
    join(&mut upkeep, later);
    upkeep
}

/// Every block is complete, and has its shards in these zones.
#[track_caller]
fn assert_zones(upkeep: &Upkeep, zones: &str) {
    assert_eq!(upkeep.zones(), [zones; 3], "wrong spread over zones");
    assert_eq!(upkeep.health(), [(zones.len(), zones.len()); 3]);
}

#[test]
fn a_block_is_narrowed_rather_than_get_a_third_shard_in_a_zone() {
    for state in [Gone, Draining] {
        let mut upkeep = sealed("aabbcc", "a");
        upkeep.set(6, state);
        upkeep.run(5);
        assert_zones(&upkeep, "aabbc");
    }
}

#[test]
fn a_lost_shard_is_rebuilt_anywhere_and_moves_when_a_better_node_is_back() {
    for state in [Unreachable, Full] {
        let mut upkeep = sealed("aabbcc", "ac");
        upkeep.set(8, state);
        upkeep.set(6, Gone);
        upkeep.run(5);
        assert_zones(&upkeep, "aaabbc");
        upkeep.run(GONE_GRACE.as_secs() + 5);
        assert_zones(&upkeep, "aaabbc");
        upkeep.set(8, Up);
        upkeep.run(5);
        assert_zones(&upkeep, "aabbcc");
    }
}

#[test]
fn a_drain_waits_a_while_for_a_better_node() {
    for (seconds, expected) in [
        (AWAY_GRACE.as_secs() - 5, "aabbcc"),
        (AWAY_GRACE.as_secs() + 5, "aaabbc"),
    ] {
        let mut upkeep = sealed("aabbcc", "ac");
        upkeep.set(8, Unreachable);
        upkeep.set(6, Draining);
        upkeep.run(seconds);
        assert_eq!(upkeep.zones(), [expected; 3]);
        upkeep.set(8, Up);
        upkeep.run(5);
        assert_zones(&upkeep, "aabbcc");
    }
}

#[test]
fn shards_return_to_a_zone_after_its_outage() {
    let mut upkeep = sealed("aabbcc", "ab");
    (5..=6).for_each(|node| upkeep.set(node, Gone));
    upkeep.run(GONE_GRACE.as_secs() + 5);
    assert_zones(&upkeep, "aaabbb");
    (5..=6).for_each(|node| upkeep.set(node, Up));
    upkeep.run(5);
    assert_zones(&upkeep, "aabbcc");
}

#[test]
fn a_new_zone_narrows_blocks_only_if_no_second_node_follows() {
    for (second, expected) in [("c", "aabbcc"), ("", "aabbc")] {
        let mut upkeep = sealed("aaabbb", "c");
        upkeep.run(GONE_GRACE.as_secs() - 5);
        assert_eq!(upkeep.health(), [(6, 6); 3]);
        join(&mut upkeep, second);
        upkeep.run(10);
        assert_zones(&upkeep, expected);
    }
}

#[test]
fn no_block_is_narrowed_while_a_node_is_full() {
    let mut upkeep = sealed("aabbcc", "ab");
    upkeep.set(8, Full);
    upkeep.set(6, Gone);
    upkeep.run(GONE_GRACE.as_secs() + 5);
    assert_zones(&upkeep, "aaabbc");
    upkeep.set(8, Up);
    upkeep.run(5);
    assert_zones(&upkeep, "aabbc");
}

#[test]
fn a_snapshots_block_stays_sealed_and_waits_for_a_node_in_another_zone() {
    for state in [Gone, Draining] {
        let mut upkeep = sealed("aabbcc", "a");
        let (volume, era) = (VolumeId::DEFAULT, Era::default());
        let eras = [VolumeEra { volume, era }.next()];
        upkeep.apply(
            DataOp::delete((0..CHUNKS).map(name).collect(), &eras),
            Bytes::new(),
        );
        upkeep.set(6, state);
        upkeep.run(GONE_GRACE.as_secs() + 60);
        assert_zones(&upkeep, "aaabbc");
        join(&mut upkeep, "c");
        upkeep.run(10);
        assert_zones(&upkeep, "aabbcc");
    }
}

#[test]
fn shards_move_when_a_node_changes_its_zone_but_not_ahead_of_repairs() {
    let mut upkeep = sealed("aabbcc", "c");
    upkeep.run(5);
    upkeep.plan.nodes.insert(NodeId(6), holder("a"));
    upkeep.update_roster();
    assert!(!upkeep.scan().is_empty());
    assert_eq!(upkeep.priority(), Some(Priority::Routine));
    upkeep.run(5);
    assert_zones(&upkeep, "aabbcc");
    join(&mut upkeep, "c");
    upkeep.set(5, Gone);
    upkeep.update_roster();
    upkeep.scan();
    assert_eq!(upkeep.priority(), Some(Priority::Repair));
}

#[test]
fn after_random_changes_no_zone_is_crowded_and_the_log_rests() {
    for seed in polyfs_seeds::wanted(0..20) {
        let mut upkeep = sealed(
            ["aaabbb", "aabbcc", "aaaabc"][usize::try_from(seed % 3).unwrap()],
            "abc",
        );
        for step in 0..8 {
            let random = |bound: u64| mix(mix(seed, step), bound) % bound;
            // The last three nodes stay, so three zones remain.
            let node = 1 + random(6);
            let state =
                [Up, Full, Unreachable, Draining, Gone][usize::try_from(random(5)).unwrap()];
            let others = upkeep
                .plan
                .nodes
                .values()
                .filter(|it| it.state != Up)
                .count();
            upkeep.set(node, if others < 2 { state } else { Up });
            upkeep.run(random(400));
        }
        for it in upkeep
            .plan
            .nodes
            .values_mut()
            .filter(|it| matches!(it.state, Full | Unreachable))
        {
            it.state = Up;
        }
        upkeep.run(GONE_GRACE.as_secs() + 60);
        let (zones, entries) = (upkeep.zones(), upkeep.entries);
        let context = format!("seed {seed}: {zones:?}, {:?}", upkeep.health());
        assert_eq!(zones.len(), 3, "{context}");
        assert!(
            zones
                .iter()
                .all(|it| ["aaa", "bbb", "ccc"].iter().all(|zone| !it.contains(zone))),
            "{context}"
        );
        assert!(
            upkeep.health().iter().all(|(good, width)| good == width),
            "{context}"
        );
        upkeep.run(60);
        assert_eq!(upkeep.entries, entries, "{context}");
    }
}
