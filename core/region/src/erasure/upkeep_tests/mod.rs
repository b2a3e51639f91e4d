//! Placement, sealing and repair, with the real state machine.

mod upkeep;
mod zones;

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::ids::{GroupId, NodeId, VolumeId};
use polyfs_schema::request::DataOp;
use polyfs_schema::shard_health::HolderState::{Draining, Full, Gone, Unreachable, Up};
use polyfs_schema::shard_health::{Holder, SealPlan};
use polyfs_schema::snapshot::{Era, VolumeEra};
use polyfs_schema::time::Instant;

use self::upkeep::{CHUNKS, Upkeep, holder};
use super::roster::{AWAY_GRACE, GONE_GRACE, mix};
use super::{Outcome, Pacer, Roster, Schedule, Task};
use crate::world::name;

/// The holders of 64 batches, as indexes into `holders`.
fn placements(holders: &[Holder]) -> Vec<Vec<usize>> {
    let (mut roster, nodes) = (
        Roster::default(),
        (0..).map(NodeId).zip(holders.iter().cloned()).collect(),
    );
    roster.update(
        Instant(0),
        Arc::new(SealPlan {
            nodes,
            ..SealPlan::default()
        }),
    );
    let all = (0..64).map(|random| roster.place(GroupId(1), random).unwrap().nodes);
    all.map(|nodes| {
        nodes
            .iter()
            .map(|it| usize::try_from(it.0).unwrap())
            .collect()
    })
    .collect()
}

#[test]
fn shards_spread_over_zones() {
    for (zones, most) in [
        ("a a a a a a b b c c", 2),
        ("a a a a a b b b", 3),
        ("a a a b c d e f", 1),
        ("a a a a a a", 6),
    ] {
        let mut holders: Vec<_> = zones.split(' ').map(holder).collect();
        let last = holders.last_mut().unwrap();
        (last.fill_percent, last.is_often_away) = (90, most > 1);
        for nodes in placements(&holders) {
            let in_first = nodes.iter().filter(|it| holders[**it].zone == "a").count();
            assert_eq!(
                (nodes.len(), in_first),
                (6, most),
                "too many shards in one zone: {zones}"
            );
        }
    }
}

#[test]
fn uneven_zones_narrow_blocks() {
    for (zones, width) in [("a a a a b c", 4), ("a a a b b c", 5), ("a a a b c d", 5)] {
        let holders: Vec<_> = zones.split(' ').map(holder).collect();
        for nodes in placements(&holders) {
            let in_first = nodes.iter().filter(|it| holders[**it].zone == "a").count();
            assert_eq!((nodes.len(), in_first), (width, 2), "{zones}");
        }
    }
}

#[test]
fn sealing_waits_for_the_only_node_of_a_zone() {
    let mut upkeep = Upkeep::new(8);
    let zones = "a a a a a a b c".split(' ').map(holder);
    upkeep.plan.nodes = (1..).map(NodeId).zip(zones).collect();
    upkeep.plan.nodes.get_mut(&NodeId(8)).unwrap().state = Unreachable;
    upkeep.run(60);
    assert_eq!(upkeep.health(), []);
    upkeep.plan.nodes.insert(NodeId(8), holder("c"));
    upkeep.run(20);
    assert_eq!(upkeep.health(), [(4, 4); 3]);
}

#[test]
fn emptier_and_steadier_nodes_share_the_shards() {
    let mut holders = vec![holder(""); 10];
    (holders[0].fill_percent, holders[1].is_often_away) = (20, true);
    let all = placements(&holders);
    assert_eq!(BTreeSet::from_iter(all.concat()), (2..10).collect());
    assert_eq!(
        BTreeSet::from_iter(all.iter().map(|it| it[0])).len(),
        8,
        "data shards rotate"
    );
    assert!(BTreeSet::from_iter(all.iter().map(BTreeSet::from_iter)).len() <= 8);
}

#[test]
fn the_width_follows_the_number_of_nodes() {
    assert_eq!(Upkeep::sealed(3).health(), []);
    for (nodes, width) in [(4, 4), (5, 5), (6, 6), (9, 6)] {
        assert_eq!(Upkeep::sealed(nodes).health(), [(width, width); 3]);
    }
    let mut upkeep = Upkeep::new(6);
    upkeep.set(1, Unreachable);
    upkeep.run(AWAY_GRACE.as_secs() - 5);
    assert_eq!(upkeep.health(), []);
    upkeep.run(10);
    assert_eq!(upkeep.health(), [(5, 5); 3]);
}

#[test]
fn only_cold_chunks_of_chosen_volumes_are_sealed() {
    let mut upkeep = Upkeep::new(4);
    upkeep.run(8);
    upkeep.write(0);
    upkeep.run(9);
    assert_eq!(upkeep.health().len(), 2, "a warm chunk was sealed");
    upkeep.plan.policies = [(VolumeId(9), Duration::ZERO)].into();
    upkeep.stored.pop_first();
    upkeep.run(60);
    assert_eq!(
        upkeep.health(),
        [(4, 4); 2],
        "without the option, blocks stay and are repaired"
    );
}

#[test]
fn a_new_leader_cancels_abandoned_attempts() {
    let mut upkeep = Upkeep::new(4);
    upkeep.puts_fail = true;
    upkeep.run(300);
    assert!(
        upkeep.entries < 80,
        "{} entries without backoff",
        upkeep.entries
    );
    upkeep.plan.policies.clear();
    upkeep.schedule = Schedule::default();
    upkeep.run(2);
    assert_eq!(upkeep.health(), []);
}

#[test]
fn missing_shards_are_reported_and_the_weakest_block_goes_first() {
    let mut upkeep = Upkeep::sealed(6);
    upkeep.puts_fail = true;
    upkeep
        .stored
        .retain(|id, _| u64::from(id.index) > id.chunk.number);
    upkeep.run(40);
    let stripes = &upkeep.report.as_ref().unwrap().stripes;
    let left = BTreeSet::from_iter(stripes.keys().map(|it| it.holders.len()));
    assert_eq!(left, [3, 4, 5].into(), "the report counts a missing shard");
    let Some(Task::Replace(blocks)) = upkeep.scan().pop() else {
        panic!("no repair");
    };
    assert_eq!(
        Vec::from_iter(blocks.iter().map(|it| it.0.chunk)),
        [name(1), name(0)]
    );
}

#[test]
fn repair_waits_for_a_replacement_before_it_narrows_blocks() {
    let mut upkeep = Upkeep::sealed(6);
    upkeep.set(1, Gone);
    upkeep.set(2, Gone);
    upkeep.run(60);
    assert_eq!(upkeep.health(), [(4, 6); 3]);
    upkeep.set(7, Up);
    upkeep.run(5);
    assert_eq!(upkeep.health(), [(5, 6); 3]);
    upkeep.run(GONE_GRACE.as_secs());
    assert_eq!(upkeep.health(), [(5, 5); 3]);
}

#[test]
fn a_drain_without_a_spare_node_rewrites_blocks() {
    let mut upkeep = Upkeep::sealed(6);
    upkeep.set(6, Draining);
    upkeep.set(1, Unreachable);
    upkeep.run(60);
    assert_eq!(upkeep.health(), [(4, 6); 3], "a restart narrows no block");
    upkeep.set(1, Up);
    for (node, expected) in [(6, vec![(5, 5); 3]), (5, vec![(4, 4); 3]), (4, vec![])] {
        upkeep.set(node, Draining);
        upkeep.run(3);
        assert_eq!(upkeep.health(), expected);
        let report = upkeep.report.as_ref().unwrap();
        assert!(
            report.avoided.contains(&NodeId(node)) && !report.shards.contains_key(&NodeId(node))
        );
    }
}

#[test]
fn blocks_of_snapshots_are_drained_too() {
    let mut upkeep = Upkeep::sealed(4);
    let era = VolumeEra {
        volume: VolumeId::DEFAULT,
        era: Era::default(),
    }
    .next();
    upkeep.apply(
        DataOp::delete((0..CHUNKS).map(name).collect(), &[era]),
        Bytes::new(),
    );
    upkeep.set(1, Draining);
    upkeep.set(5, Up);
    upkeep.run(5);
    assert_eq!(upkeep.health(), [(4, 4); 3]);
    upkeep.set(2, Draining);
    upkeep.run(5);
    assert_eq!((upkeep.health(), upkeep.scan()), (vec![], vec![]));
}

#[test]
fn redundancy_returns_after_random_faults_and_the_log_then_rests() {
    for seed in polyfs_seeds::wanted(0..40) {
        let mut upkeep = Upkeep::sealed(4 + seed % 5);
        for round in 0..4 {
            let (before, mut losses) = (upkeep.plan.nodes.len() as u64, 0);
            for step in 0..12 {
                let random = |bound: u64| mix(mix(seed, round * 12 + step), bound) % bound;
                let node = 1 + random(1009) % before;
                let stays = !matches!(upkeep.plan.nodes[&NodeId(node)].state, Gone | Draining);
                match random(9) {
                    0 => upkeep.write(random(CHUNKS)),
                    1 => upkeep.schedule = Schedule::default(),
                    2 => upkeep.puts_fail ^= true,
                    3 if stays => upkeep.set(node, Unreachable),
                    4 if stays => upkeep.set(node, Full),
                    5 if stays => upkeep.set(node, Draining),
                    kind @ (6 | 7) if losses < 2 => {
                        losses += 1;
                        upkeep.stored.retain(|_, it| it.0 != node);
                        if kind == 7 {
                            upkeep.set(node, Gone);
                        }
                    }
                    _ => upkeep.run(random(20)),
                }
            }
            upkeep.puts_fail = false;
            for it in upkeep
                .plan
                .nodes
                .values_mut()
                .filter(|it| matches!(it.state, Full | Unreachable))
            {
                it.state = Up;
            }
            while upkeep
                .plan
                .nodes
                .values()
                .filter(|it| it.state == Up)
                .count()
                < 6
            {
                upkeep.set(upkeep.plan.nodes.len() as u64 + 1, Up);
            }
            upkeep.run(60);
            let (health, entries) = (upkeep.health(), upkeep.entries);
            let complete = health.iter().filter(|(good, width)| good == width).count();
            assert_eq!(
                complete, 3,
                "seed {seed}: redundancy did not return: {health:?}"
            );
            upkeep.run(60);
            assert_eq!(
                upkeep.entries, entries,
                "seed {seed}: an idle region logged entries"
            );
        }
    }
}

#[test]
fn batches_follow_the_speed_of_the_link() {
    let mut pacer = Pacer::default();
    for (block_ms, expected) in [(10, 16), (1200, 2), (9000, 1), (10, 16)] {
        for _ in 0..6 {
            let elapsed = Duration::from_millis(block_ms * pacer.batch() as u64);
            pacer.finished(pacer.batch(), Outcome::Progressed, elapsed);
        }
        assert_eq!(pacer.batch(), expected);
    }
}

#[test]
fn chunks_marked_by_a_wrong_clock_are_sealed() {
    let mut upkeep = Upkeep::new(4);
    let real = upkeep.now.wall;
    upkeep.now.wall = real + Duration::from_secs(365 * 86_400);
    upkeep.run(5);
    assert_eq!(upkeep.health(), []);
    upkeep.now.wall = real;
    upkeep.run(30);
    assert_eq!(upkeep.health().len(), 3, "sealing waits for a year");
}
