//! Placement, sealing and repair, with the real state machine.

mod world;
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

use self::world::{CHUNKS, World, holder, name};
use super::roster::{AWAY_GRACE, GONE_GRACE, mix};
use super::{Outcome, Pacer, Roster, Schedule, Task};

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
    let mut world = World::new(8);
    let zones = "a a a a a a b c".split(' ').map(holder);
    world.plan.nodes = (1..).map(NodeId).zip(zones).collect();
    world.plan.nodes.get_mut(&NodeId(8)).unwrap().state = Unreachable;
    world.run(60);
    assert_eq!(world.health(), []);
    world.plan.nodes.insert(NodeId(8), holder("c"));
    world.run(20);
    assert_eq!(world.health(), [(4, 4); 3]);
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
    assert_eq!(World::sealed(3).health(), []);
    for (nodes, width) in [(4, 4), (5, 5), (6, 6), (9, 6)] {
        assert_eq!(World::sealed(nodes).health(), [(width, width); 3]);
    }
    let mut world = World::new(6);
    world.set(1, Unreachable);
    world.run(AWAY_GRACE.as_secs() - 5);
    assert_eq!(world.health(), []);
    world.run(10);
    assert_eq!(world.health(), [(5, 5); 3]);
}

#[test]
fn only_cold_chunks_of_chosen_volumes_are_sealed() {
    let mut world = World::new(4);
    world.run(8);
    world.write(0);
    world.run(9);
    assert_eq!(world.health().len(), 2, "a warm chunk was sealed");
    world.plan.policies = [(VolumeId(9), Duration::ZERO)].into();
    world.stored.pop_first();
    world.run(60);
    assert_eq!(
        world.health(),
        [(4, 4); 2],
        "without the option, blocks stay and are repaired"
    );
}

#[test]
fn a_new_leader_cancels_abandoned_attempts() {
    let mut world = World::new(4);
    world.puts_fail = true;
    world.run(300);
    assert!(
        world.entries < 80,
        "{} entries without backoff",
        world.entries
    );
    world.plan.policies.clear();
    world.schedule = Schedule::default();
    world.run(2);
    assert_eq!(world.health(), []);
}

#[test]
fn missing_shards_are_reported_and_the_weakest_block_goes_first() {
    let mut world = World::sealed(6);
    world.puts_fail = true;
    world
        .stored
        .retain(|id, _| u64::from(id.index) > id.chunk.number);
    world.run(40);
    let stripes = &world.report.as_ref().unwrap().stripes;
    let left = BTreeSet::from_iter(stripes.keys().map(|it| it.holders.len()));
    assert_eq!(left, [3, 4, 5].into(), "the report counts a missing shard");
    let Some(Task::Replace(blocks)) = world.scan().pop() else {
        panic!("no repair");
    };
    assert_eq!(
        Vec::from_iter(blocks.iter().map(|it| it.0.chunk)),
        [name(1), name(0)]
    );
}

#[test]
fn repair_waits_for_a_replacement_before_it_narrows_blocks() {
    let mut world = World::sealed(6);
    world.set(1, Gone);
    world.set(2, Gone);
    world.run(60);
    assert_eq!(world.health(), [(4, 6); 3]);
    world.set(7, Up);
    world.run(5);
    assert_eq!(world.health(), [(5, 6); 3]);
    world.run(GONE_GRACE.as_secs());
    assert_eq!(world.health(), [(5, 5); 3]);
}

#[test]
fn a_drain_without_a_spare_node_rewrites_blocks() {
    let mut world = World::sealed(6);
    world.set(6, Draining);
    world.set(1, Unreachable);
    world.run(60);
    assert_eq!(world.health(), [(4, 6); 3], "a restart narrows no block");
    world.set(1, Up);
    for (node, expected) in [(6, vec![(5, 5); 3]), (5, vec![(4, 4); 3]), (4, vec![])] {
        world.set(node, Draining);
        world.run(3);
        assert_eq!(world.health(), expected);
        let report = world.report.as_ref().unwrap();
        assert!(
            report.avoided.contains(&NodeId(node)) && !report.shards.contains_key(&NodeId(node))
        );
    }
}

#[test]
fn blocks_of_snapshots_are_drained_too() {
    let mut world = World::sealed(4);
    let era = VolumeEra {
        volume: VolumeId::DEFAULT,
        era: Era::default(),
    }
    .next();
    world.apply(
        DataOp::delete((0..CHUNKS).map(name).collect(), &[era]),
        Bytes::new(),
    );
    world.set(1, Draining);
    world.set(5, Up);
    world.run(5);
    assert_eq!(world.health(), [(4, 4); 3]);
    world.set(2, Draining);
    world.run(5);
    assert_eq!((world.health(), world.scan()), (vec![], vec![]));
}

#[test]
fn redundancy_returns_after_random_faults_and_the_log_then_rests() {
    for seed in polyfs_seeds::wanted(0..40) {
        let mut world = World::sealed(4 + seed % 5);
        for round in 0..4 {
            let (before, mut losses) = (world.plan.nodes.len() as u64, 0);
            for step in 0..12 {
                let random = |bound: u64| mix(mix(seed, round * 12 + step), bound) % bound;
                let node = 1 + random(1009) % before;
                let stays = !matches!(world.plan.nodes[&NodeId(node)].state, Gone | Draining);
                match random(9) {
                    0 => world.write(random(CHUNKS)),
                    1 => world.schedule = Schedule::default(),
                    2 => world.puts_fail ^= true,
                    3 if stays => world.set(node, Unreachable),
                    4 if stays => world.set(node, Full),
                    5 if stays => world.set(node, Draining),
                    kind @ (6 | 7) if losses < 2 => {
                        losses += 1;
                        world.stored.retain(|_, it| it.0 != node);
                        if kind == 7 {
                            world.set(node, Gone);
                        }
                    }
                    _ => world.run(random(20)),
                }
            }
            world.puts_fail = false;
            for it in world
                .plan
                .nodes
                .values_mut()
                .filter(|it| matches!(it.state, Full | Unreachable))
            {
                it.state = Up;
            }
            while world
                .plan
                .nodes
                .values()
                .filter(|it| it.state == Up)
                .count()
                < 6
            {
                world.set(world.plan.nodes.len() as u64 + 1, Up);
            }
            world.run(60);
            let (health, entries) = (world.health(), world.entries);
            let complete = health.iter().filter(|(good, width)| good == width).count();
            assert_eq!(
                complete, 3,
                "seed {seed}: redundancy did not return: {health:?}"
            );
            world.run(60);
            assert_eq!(
                world.entries, entries,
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
    let mut world = World::new(4);
    let real = world.now.wall;
    world.now.wall = real + Duration::from_secs(365 * 86_400);
    world.run(5);
    assert_eq!(world.health(), []);
    world.now.wall = real;
    world.run(30);
    assert_eq!(world.health().len(), 3, "sealing waits for a year");
}
