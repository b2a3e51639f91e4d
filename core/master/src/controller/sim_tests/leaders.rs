//! Leaders that are deposed without knowing it, and transfer targets that never take over.

use super::super::survey::Survey;
use super::super::*;
use super::world::World;
use super::{join, stable};
use crate::events::Topic;

/// The nodes of a group's leader and of its other voters.
pub(super) fn nodes_of(world: &World, group: GroupId) -> (NodeId, Vec<NodeId>) {
    let leader = world.groups[&group].leader.expect("it has a leader");
    let followers = world.voters(group).into_iter().filter(|id| *id != leader);
    let followers = followers.map(|id| world.created[&id].1);
    (world.created[&leader].1, followers.collect())
}

pub(super) fn steady(seed: u64, nodes: u64) -> World {
    let mut world = stable(seed, nodes);
    world.elastic.is_steady = true;
    world.run(20);
    world
}

pub(super) fn drain(world: &mut World, node: NodeId) {
    let draining = true;
    world.state.apply(Entry::SetDraining { node, draining });
}

/// The successor adds a voter and fails together with the master. The next master never hears the successor's claim.
#[test]
fn a_new_master_does_not_believe_a_deposed_leader() {
    let (mut world, group) = (steady(1, 5), GroupId::MASTER);
    let (_, followers) = nodes_of(&world, group);
    world.depose(group, u64::MAX);
    join(&mut world, 6);
    drain(&mut world, followers[0]);
    world.run(200);
    let (successor, followers) = nodes_of(&world, group);
    assert!(followers.contains(&NodeId(6)));
    world.down.insert(successor, u64::MAX);
    drain(&mut world, NodeId(6));
    world.controller = Controller::new(world.now());
    for _ in 0..10 {
        // Heartbeats only: no election reveals a later term.
        world.step += 1;
        world.report();
        assert_eq!(world.broken, None);
    }
    let claim = world.controller.leader(world.now().mono, group);
    assert!(claim.is_some(), "the deposed leader does report");
    let survey = Survey::new(&world.controller, world.now().mono, &world.state, None);
    let surveyed = survey.groups.iter().find(|it| it.id == group);
    assert!(surveyed.expect("the master group exists").leader.is_none());
}

#[test]
fn the_only_reachable_target_of_four_takes_over() {
    for reachable in 0..4 {
        let (mut world, group) = (steady(2, 5), GroupId::MASTER);
        let (leader, mut followers) = nodes_of(&world, group);
        let target = followers.remove(reachable);
        world.elastic.unreached.extend(followers);
        world.elastic.stalled.insert(leader);
        world.run(60);
        assert_eq!(nodes_of(&world, group).0, target);
    }
}

#[test]
fn a_slow_leader_tries_another_target() {
    for unreached in 0..2 {
        let (mut world, group) = (steady(3, 3), GroupId(3));
        let (leader, followers) = nodes_of(&world, group);
        world.elastic.unreached.insert(followers[unreached]);
        world
            .elastic
            .fitness
            .insert(leader, polyfs_schema::condition::Fitness::Slow);
        world.run(150);
        assert_eq!(nodes_of(&world, group).0, followers[1 - unreached]);
    }
}

#[test]
fn a_drain_ends_with_one_target_unreachable_and_the_other_stalled() {
    let (mut world, group) = (steady(4, 3), GroupId(3));
    let (leader, followers) = nodes_of(&world, group);
    world.elastic.unreached.insert(followers[0]);
    world.elastic.stalled.insert(followers[1]);
    join(&mut world, 4);
    drain(&mut world, leader);
    world.run(200);
    let is_left = world.created.values().any(|at| *at == (group, leader));
    assert!(
        !is_left,
        "the drain waits for a target that never takes over"
    );
}

#[test]
fn refused_transfers_become_rare_and_succeed_once_the_target_is_reachable() {
    let (mut world, group) = (steady(5, 3), GroupId(3));
    let (leader, followers) = nodes_of(&world, group);
    world.elastic.unreached.extend(followers);
    world.elastic.stalled.insert(leader);
    world.run(600);
    let events = world.state.events.values();
    let events = events.filter(|event| event.topic == Topic::Leader);
    let requests: u64 = events.map(|event| 1 + u64::from(event.more)).sum();
    assert!((6..=100).contains(&requests), "{requests} in 20 minutes");
    world.elastic.unreached.clear();
    world.run(500);
    assert_ne!(nodes_of(&world, group).0, leader);
}
