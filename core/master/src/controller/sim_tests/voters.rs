//! A group keeps its number of voters through every failure; only an admin command lowers it.

use std::format;

use polyfs_seeds::Sweep;

use super::super::health::Verdict;
use super::super::*;
use super::copy_only::start;
use super::world::World;
use super::{join, stable};
use crate::entry::{Entry, Role};

/// A cluster with a voter of every group on every node, of which those in `dead` are past `dead_after`.
fn with_dead(nodes: u64, dead: &[u64]) -> World {
    let mut world = stable(nodes, nodes);
    world.set("replicas", nodes);
    world.set("dead_after", "30s");
    assert_eq!(world.settle(), Ok(()));
    world
        .down
        .extend(dead.iter().map(|node| (NodeId(*node), u64::MAX)));
    world.run(100);
    assert_eq!(world.state.dead.len(), dead.len());
    world
}

#[track_caller]
fn assert_voters(world: &World, all: usize, running: usize) {
    for id in world.groups.keys() {
        let voters = world.voters(*id);
        let up = voters.iter().filter(|voter| world.up(**voter)).count();
        assert_eq!((voters.len(), up), (all, running), "{id}");
    }
}

#[track_caller]
fn assert_status(world: &mut World, text: &str) {
    let why = world.health().why;
    assert!(why.iter().any(|line| line.contains(text)), "{why:?}");
}

#[test]
fn status_is_not_ok_before_every_voter_has_the_new_membership() {
    let (mut world, group) = (stable(1, 3), GroupId::MASTER);
    assert_eq!(world.settle(), Ok(()));
    let leader = world.groups[&group].leader;
    let mut voters = world.voters(group).into_iter();
    let replica = voters.find(|it| Some(*it) != leader).unwrap();
    // The world stands still, apart from its heartbeats.
    let mut verdict = |role, missing| {
        (world.state).apply(Entry::SetRole {
            group,
            replica,
            role,
        });
        let known = world.groups.get_mut(&group).unwrap();
        for (id, (_, matched)) in &mut known.members {
            *matched = known.last_log - if *id == replica { missing } else { 0 };
        }
        for _ in 0..3 {
            world.step += 1;
            world.report();
        }
        let now = world.now().mono;
        world.controller.health(now, &world.state).verdict
    };
    assert_eq!(verdict(Role::Learner, 1), Verdict::Degraded);
    assert_eq!(verdict(Role::Voter, 1), Verdict::Degraded);
    assert_eq!(verdict(Role::Voter, 0), Verdict::Ok);
    assert_eq!(
        verdict(Role::Voter, 1),
        Verdict::Ok,
        "a short lag is normal"
    );
}

#[test]
fn a_group_is_not_redundant_before_every_voter_knows_the_replacement_of_a_dead_one() {
    let (mut world, group) = (stable(1, 4), GroupId::MASTER);
    world.set("dead_after", "30s");
    assert_eq!(world.settle(), Ok(()));
    let (leader, voters) = (world.groups[&group].leader, world.voters(group));
    let followers = Vec::from_iter(voters.iter().filter(|it| Some(**it) != leader));
    let (dead, follower) = (*followers[0], *followers[1]);
    world.down.insert(world.created[&dead].1, u64::MAX);
    let heir = (0..400).find_map(|_| {
        world.run(1);
        let mut members = world.groups[&group].members.keys().copied();
        members.find(|it| !voters.contains(it))
    });
    let heir = heir.expect("a node is free");
    // The world stands still, apart from its heartbeats.
    let under_replicated = |world: &mut World, missing| {
        let known = world.groups.get_mut(&group).unwrap();
        for (id, (role, matched)) in &mut known.members {
            *matched = known.last_log - if *id == follower { missing } else { 0 };
            *role = [Role::Voter, Role::Learner][usize::from(*id == dead)];
        }
        for _ in 0..3 {
            world.step += 1;
            world.report();
        }
        let now = world.now().mono;
        world.controller.health(now, &world.state).under_replicated
    };
    let before_record = under_replicated(&mut world, 1);
    for (replica, role) in [(heir, Role::Voter), (dead, Role::Learner)] {
        (world.state).apply(Entry::SetRole {
            group,
            replica,
            role,
        });
    }
    let after_record = under_replicated(&mut world, 1);
    let others = under_replicated(&mut world, 0);
    assert_eq!([before_record, after_record], [others + 1; 2]);
}

#[test]
fn a_dead_voter_stays_until_it_returns_or_is_replaced() {
    let mut world = with_dead(3, &[3]);
    assert_voters(&world, 3, 2);
    assert_eq!(world.health().verdict, Verdict::Degraded);
    assert_status(&mut world, "no node is free to replace");
    world.down = [(NodeId(1), u64::MAX)].into();
    world.run(100);
    assert_voters(&world, 3, 2);
    join(&mut world, 4);
    assert_eq!(world.settle(), Ok(()));
    assert_voters(&world, 3, 3);
}

/// Four nodes, of which one comes back with an empty disk, are five members for a while.
#[test]
fn a_new_node_replaces_an_unreachable_voter_and_the_group_grows_only_if_that_returns() {
    for (returns, master_voters) in [(false, 3), (true, 5)] {
        let mut world = stable(1, 4);
        let voter = world.voters(GroupId::MASTER).pop_first().expect("one");
        let (_, lost) = world.created[&voter];
        world.set("dead_after", "600s");
        world.down.insert(lost, u64::MAX);
        world.run(20);
        join(&mut world, 5);
        world.run(100);
        assert!(world.state.dead.is_empty());
        assert_eq!(
            world.voters(GroupId::MASTER).len(),
            3,
            "it grew with an unreachable voter"
        );
        if returns {
            world.down.clear();
        } else {
            world.set("dead_after", "30s");
        }
        world.run(20);
        assert_eq!(world.settle(), Ok(()));
        assert_eq!(world.voters(GroupId::MASTER).len(), master_voters);
        assert_eq!(world.health().verdict, Verdict::Ok);
    }
}

#[test]
fn one_new_node_replaces_one_of_two_dead_voters() {
    let mut world = with_dead(5, &[2, 4]);
    assert_voters(&world, 5, 3);
    join(&mut world, 6);
    world.run(200);
    assert_voters(&world, 5, 4);
}

#[test]
fn retired_and_suspect_voters_are_replaced_beside_a_dead_one() {
    let mut world = with_dead(5, &[5]);
    let retired = world
        .created
        .extract_if(.., |_, (_, node)| *node == NodeId(2));
    world.lost.extend(retired.map(|(replica, _)| replica));
    world.run(200);
    assert_voters(&world, 5, 4);
    world.poison(NodeId(3));
    world.run(300);
    assert_voters(&world, 5, 4);
    assert!(world.suspect.iter().all(|old| !world.up(*old)));
}

/// Nodes restart with and without `--copy-only`, fail syncs, lose replicas and die, and the master changes.
#[test]
fn no_sequence_of_failures_and_restarts_lowers_the_number_of_voters() {
    Sweep::new(0..40, 10).run(|seed| {
        let nodes = 3 + seed % 2 * 2;
        let mut world = with_dead(nodes, &[]);
        world.rng = crate::join::Rng::new(seed);
        for boot in 2..400 {
            let node = NodeId(1 + world.rng.below(nodes));
            match world.rng.below(40) {
                0..=1 => start(&mut world, node.0, boot, boot % 2 == 0),
                2 => world.poison(node),
                3 if node.0 == nodes => {
                    let retired = world.created.extract_if(.., |_, (_, at)| *at == node);
                    world.lost.extend(retired.map(|(replica, _)| replica));
                }
                4 => drop(world.down.insert(node, world.step + world.rng.below(40))),
                5 => world.controller = Controller::new(world.now()),
                _ => {}
            }
            world.step();
            for id in world.groups.keys() {
                assert_eq!(world.voters(*id).len() as u64, nodes, "{id} at step {boot}");
            }
        }
    });
}

#[test]
fn a_full_node_is_no_replacement() {
    let mut world = with_dead(3, &[3]);
    world.elastic.capacities.insert(NodeId(4), 0);
    join(&mut world, 4);
    world.run(200);
    assert!(world.groups.keys().all(|id| world.voters(*id).len() == 3));
}

#[test]
fn a_drain_waits_when_its_replacement_dies() {
    let mut world = with_dead(3, &[]);
    join(&mut world, 4);
    assert_eq!(world.drain(3, false).as_deref(), Ok(""));
    world.down.insert(NodeId(4), u64::MAX);
    world.run(200);
    assert_voters(&world, 3, 3);
    assert_status(&mut world, "no node is free to replace");
    let warning = world.remove(4, false).expect("it is dead");
    assert!(warning.contains("only 2 usable nodes"), "{warning}");
}

#[test]
fn a_drain_that_must_wait_for_a_dead_node_is_accepted_with_a_warning() {
    let mut world = stable(1, 6);
    world.set("dead_after", "30s");
    world.down.insert(NodeId(2), u64::MAX);
    world.run(200);
    let warning = world.drain(3, false).expect("four nodes remain");
    assert!(warning.contains("restart n2"), "{warning}");
    assert!(world.remove(2, false).is_ok());
    assert_eq!(world.settle(), Ok(()));
    assert_voters(&world, 3, 3);
}

#[test]
fn removing_a_dead_one_of_three_warns_and_status_names_the_last_voter() {
    let mut world = with_dead(3, &[3]);
    let warning = world.remove(3, false).expect("it is dead");
    assert!(warning.contains("only 2 usable nodes"), "{warning}");
    assert_eq!(world.settle(), Ok(()));
    assert_voters(&world, 1, 1);
    let voter = world.voters(GroupId(1)).pop_first().expect("one");
    let (_, node) = world.created[&voter];
    assert_status(&mut world, &format!("depend on the disk of node {node} "));
    world.down.insert(node, u64::MAX);
    world.run(5);
    assert_status(&mut world, &format!("depend on the disk of node {node} "));
}

#[test]
fn the_master_group_shrinks_when_its_dead_member_is_removed() {
    let mut world = stable(1, 5);
    world.set("dead_after", "30s");
    world.down.insert(NodeId(2), u64::MAX);
    assert_eq!(world.settle(), Ok(()));
    assert_eq!(world.voters(GroupId::MASTER).len(), 5);
    assert_eq!(world.remove(2, false).as_deref(), Ok(""));
    assert_eq!(world.settle(), Ok(()));
    assert_voters(&world, 3, 3);
}

#[test]
fn quorums_count_neither_dead_voters_nor_learners() {
    for (mut world, expected) in [
        (with_dead(3, &[]), (3, 2)),
        (with_dead(5, &[5]), (4, 3)),
        (stable(2, 2), (1, 1)),
    ] {
        world.run(20);
        let quorums = world.controller.quorums(world.now().mono, &world.state);
        assert!(!quorums.is_empty());
        for quorum in quorums {
            assert_eq!((quorum.voters.len(), quorum.needed), expected);
        }
    }
}

#[test]
fn a_new_master_never_counts_a_voter_that_is_stuck_a_few_entries_behind() {
    let (mut world, group) = (stable(1, 3), GroupId(1));
    world.elastic.is_steady = true;
    world.run(20);
    let leader = world.groups[&group].leader;
    let stuck = world
        .voters(group)
        .into_iter()
        .find(|it| Some(*it) != leader)
        .unwrap();
    let (_, node) = world.created[&stuck];
    world.elastic.stuck.insert(stuck);
    world.run(6);
    world.controller = Controller::new(world.now());
    for _ in 0..6 {
        world.run(1);
        let quorums = world.controller.quorums(world.now().mono, &world.state);
        assert!(
            quorums.iter().any(|it| !it.voters.contains(&node)),
            "a stuck voter counts"
        );
    }
}

#[test]
fn a_voter_that_was_absent_when_the_master_changed_lags_until_it_catches_up() {
    let (mut world, group) = (stable(1, 3), GroupId(1));
    world.elastic.is_steady = true;
    let leaders = Vec::from_iter(world.groups.values().filter_map(|it| it.leader));
    let mut followers = world.voters(group).into_iter();
    let slow = followers.find(|it| !leaders.contains(it)).unwrap();
    let (_, node) = world.created[&slow];
    world.elastic.stuck.insert(slow);
    world.down.insert(node, u64::MAX);
    world.run(6);
    world.controller = Controller::new(world.now());
    world.run(2);
    world.down.clear();
    for _ in 0..6 {
        world.run(1);
        assert_eq!(world.health().verdict, Verdict::Degraded, "lag is hidden");
    }
    world.elastic.stuck.clear();
    world.run(3);
    assert_eq!(world.health().verdict, Verdict::Ok);
}
