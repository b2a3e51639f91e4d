//! A witness is the third voter of the data regions of two storage machines, and of no others.

use std::collections::BTreeSet;
use std::format;
use std::string::String;

use polyfs_schema::ids::{BootNumber, StoreId};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::Joiner;
use polyfs_schema::pool::{Policy, PolicyError, Replicas};

use super::super::health::Verdict;
use super::super::*;
use super::elastic::REGION_SIZE;
use super::world::World;
use super::{copy_only, join, stable};
use crate::entry::Reply;

fn start_witness(world: &mut World, node: u64, boot: u64) {
    let reply = world.state.apply(Entry::JoinWitness(Joiner {
        store: StoreId(node.into()),
        boot: BootNumber(boot),
        process: 0,
        address: format!("{node}"),
        zone: String::new(),
        capacity: 1,
    }));
    assert_eq!(reply, Reply::Joined(NodeId(node)));
    let restored = MasterState::from_pieces(world.state.pieces());
    assert_eq!(restored.as_ref(), Some(&world.state));
}

/// Two storage nodes, and the witness n3.
fn witnessed(seed: u64) -> World {
    let mut world = stable(seed, 2);
    world.elastic.is_steady = true;
    world.set("dead_after", "60s");
    start_witness(&mut world, 3, 1);
    expect(&mut world, "1 2 3w");
    world
}

/// The nodes of a group's voters. `w` marks a witness replica, and `?` one that is gone.
fn voters(world: &World, group: GroupId) -> String {
    let voters = world.voters(group).into_iter().map(|id| {
        let node = world.created.get(&id).map(|it| format!("{}", it.1.0));
        node.unwrap_or("?".into()) + if id.is_witness() { "w" } else { "" }
    });
    Vec::from_iter(BTreeSet::from_iter(voters)).join(" ")
}

fn data_regions(world: &World) -> Vec<GroupId> {
    let all = world.state.groups.iter();
    let data = all.filter(|(_, it)| matches!(it.region, Some((Space::Data, _))));
    data.map(|(id, _)| *id).collect()
}

/// Runs until the cluster is at rest. Every data region must then have these voters.
#[track_caller]
fn expect(world: &mut World, wanted: &str) {
    world.run(400);
    for group in data_regions(world) {
        assert_eq!(voters(world, group), wanted, "{group}");
    }
}

#[track_caller]
fn assert_ok(world: &mut World) {
    let health = world.health();
    assert_eq!((health.verdict, health.why), (Verdict::Ok, Vec::new()));
}

#[test]
fn pools_and_children_have_the_witness_which_leads_nothing() {
    let mut world = witnessed(1);
    assert_eq!(voters(&world, GroupId(1)), "1 2 3");
    let (_, pool) = world.create("db", Policy::default());
    assert_eq!(voters(&world, pool), "1 2 3w");
    world.create("shared", Policy::new(Replicas::All, None, false));
    world.set("region_size", REGION_SIZE);
    world.content(pool.0).bytes = 4 * REGION_SIZE;
    expect(&mut world, "1 2 3w");
    assert!(data_regions(&world).len() > 4);
    assert_ok(&mut world);
    assert_eq!(world.leads()[2], 0);

    let (needed, found) = (3, 2);
    assert_eq!(
        (world.state).check_policy(&Policy::new(Replicas::Count(3), None, false)),
        Err(PolicyError::TooFewNodes { needed, found })
    );
    let (_, sole) = world.create("scratch", Policy::new(Replicas::Count(1), None, false));
    world.run(100);
    assert!(["1", "2"].contains(&voters(&world, sole).as_str()));
}

#[test]
fn a_third_storage_node_takes_the_vote_and_only_an_operator_gives_it_back() {
    let mut world = witnessed(2);
    join(&mut world, 4);
    expect(&mut world, "1 2 4");
    assert_ok(&mut world);
    world.down.insert(NodeId(4), u64::MAX);
    expect(&mut world, "1 2 4");
    world.remove(4, false).expect("it is dead");
    expect(&mut world, "1 2 3w");
    assert_ok(&mut world);
}

#[test]
fn a_storage_node_is_replaced_by_no_second_witness() {
    let mut world = witnessed(3);
    start_witness(&mut world, 4, 1);
    assert!(world.drain(2, false).is_err());
    world.down.insert(NodeId(2), u64::MAX);
    expect(&mut world, "1 2 3w");
    let why = world.health().why.concat();
    assert!(why.contains("only on the disk of node n1"), "{why}");
    join(&mut world, 5);
    expect(&mut world, "1 3w 5");
    world.down.insert(NodeId(3), u64::MAX);
    expect(&mut world, "1 4w 5");
}

#[test]
fn a_restart_changes_the_kind_of_replicas_only_while_both_others_run() {
    for seed in 0..5 {
        let mut world = stable(seed, 3);
        world.elastic.is_steady = true;
        world.down.insert(NodeId(2), world.step + 100);
        world.run(5);
        start_witness(&mut world, 3, 2);
        world.run(80);
        assert_eq!(voters(&world, GroupId(3)), "1 2 3");
        expect(&mut world, "1 2 3w");
        assert_ok(&mut world);
        copy_only::start(&mut world, 3, 3, false);
        expect(&mut world, "1 2 3");
        assert_ok(&mut world);
    }
}

#[test]
fn the_flag_costs_no_copy_that_is_needed() {
    let mut world = witnessed(4);
    start_witness(&mut world, 2, 2);
    expect(&mut world, "1 2 3w");
    assert!(
        world
            .health()
            .why
            .concat()
            .contains("replicas on n2 do not")
    );

    let mut world = stable(4, 2);
    start_witness(&mut world, 2, 2);
    world.run(200);
    assert_eq!(world.groups[&GroupId(3)].members.len(), 2);

    let mut world = stable(4, 3);
    let (_, pool) = world.create("db", Policy::new(Replicas::Count(3), None, false));
    start_witness(&mut world, 3, 2);
    world.run(400);
    assert_eq!(voters(&world, GroupId(3)), "1 2 3w");
    assert_eq!(voters(&world, pool), "1 2 3");
}

#[test]
fn a_witness_and_a_storage_node_swap_their_roles() {
    let mut world = witnessed(7);
    copy_only::start(&mut world, 3, 2, false);
    start_witness(&mut world, 2, 2);
    world.run(400);
    expect(&mut world, "1 2w 3");
    assert_ok(&mut world);
}

#[test]
fn the_copies_of_a_second_witness_move_to_a_new_storage_node() {
    let mut world = witnessed(8);
    start_witness(&mut world, 2, 2);
    join(&mut world, 4);
    expect(&mut world, "1 3w 4");
    assert_ok(&mut world);
}

/// Each may have the only intact copy of a page.
#[test]
fn a_suspect_replica_is_replaced_only_from_a_sound_one() {
    for (poisoned, remaining) in [(&[1][..], 0), (&[1, 2], 2)] {
        let mut world = witnessed(9);
        poisoned.iter().for_each(|it| world.poison(NodeId(*it)));
        world.run(1500);
        for group in data_regions(&world) {
            let suspects = world.voters(group).intersection(&world.suspect).count();
            assert_eq!(
                (voters(&world, group).as_str(), suspects),
                ("1 2 3w", remaining)
            );
        }
    }
}

#[test]
fn a_drain_that_leaves_both_copies_on_one_machine_is_refused() {
    let mut world = stable(10, 3);
    let second_disk = world.state.nodes.get_mut(&NodeId(3));
    second_disk.expect("it joined").address = "1:2".into();
    start_witness(&mut world, 4, 1);
    world.run(400);
    assert!(world.drain(2, false).is_err());
    assert_eq!(world.drain(3, false), Ok(String::new()));
}

#[test]
fn ok_needs_the_end_of_the_witness_log_on_both_storage_nodes() {
    let world = witnessed(11);
    let reasons = |witness: Option<(u64, u64)>, second: (u64, u64)| {
        let ends = world.created.iter().filter_map(|(id, (_, node))| {
            Some((
                *id,
                [Some((2, 9)), Some(second), witness][usize::try_from(node.0 - 1).ok()?]?,
            ))
        });
        crate::witnesses::check_log_ends(&world.state, &ends.collect()).len()
    };
    assert_eq!(reasons(Some((2, 8)), (2, 8)), 0);
    assert_eq!(reasons(Some((2, 9)), (2, 8)), 1);
    assert_eq!(reasons(None, (2, 8)), 1);
    assert_eq!(reasons(Some((2, 9)), (1, 12)), 1, "a former leader's tail");
}

#[test]
fn two_machines_with_two_disks_each_have_one_copy_each() {
    let mut world = stable(6, 4);
    for (node, address) in [(3, "1:2"), (4, "2:2")] {
        world
            .state
            .nodes
            .get_mut(&NodeId(node))
            .expect("it joined")
            .address = address.into();
    }
    start_witness(&mut world, 5, 1);
    world.run(400);
    for group in data_regions(&world) {
        let voters = voters(&world, group);
        assert!(
            ["1 2 5w", "1 4 5w", "2 3 5w", "3 4 5w"].contains(&voters.as_str()),
            "{voters}"
        );
    }
}

#[test]
fn statfs_offers_what_all_replicas_hold_and_status_names_a_small_disk() {
    const MIB: u64 = 1 << 20;
    let mut world = stable(5, 3);
    world.state.level = Level::REPLICATED_SPACE;
    let observe = |world: &mut World, capacities: [u64; 3]| {
        for (node, mebibytes) in (1..).zip(capacities) {
            world
                .elastic
                .capacities
                .insert(NodeId(node), mebibytes * MIB);
        }
        world.run(10);
        world.health();
        let (now, state) = (world.now().mono, &world.state);
        let free = world.controller.free_space(now, state);
        let small = world.controller.small_disk(now, state);
        let [offered, writable] =
            [free.offered_bytes, free.writable_bytes].map(|it| it.div_ceil(MIB));
        (
            offered,
            writable,
            small.is_some_and(|it| it.released_text().contains("node n3")),
        )
    };
    assert_eq!(observe(&mut world, [900, 800, 700]), (700, 800, false));
    assert_eq!(observe(&mut world, [900, 800, 70]), (70, 800, true));
    assert_eq!(observe(&mut world, [900, 800, 0]), (0, 800, false));
    world.down.insert(NodeId(3), u64::MAX);
    assert_eq!(observe(&mut world, [900, 800, 0]), (800, 800, false));
    world.down.clear();
    start_witness(&mut world, 3, 2);
    assert_eq!(observe(&mut world, [900, 800, 70]), (800, 900, false));
    world.down.insert(NodeId(1), u64::MAX);
    assert_eq!(observe(&mut world, [900, 800, 70]), (800, 800, false));
}
