//! Nodes on slow uplinks, and nodes that are often away.

use super::super::absences::{ABSENCE_KEPT, ABSENCE_MIN};
use super::super::uplinks::RATE_KEPT;
use super::super::*;
use super::elastic::REGION_SIZE;
use super::join;
use super::leaders::{drain, steady};
use super::world::{STEP, World};
use crate::status::ClusterStatus;

const MBIT: u64 = 125_000;

fn steps(time: Duration) -> u64 {
    time.as_secs() / STEP.as_secs()
}

fn notes(world: &World) -> String {
    ClusterStatus::new(
        NodeId(1),
        &world.state,
        &world.controller,
        true,
        world.now().mono,
    )
    .why
    .concat()
}

/// Rises with each change of a leader.
fn terms(world: &World) -> u64 {
    world.groups.values().map(|group| group.term).sum()
}

/// Three nodes with enough regions that leaders and replicas are balanced.
fn balanced(seed: u64) -> World {
    let mut world = steady(seed, 3);
    world.set("region_size", REGION_SIZE);
    world.content(3).bytes = 12 * REGION_SIZE;
    world.run(200);
    assert!(
        world.leads().iter().all(|count| *count >= 4),
        "{:?}",
        world.leads()
    );
    world
}

#[test]
fn leaders_leave_a_slow_uplink_and_return_only_well_after_its_last_report() {
    let mut world = balanced(1);
    world.elastic.uplinks.insert(NodeId(2), 10 * MBIT);
    world.run(250);
    assert_eq!(world.leads()[1], 0);
    assert!(notes(&world).contains("slow uplink on n2 (10.0 Mbit/s)"));
    world.elastic.uplinks.clear();
    world.run(steps(RATE_KEPT) - 10);
    assert_eq!(world.leads()[1], 0, "leaders returned to the slow node");
    world.run(100);
    assert!(world.leads()[1] >= 4, "{:?}", world.leads());
    assert!(!notes(&world).contains("uplink"));
}

#[test]
fn brief_congestion_and_similar_uplinks_move_no_leader() {
    let mut world = balanced(2);
    let before = terms(&world);
    for _ in 0..5 {
        world.elastic.uplinks.insert(NodeId(2), MBIT);
        world.run(100);
        world.elastic.uplinks.clear();
        world.run(10);
    }
    for _ in 0..100 {
        for node in 1..=3 {
            let rate = (6 + world.rng.below(15)) * MBIT;
            world.elastic.uplinks.insert(NodeId(node), rate);
        }
        world.run(3);
    }
    assert_eq!(terms(&world), before);
}

#[test]
fn leaders_come_to_rest_with_any_mix_of_disks_and_uplinks() {
    for seed in polyfs_seeds::wanted(0..20) {
        let mut world = balanced(seed);
        for node in (1..=3).map(NodeId) {
            use polyfs_schema::condition::Fitness::{Healthy, Recovering, Slow, Stalled};
            let (rate, drawn) = (MBIT << world.rng.below(7), world.rng.below(4));
            let fitness = [Healthy, Recovering, Slow, Stalled][usize::try_from(drawn).unwrap()];
            world.elastic.uplinks.insert(node, rate);
            world.elastic.fitness.insert(node, fitness);
        }
        world.run(350);
        let before = terms(&world);
        world.run(100);
        assert_eq!(terms(&world), before, "seed {seed}: leaders keep moving");
    }
}

fn leave(world: &mut World, node: NodeId, time: Duration) {
    world.down.insert(node, world.step + steps(time));
    world.run(steps(time) + 30);
}

/// Each absence is seen by another master.
fn leave_often(world: &mut World, node: NodeId) {
    for _ in 0..3 {
        assert!(!world.state.is_often_away(node));
        world.controller = Controller::new(world.now());
        leave(world, node, ABSENCE_MIN + 10 * STEP);
    }
}

fn replicas_on(world: &World, node: u64) -> usize {
    let regions = world
        .created
        .values()
        .filter(|(group, _)| *group != GroupId::MASTER);
    regions.filter(|(_, at)| at.0 == node).count()
}

#[test]
fn a_node_that_is_often_away_gets_replicas_only_as_a_last_resort() {
    let mut world = steady(3, 3);
    (4..=5).for_each(|node| join(&mut world, node));
    world.run(100);
    leave_often(&mut world, NodeId(4));
    assert!(notes(&world).contains("often away in the last week: n4;"));
    assert_eq!(
        MasterState::from_pieces(world.state.pieces()).as_ref(),
        Some(&world.state)
    );
    drain(&mut world, NodeId(1));
    world.run(300);
    assert_eq!(
        [4, 5].map(|node| replicas_on(&world, node)),
        [0, 4],
        "the absent node was chosen"
    );
    drain(&mut world, NodeId(2));
    world.run(300);
    assert_eq!(replicas_on(&world, 4), 4);
}

#[test]
fn balancing_fills_a_node_only_once_its_absences_have_expired() {
    let mut world = steady(4, 3);
    join(&mut world, 4);
    leave_often(&mut world, NodeId(4));
    world.set("region_size", REGION_SIZE);
    world.content(3).bytes = 12 * REGION_SIZE;
    world.run(300);
    assert_eq!(replicas_on(&world, 4), 0);
    world.step += steps(ABSENCE_KEPT);
    world.controller = Controller::new(world.now());
    world.run(300);
    assert!(world.state.absences.is_empty());
    assert!(replicas_on(&world, 4) > 0);
}

#[test]
fn upgrades_restarts_and_failovers_are_not_absences() {
    let mut world = steady(5, 3);
    for node in (1..=3).map(NodeId) {
        world.elastic.versions.insert(node, "2".into());
        leave(&mut world, node, 2 * ABSENCE_MIN);
        assert!(
            world.state.absences.is_empty(),
            "an upgrade counts as an absence"
        );
        leave(&mut world, node, ABSENCE_MIN / 2);
        // There is no master for a long time.
        world.step += steps(2 * ABSENCE_MIN);
        world.controller = Controller::new(world.now());
        world.run(30);
        assert!(world.state.absences.is_empty());
    }
}
