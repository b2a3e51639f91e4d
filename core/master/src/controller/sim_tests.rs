//! Simulates the controller. Nodes join, drain, become unreachable and die; the master fails over; proposals, directives and
//! heartbeats are lost and delayed; deposed leaders keep reporting.
//!
//! Invariants: the number of voters is odd, only caught-up replicas become voters, every change leaves a quorum, and a group's
//! replicas are on distinct nodes. Only an admin command lowers the number of voters, and no healthy voter is unplaced on the
//! report of a deposed leader. After the faults, every group reaches its target.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each invariant concerns only a few entries"
)]

mod admin;
mod commit_sources;
mod copy_only;
mod domains;
mod elastic;
mod encryption;
mod home_nodes;
mod large;
mod leaders;
mod locality;
mod margins;
mod metadata_voters;
mod mount_problems;
mod policies;
mod shared_groups;
mod small_pools;
mod space;
mod truth;
mod voters;
mod witnesses;
mod world;

use std::format;
use std::string::{String, ToString};
use std::vec;

use polyfs_schema::ids::{BootNumber, StoreId};
use polyfs_seeds::Sweep;

use self::world::{END, FAULTS_END, World};
use super::*;

fn run(seed: u64) -> Result<usize, String> {
    let mut world = World::new(seed);
    while world.step < END {
        world.step();
        if let Some(broken) = world.broken {
            return Err(format!("step {}: {broken}", world.step));
        }
        if world.step >= FAULTS_END && world.step.is_multiple_of(20) && world.at_goal().is_ok() {
            return Ok(world.state.nodes.len());
        }
    }
    let left = world.at_goal().expect_err("checked above");
    Err(format!("the target was not reached: {left}"))
}

#[test]
fn every_group_grows_and_repairs_itself_safely() {
    Sweep::new(0..150, 10).cover(
        &mut false,
        |seed, grew| run(seed).map(|nodes| *grew |= nodes == 7),
        |grew| Vec::from_iter((!grew).then_some("seven nodes")),
    );
}

/// P1: a replica that its node no longer reports is replaced, and does not count as live meanwhile.
#[test]
fn a_replica_missing_from_a_live_node_is_not_counted_and_is_replaced() {
    let mut world = stable(3, 3);
    let lost = world.voters(GroupId(1)).pop_last().expect("three voters");
    world.lost.insert(lost);
    world.created.remove(&lost);
    let mut is_under_replicated = false;
    for _ in 0..400 {
        world.step();
        let health = world.controller.health(world.now().mono, &world.state);
        is_under_replicated |= health.under_replicated > 0;
    }
    assert!(is_under_replicated, "the status reports it");
    assert_eq!(world.at_goal(), Ok(()));
}

/// One zone suffices for the only voter, but the learner must not wait for a node in another zone.
#[test]
fn two_nodes_in_one_zone_hold_a_replica_each() {
    let mut world = World::new(1);
    join(&mut world, 2);
    for node in world.state.nodes.values_mut() {
        node.zone = "z".to_string();
    }
    world.step = FAULTS_END;
    (0..400).for_each(|_| world.step());
    assert_eq!(world.at_goal(), Ok(()));
}

fn join(world: &mut World, node: u64) {
    world.state.apply(Entry::Join {
        store: StoreId(u128::from(node)),
        boot: BootNumber(1),
        process: 0,
        address: node.to_string(),
        zone: String::new(),
        capacity: 1,
    });
}

/// A fully replicated cluster without faults.
fn stable(seed: u64, nodes: u64) -> World {
    let mut world = World::new(seed);
    (2..=nodes).for_each(|node| join(&mut world, node));
    world.step = FAULTS_END;
    while world.at_goal().is_err() {
        world.step();
        assert!(world.step < END, "as many replicas as nodes");
    }
    world
}

/// P10: replicas on a disk that failed a sync keep serving, and are replaced one at a time, however many disks are affected.
#[test]
fn suspect_replicas_serve_and_are_replaced_one_by_one() {
    for count in 1..=3_u64 {
        let mut world = stable(10 + count, 3);
        for node in 1..=count {
            world.poison(NodeId(node));
        }
        let suspects = world.suspect.clone();
        assert_eq!(
            suspects.len(),
            world.groups.len() * usize::try_from(count).expect("small")
        );
        let mut reported = false;
        for _ in 0..2000 {
            world.step();
            assert_eq!(world.broken, None);
            for id in world.groups.keys() {
                assert!(world.has_majority(&world.voters(*id)), "{id} is served");
            }
            let health = world.controller.health(world.now().mono, &world.state);
            reported |= health.why.iter().any(|why| why.contains("failed a sync"));
        }
        assert!(reported, "the status reports it");
        assert_eq!(world.at_goal(), Ok(()), "{count} disks");
        assert!(
            world
                .created
                .keys()
                .all(|replica| !suspects.contains(replica))
        );
    }
}

/// P10: the old replica votes until the new one on another disk has caught up.
#[test]
fn a_suspect_replica_is_replaced_on_another_disk_if_there_is_one() {
    let mut world = stable(30, 3);
    join(&mut world, 4);
    world.poison(NodeId(1));
    let mut replaced = false;
    for _ in 0..2000 {
        world.step();
        for id in world.groups.keys() {
            let voters = world.voters(*id);
            assert!(
                voters.iter().all(|voter| world.up(*voter)),
                "{id}: all serve"
            );
        }
        replaced |= world.at_goal() == Ok(());
    }
    assert!(replaced);
    let placed = world
        .state
        .groups
        .values()
        .flat_map(|group| group.replicas.values());
    assert!(placed.into_iter().all(|placed| placed.node != NodeId(1)));
}

/// P10: a suspect replica is kept while the healthy voters are not a quorum.
#[test]
fn a_suspect_replica_stays_while_it_is_needed() {
    let mut world = stable(20, 3);
    world.poison(NodeId(2));
    world.down.insert(NodeId(3), FAULTS_END + END);
    let suspects = world.suspect.clone();
    for _ in 0..60 {
        world.step();
        assert!(
            suspects
                .iter()
                .all(|suspect| world.created.contains_key(suspect))
        );
    }
    world.down.clear();
    for _ in 0..2000 {
        world.step();
    }
    assert_eq!(world.at_goal(), Ok(()));
}

/// The voter's node is drained while the suspect learner is being replaced. That learner is about to be destroyed, so it must
/// not become the only voter.
#[test]
fn a_replica_that_is_being_replaced_never_gets_the_only_vote() {
    for pause in 0..30 {
        let mut world = stable(pause, 2);
        world.poison(NodeId(2));
        (0..pause).for_each(|_| world.step());
        world.state.apply(Entry::SetDraining {
            node: NodeId(1),
            draining: true,
        });
        (0..300).for_each(|_| world.step());
        assert_eq!(world.broken, None, "drained after {pause} steps");
        assert_eq!(world.at_goal(), Ok(()), "drained after {pause} steps");
    }
}

#[test]
fn a_deposed_leader_is_ignored_when_its_successor_is_unreachable() {
    // As below feature level 3.
    assert_deposed_leader_is_ignored(|world| world.controller.replica_terms.clear());
}

#[test]
fn a_new_master_ignores_a_leader_that_no_quorum_confirms() {
    assert_deposed_leader_is_ignored(|world| world.controller = Controller::new(world.now()));
}

/// A leader that is partitioned from its peers still reaches the master. Its successor adds a voter, and dies.
fn assert_deposed_leader_is_ignored(forget_terms: fn(&mut World)) {
    let mut world = stable(50, 4);
    world.elastic.is_steady = true;
    (0..5).for_each(|_| world.step());
    let group = GroupId(1);
    let led = world.controller.leader(world.now().mono, group);
    let (successor, _, report) = led.expect("it is led");
    let mut old = report.clone();
    let mut others = world
        .created
        .iter()
        .filter(|(_, at)| at.0 == group && at.1 != successor);
    let mut other = || others.next().map(|(id, at)| (*id, at.1)).expect("three");
    let (deposed, newcomer) = (other(), other());
    old.term -= 1;
    forget_terms(&mut world);
    let seat = old.members.iter_mut().find(|it| it.replica == newcomer.0);
    seat.expect("it is a member").replica = ReplicaId(0);
    world.state.apply(Entry::SetDraining {
        node: newcomer.1,
        draining: true,
    });
    for _ in 0..10 {
        world.step += 1;
        for ((replica, node), leader) in [(deposed, Some(old.clone())), (newcomer, None)] {
            let replicas = vec![ReplicaReport {
                group,
                replica,
                suspect: false,
                leader,
                split: None,
                received_bytes: 0,
            }];
            let (now, input) = (world.now(), Input::Report(NodeReport { node, replicas }));
            world.controller.handle_input(now, &world.state, input);
            while let Some(output) = world.controller.poll_output() {
                let goes = matches!(output, Output::Propose(Entry::Unplace { replica, .. }) if replica == newcomer.0);
                assert!(
                    !goes,
                    "a voter is unplaced on the report of a deposed leader"
                );
            }
        }
    }
}

/// A new master has seen no node unreachable for long, but must keep the learners that replace a dead node's replicas.
#[test]
fn a_new_master_keeps_the_replacements_of_a_dead_nodes_replicas() {
    let mut world = stable(40, 3);
    join(&mut world, 4);
    world.down.insert(NodeId(3), u64::MAX);
    for group in world.groups.values_mut() {
        group.last_log += 200_000;
    }
    let receiving = |world: &World| {
        let created = world.created.iter();
        let there = created.filter(|(_, (_, node))| *node == NodeId(4));
        there.map(|(replica, _)| *replica).collect::<Vec<_>>()
    };
    while receiving(&world).len() < world.groups.len() {
        world.step();
        assert!(world.step < END, "a dead node is replaced");
    }
    let begun = receiving(&world);
    world.controller = Controller::new(world.now());
    for _ in 0..60 {
        world.step();
    }
    assert_eq!(receiving(&world), begun);
}

#[test]
fn a_single_node_is_reported_as_degraded() {
    let mut world = World::new(1);
    world.step();
    world.step();
    world.report();
    let health = world.controller.health(world.now().mono, &world.state);
    assert_eq!(health.verdict, health::Verdict::Degraded, "{health:?}");
    assert_eq!(
        health.why,
        vec!["one copy: add two nodes to survive the loss of one".to_string()]
    );
}
