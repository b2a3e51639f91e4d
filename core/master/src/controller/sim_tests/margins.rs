//! Extra replicas and the commands that fill volumes leave each node's margin to applications.

use std::collections::BTreeSet;

use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::volume::VolumeChange;

use super::super::health::Verdict;
use super::super::*;
use super::stable;
use super::world::World;

/// Small enough that no region is split.
const UNIT: u64 = 1 << 18;

fn cluster(capacity_units: &[u64]) -> World {
    let mut world = stable(1, capacity_units.len() as u64);
    world.elastic.is_steady = true;
    world.set("region_size", 1_u64 << 30);
    let capacities = capacity_units.iter().map(|it| it * UNIT);
    world.elastic.capacities = (1..).map(NodeId).zip(capacities).collect();
    world.run(20);
    world
}

fn holders(world: &World, group: GroupId) -> BTreeSet<u64> {
    let replicas = world.state.groups[&group].replicas.values();
    replicas.map(|it| it.node.0).collect()
}

/// Runs until the map has stopped changing.
fn rest(world: &mut World) {
    world.run(300);
    let version = world.state.header.map_version;
    world.run(200);
    assert_eq!(
        world.state.header.map_version, version,
        "replicas still move"
    );
}

#[test]
fn a_copy_leaves_the_margin_and_returns_with_free_space() {
    // In one of these rounds the small node begins with a vote.
    for small in 1..=4 {
        let mut world = cluster(&[1, 2, 3, 4].map(|it| if it == small { 200 } else { 2000 }));
        let (_, group) = world.create("media", Policy::new(Replicas::All, None, false));
        for (units, has_copy) in [(100, true), (183, false), (175, false), (100, true)] {
            world.content(group.0).bytes = units * UNIT;
            rest(&mut world);
            let (nodes, health) = (holders(&world, group), world.health());
            assert_eq!(nodes.len(), 3 + usize::from(has_copy), "{units} units");
            assert_eq!(nodes.contains(&small), has_copy, "{units} units");
            assert_eq!(world.voters(group).len(), 3);
            let is_reported = health.why.concat().contains("the copies of media");
            assert_eq!(is_reported, !has_copy, "{health:?}");
        }
    }
}

#[test]
fn a_machine_keeps_its_copy_on_its_larger_disk() {
    for small in 1..=4 {
        let mut world = cluster(&[1, 2, 3, 4].map(|it| if it == small { 200 } else { 2000 }));
        for (id, node) in &mut world.state.nodes {
            let host = if id.0 == small { small % 4 + 1 } else { id.0 };
            (node.address, node.zone) = (format!("h{host}:{}", id.0), String::new());
        }
        let (volume, group) = world.create("media", Policy::new(Replicas::All, None, false));
        world.content(group.0).bytes = 10 * UNIT;
        rest(&mut world);
        let large = BTreeSet::from_iter((1..=4).filter(|it| *it != small));
        assert_eq!(holders(&world, group), large);
        assert_eq!(world.health().verdict, Verdict::Ok);
        let free = (world.controller)
            .pool_free_space(world.now().mono, &world.state, volume)
            .map(|it| it.offered_bytes);
        assert!(free > Some(1900 * UNIT), "{free:?}");
    }
}

#[test]
fn more_voters_wait_for_space_beyond_the_margin() {
    let mut world = cluster(&[200; 5]);
    let (volume, group) = world.create("db", Policy::new(Replicas::Count(3), None, false));
    world.content(group.0).bytes = 183 * UNIT;
    world.run(20);
    let five = Policy::new(Replicas::Count(5), None, false);
    world.change(volume, VolumeChange::SetPolicy(five));
    world.run(300);
    assert_eq!(holders(&world, group).len(), 3);
    world.content(group.0).bytes = 100 * UNIT;
    world.run(300);
    assert_eq!(world.voters(group).len(), 5);
}

#[test]
fn spare_space_is_what_every_replica_can_store_beyond_the_margin() {
    let mut world = cluster(&[2000, 200, 2000]);
    let (volume, group) = world.create("db", Policy::default());
    for (units, spare_units) in [(0, 180), (100, 80), (190, 0)] {
        world.content(group.0).bytes = units * UNIT;
        world.run(20);
        let spare = (world.controller).spare_space(world.now().mono, &world.state, volume);
        let spare = spare.expect("all nodes have reported");
        assert_eq!(
            (spare.bytes.div_ceil(UNIT), spare.node),
            (spare_units, NodeId(2))
        );
        assert_eq!(spare.node_bytes, spare.bytes);
    }
    let new = Controller::new(world.now());
    assert_eq!(
        new.spare_space(world.now().mono, &world.state, volume),
        None
    );
}
