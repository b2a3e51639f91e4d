//! In a large cluster, the regions of a small pool stay on the same nodes, and the disks are balanced nevertheless.

use std::collections::BTreeSet;
use std::{format, println};

use polyfs_schema::pool::{Policy, Replicas};

use super::super::*;
use super::join;
use super::metadata_voters::{cluster, pairs};
use super::shared_groups::{survives, voter_nodes};
use super::world::World;

/// A disk has 1 GiB, so a pool is small up to 32 MiB.
const MIB: u64 = 1 << 20;

fn twelve_machines(zones: &str) -> World {
    let mut world = cluster(1, "abcdefghijkl", zones);
    world.set("region_size", 4 * MIB);
    world
}

fn create(world: &mut World, policy: Policy, bytes: u64) -> VolumeId {
    let (volume, group) = world.create(&format!("v{}", world.groups.len()), policy);
    world.content(group.0).bytes = bytes;
    volume
}

fn regions(world: &World, pool: Option<VolumeId>) -> Vec<GroupId> {
    let groups = world.state.groups.iter();
    let own =
        groups.filter(|(_, it)| matches!(it.region, Some((Space::Data, at)) if at.pool() == pool));
    own.map(|(id, _)| *id).collect()
}

fn nodes(world: &World, pool: VolumeId) -> BTreeSet<u64> {
    let regions = regions(world, Some(pool)).into_iter();
    regions.flat_map(|it| voter_nodes(world, it)).collect()
}

/// How many of the 66 pairs of machines make some data of a pool, or of the shared regions, unavailable.
fn fatal_pairs(world: &World, pool: Option<VolumeId>) -> usize {
    let regions = regions(world, pool);
    let is_fatal = |pair: &[u64; 2]| regions.iter().any(|it| !survives(world, *it, pair));
    pairs(12).filter(is_fatal).count()
}

/// Runs until the map has stopped changing.
#[track_caller]
fn converge(world: &mut World) {
    for _ in 0..40 {
        let version = world.state.header.map_version;
        world.run(50);
        if version == world.state.header.map_version {
            return;
        }
    }
    panic!("the moves do not end: {:?}", world.state.moves);
}

fn resize(world: &mut World, pool: VolumeId, bytes: u64) {
    let regions = regions(world, Some(pool));
    for group in &regions {
        world.content(group.0).bytes = bytes / regions.len() as u64;
    }
    converge(world);
}

/// With `--nocapture`, it prints the figures of docs/design/volumes.md#policies.
#[test]
fn few_pairs_of_twelve_machines_stop_a_small_pool() {
    for zones in ["", "xxxxyyyyzzzz"] {
        let mut world = twelve_machines(zones);
        world.set("region_size", 16 * MIB);
        world.content(3).bytes = 48 * MIB;
        let small = [(); 6].map(|()| create(&mut world, Policy::default(), 12 * MIB));
        let large = create(&mut world, Policy::default(), 96 * MIB);
        converge(&mut world);
        let small = small.map(|it| fatal_pairs(&world, Some(it)));
        let [large, shared] = [Some(large), None].map(|it| fatal_pairs(&world, it));
        let spread = world.unevenness();
        println!(
            "zones '{zones}': of 66 pairs, {small:?} stop the small pools, {large} the large one and {shared} the shared regions; disks are {spread} % apart"
        );
        assert_eq!(small, [3; 6]);
        assert!(large > 20 && spread <= 10, "{large} pairs, {spread} %");
    }
}

#[test]
fn small_pools_move_whole_to_new_nodes_and_off_dead_and_drained_ones() {
    let mut world = cluster(1, "abcdefg", "");
    world.set("region_size", 64 * MIB);
    let pools = [(); 14].map(|()| create(&mut world, Policy::default(), 12 * MIB));
    let check = |world: &mut World, after: &str| {
        converge(world);
        for pool in pools {
            assert!(regions(world, Some(pool)).len() > 1, "it was not split");
            let nodes = nodes(world, pool);
            let are_usable = nodes.iter().all(|it| world.usable().contains(&NodeId(*it)));
            assert!(nodes.len() == 3 && are_usable, "{after}: {nodes:?}");
        }
        let used = world.usable().into_iter();
        let used = BTreeSet::from_iter(used.map(|it| world.vitals(it).used_bytes));
        let gap = used.last().expect("a node") - used.first().expect("a node");
        assert!(gap <= 12 * MIB, "{after}: more than a pool apart: {used:?}");
    };
    check(&mut world, "created");
    (8..=10).for_each(|node| join(&mut world, node));
    check(&mut world, "joined");
    world.down.insert(NodeId(1), u64::MAX);
    check(&mut world, "died");
    world.drain(2, false).expect("enough remain");
    check(&mut world, "drained");
    let moves = world.elastic.moves;
    world.controller = Controller::new(world.now());
    world.run(100);
    assert_eq!(world.elastic.moves, moves, "a new master moves nothing");
}

#[test]
fn a_pool_spreads_when_it_is_large_and_is_gathered_at_half_that_size() {
    let mut world = twelve_machines("");
    world.set("region_size", 16 * MIB);
    let pool = create(&mut world, Policy::default(), 12 * MIB);
    converge(&mut world);
    for (mibs, is_gathered) in [(30, true), (40, false), (20, false), (14, true)] {
        resize(&mut world, pool, mibs * MIB);
        let nodes = nodes(&world, pool);
        assert_eq!(nodes.len() == 3, is_gathered, "{mibs} MiB on {nodes:?}");
    }
}

#[test]
fn a_small_pool_leaves_a_full_node_and_follows_its_tag() {
    let mut world = twelve_machines("");
    (1..=4).for_each(|node| world.tag(node, "ssd"));
    let policy = Policy::new(Replicas::Default, Some("ssd".into()), false);
    let pool = create(&mut world, policy, 8 * MIB);
    converge(&mut world);
    let first = nodes(&world, pool).pop_first().expect("three");
    world.elastic.capacities.insert(NodeId(first), 0);
    converge(&mut world);
    let others = BTreeSet::from_iter((1..=4).filter(|it| *it != first));
    assert_eq!(nodes(&world, pool), others);

    (1..=7).for_each(|node| world.tag(node, if node > 4 { "ssd" } else { "hdd" }));
    converge(&mut world);
    assert_eq!(nodes(&world, pool), [5, 6, 7].into());
}
