//! Copy-only nodes hold the copies for `--replicas all`, and nothing relies on them.

use std::collections::BTreeSet;
use std::string::ToString as _;

use polyfs_schema::ids::{BootNumber, StoreId};
use polyfs_schema::master_rpc::Joiner;
use polyfs_schema::pool::{Policy, PolicyError, Replicas};
use polyfs_schema::volume::VolumeChange;

use super::super::health::Verdict;
use super::super::*;
use super::elastic::REGION_SIZE;
use super::shared_groups::voter_nodes;
use super::stable;
use super::world::World;
use crate::entry::Reply;

const ALL: Policy = Policy::new(Replicas::All, None, false);

/// Starts a new or known node, which has an SSD.
pub(super) fn start(world: &mut World, node: u64, boot: u64, is_copy_only: bool) {
    let (store, boot, address) = (StoreId(node.into()), BootNumber(boot), node.to_string());
    let (process, zone, capacity) = (0, String::new(), 1);
    let reply = world.state.apply(match is_copy_only {
        true => Entry::JoinCopyOnly(Joiner {
            store,
            boot,
            process,
            address,
            zone,
            capacity,
        }),
        false => Entry::Join {
            store,
            boot,
            process,
            address,
            zone,
            capacity,
        },
    });
    assert_eq!(reply, Reply::Joined(NodeId(node)));
    world.state.tags.insert(NodeId(node), ["ssd".into()].into());
    let restored = MasterState::from_pieces(world.state.pieces());
    assert_eq!(restored.as_ref(), Some(&world.state));
}

fn groups_on(world: &World, node: u64) -> BTreeSet<GroupId> {
    let here = world.created.values().filter(|it| it.1 == NodeId(node));
    here.map(|it| it.0).collect()
}

fn all_voters(world: &World) -> BTreeSet<u64> {
    let groups = world.groups.keys();
    groups.flat_map(|id| voter_nodes(world, *id)).collect()
}

#[track_caller]
fn run_without_votes(world: &mut World, laptops: &[u64]) {
    for _ in 0..200 {
        world.run(1);
        let voters = all_voters(world);
        assert!(
            !laptops.iter().any(|it| voters.contains(it)),
            "a copy-only node votes"
        );
    }
}

#[track_caller]
fn assert_ok(world: &mut World) {
    let health = world.health();
    assert_eq!((health.verdict, health.why), (Verdict::Ok, Vec::new()));
}

#[test]
fn laptops_get_copies_but_no_votes() {
    let mut world = stable(1, 3);
    world.set("dead_after", "60s");
    let free = |world: &World| (world.controller).free_space(world.now().mono, &world.state);
    assert_ok(&mut world);
    let before = free(&world);
    start(&mut world, 4, 1, true);
    start(&mut world, 5, 1, true);
    world.create("db", Policy::default());
    run_without_votes(&mut world, &[4, 5]);
    assert_eq!(groups_on(&world, 4), [].into());
    assert_ok(&mut world);
    assert_eq!(free(&world), before);
    let (needed, found) = (5, 3);
    assert_eq!(
        (world.state).check_policy(&Policy::new(Replicas::Count(5), None, false)),
        Err(PolicyError::TooFewNodes { needed, found })
    );

    let (volume, pool) = world.create("shared", ALL);
    run_without_votes(&mut world, &[4, 5]);
    let copies = BTreeSet::from([GroupId::MASTER, GroupId(1), GroupId(2), pool]);
    assert_eq!(groups_on(&world, 4), copies);

    // Not even the vote of a dead server goes to them.
    world.down.insert(NodeId(3), u64::MAX);
    run_without_votes(&mut world, &[4, 5]);
    world.down.clear();
    world.change(volume, VolumeChange::SetPolicy(Policy::default()));
    run_without_votes(&mut world, &[4, 5]);
    assert_eq!(groups_on(&world, 4), [].into());
}

#[test]
fn an_absent_laptop_degrades_nothing_and_delays_no_split() {
    let mut world = stable(2, 3);
    world.elastic.is_steady = true;
    world.set("dead_after", "60s");
    start(&mut world, 4, 1, true);
    let (volume, pool) = world.create("shared", ALL);
    world.run(200);
    let placement = |world: &mut World| {
        assert_ok(world);
        let status = world.controller.placement(world.now().mono, &world.state);
        status.volumes[&volume].clone()
    };
    assert_eq!(placement(&mut world).behind, [].into());
    world.down.insert(NodeId(4), u64::MAX);
    for _ in 0..10 {
        world.run(5);
        let placed = placement(&mut world);
        assert_eq!(
            (placed.health, placed.behind),
            (Verdict::Ok, [NodeId(4)].into())
        );
    }
    world.set("region_size", REGION_SIZE);
    world.content(pool.0).bytes = 2 * REGION_SIZE;
    world.run(100);
    assert!(placement(&mut world).regions > 1);
    world.down.clear();
    world.run(300);
    assert_eq!(placement(&mut world).behind, [].into());
    assert!(
        world.drain(3, false).is_err(),
        "the laptop replaces no server"
    );
    assert_eq!(world.remove(4, false).as_deref(), Ok(""));
}

#[test]
fn a_restart_with_the_flag_hands_over_the_votes_and_one_without_it_takes_some() {
    let mut world = stable(3, 3);
    start(&mut world, 4, 1, false);
    start(&mut world, 5, 1, false);
    let (_, pool) = world.create("shared", ALL);
    world.run(400);
    assert!(voter_nodes(&world, GroupId(1)).is_superset(&[4, 5].into()));
    start(&mut world, 4, 2, true);
    start(&mut world, 5, 2, true);
    // A delayed request of the same start.
    start(&mut world, 5, 2, false);
    world.run(400);
    assert_eq!(all_voters(&world), [1, 2, 3].into());
    let copies = BTreeSet::from([GroupId::MASTER, GroupId(1), GroupId(2), pool]);
    assert_eq!(groups_on(&world, 5), copies);
    assert_ok(&mut world);
    start(&mut world, 4, 3, false);
    world.run(400);
    assert_eq!(all_voters(&world), [1, 2, 3, 4].into());
}

#[test]
fn only_a_forced_drain_lets_the_flag_lower_the_number_of_voters() {
    let mut world = stable(4, 3);
    start(&mut world, 3, 2, true);
    world.run(200);
    assert!(world.groups.keys().all(|id| world.voters(*id).len() == 3));
    let health = world.health();
    assert_eq!(health.verdict, Verdict::Degraded);
    assert!(health.why.concat().contains("the copy-only nodes n3 keep"));
    assert!(world.drain(3, false).is_err());
    world.drain(3, true).expect("forced");
    world.run(200);
    let (node, draining) = (NodeId(3), false);
    world.commit(Entry::SetDraining { node, draining });
    run_without_votes(&mut world, &[3]);
}

#[test]
fn a_voter_that_fails_a_sync_serves_until_a_server_takes_its_vote() {
    let mut world = stable(4, 3);
    start(&mut world, 3, 2, true);
    world.run(20);
    world.poison(NodeId(3));
    world.run(200);
    assert_eq!(all_voters(&world), [1, 2, 3].into());
    assert!(world.suspect.iter().all(|it| world.up(*it)));
    start(&mut world, 4, 1, false);
    world.run(300);
    assert_eq!(all_voters(&world), [1, 2, 4].into());
    assert_eq!(groups_on(&world, 3), [].into());
}

/// As after a recovery from its copies.
#[test]
fn a_sole_voter_that_is_copy_only_serves_until_a_server_joins() {
    let mut world = stable(5, 1);
    start(&mut world, 1, 2, true);
    world.run(50);
    assert_eq!(world.health().verdict, Verdict::Degraded);
    start(&mut world, 2, 1, false);
    world.run(300);
    assert_eq!(all_voters(&world), [2].into());
}
