//! From seven machines, metadata has five voters, so that any two machines may fail.

use std::collections::BTreeSet;
use std::format;

use polyfs_schema::pool::{Policy, Replicas};

use super::super::health::Verdict;
use super::super::*;
use super::shared_groups::{survives, voter_nodes};
use super::world::{FAULTS_END, World};
use super::{join, stable};
use crate::operator::Order;

const METADATA: [GroupId; 2] = [GroupId(1), GroupId(2)];

/// Each node has a letter for its machine, and one for its zone unless `zones` is empty.
pub(super) fn cluster(seed: u64, machines: &str, zones: &str) -> World {
    let mut world = World::new(seed);
    (2..=machines.len() as u64).for_each(|node| join(&mut world, node));
    for (at, node) in world.state.nodes.values_mut().enumerate() {
        node.address = format!("{}:{at}", &machines[at..=at]);
        node.zone = zones.get(at..=at).unwrap_or_default().into();
    }
    world.step = FAULTS_END;
    world.elastic.is_steady = true;
    world.set("dead_after", "60s");
    world.run(300);
    world
}

/// The pairs of the nodes from 1 to `nodes`.
pub(super) fn pairs(nodes: u64) -> impl Iterator<Item = [u64; 2]> {
    (1..=nodes).flat_map(|second| (1..second).map(move |first| [first, second]))
}

fn voters(world: &World) -> [usize; 2] {
    METADATA.map(|it| world.voters(it).len())
}

fn replicas(world: &World) -> [Vec<ReplicaId>; 2] {
    METADATA.map(|it| world.state.groups[&it].replicas.keys().copied().collect())
}

fn is_empty(world: &World, node: u64) -> bool {
    world.created.values().all(|(_, at)| at.0 != node)
}

#[test]
fn metadata_has_five_voters_from_seven_machines_where_the_zones_allow() {
    for (machines, zones, expected) in [
        ("abcdef", "", 3),
        ("abcdefg", "", 5),
        ("aabbccddeeff", "", 3),
        ("aaaaaaaa", "", 3),
        ("aaaabbbb", "", 3),
        ("aabbcdefg", "", 5),
        ("abcdefg", "xxxyyzz", 5),
        ("abcdefg", "xxxxyyy", 5),
        ("abcdefg", "xxxxxyz", 3),
    ] {
        let mut world = cluster(1, machines, zones);
        assert_eq!(voters(&world), [expected; 2], "{machines} in {zones}");
        assert_eq!(world.voters(GroupId(3)).len(), 3, "data keeps three");
        assert_eq!(super::domains::check_separation(&world), Ok(()));
        assert_eq!(world.health().verdict, Verdict::Ok, "{machines} in {zones}");
    }
}

#[test]
fn copy_only_and_dead_machines_do_not_make_a_cluster_large() {
    let mut world = cluster(1, "abcdef", "");
    world.create("all", Policy::new(Replicas::All, None, false));
    super::copy_only::start(&mut world, 7, 1, true);
    world.run(200);
    assert_eq!(voters(&world), [3; 2]);

    world.down.insert(NodeId(6), u64::MAX);
    world.run(100);
    join(&mut world, 8);
    world.run(200);
    assert_eq!(voters(&world), [3; 2]);
    world.down.clear();
    world.run(200);
    assert_eq!(voters(&world), [5; 2]);
    assert!(
        METADATA
            .iter()
            .all(|it| !voter_nodes(&world, *it).contains(&7))
    );
}

#[test]
fn a_cluster_that_becomes_large_grows_without_being_degraded() {
    let mut world = stable(1, 6);
    world.elastic.is_steady = true;
    assert_eq!(voters(&world), [3; 2]);
    join(&mut world, 7);
    for _ in 0..200 {
        world.run(1);
        let health = world.health();
        assert_eq!(health.verdict, Verdict::Ok, "{health:?}");
    }
    assert_eq!(voters(&world), [5; 2]);

    let last = world.voters(METADATA[0]).pop_last().expect("five");
    world.lost.insert(last);
    world.created.remove(&last);
    assert_eq!(world.health().under_replicated, 1, "four are too few now");
}

#[test]
fn a_chosen_number_of_replicas_holds_for_metadata() {
    let mut world = cluster(1, "abcdefg", "");
    for (value, warns, expected) in [("3", true, 3), ("default", false, 5), ("7", false, 7)] {
        let (name, value) = ("replicas".into(), value.into());
        let warning = world.order(Order::Set { name, value }).expect("valid");
        assert_eq!(warning.contains("metadata from 5 to 3"), warns, "{warning}");
        world.run(300);
        assert_eq!(voters(&world), [expected; 2]);
    }
}

#[test]
fn five_voters_stay_on_six_machines_and_through_failures() {
    let mut world = cluster(1, "abcdefg", "");
    world.drain(7, false).expect("six remain");
    world.run(200);
    assert!(is_empty(&world, 7));
    let before = replicas(&world);
    for draining in [false, true, false] {
        let node = NodeId(7);
        world.commit(Entry::SetDraining { node, draining });
        world.controller = Controller::new(world.now());
        world.run(50);
        assert_eq!((voters(&world), replicas(&world)), ([5; 2], before.clone()));
    }
    for node in 1..=3 {
        world.down.insert(NodeId(node), u64::MAX);
        world.run(200);
        assert_eq!(voters(&world), [5; 2], "with {node} dead machines");
    }
}

#[test]
fn drains_finish_down_to_three_machines() {
    for together in [1, 2, 4] {
        let mut world = cluster(together, "abcdefg", "");
        for node in 1..=4 {
            assert_eq!(world.drain(node, false), Ok(String::new()));
            if node.is_multiple_of(together) {
                world.run(250);
                assert!((1..=node).all(|it| is_empty(&world, it)), "node {node}");
                assert_eq!(voters(&world), [if node == 1 { 5 } else { 3 }; 2]);
                assert_eq!(world.health().verdict, Verdict::Ok);
            }
        }
    }
}

#[test]
fn three_ssds_keep_the_quorum_and_the_leaders() {
    let mut world = cluster(1, "abcdefg", "");
    (5..=7).for_each(|node| world.tag(node, "ssd"));
    world.content(1).bytes = 256 << 20;
    world.run(600);
    let ssds = BTreeSet::from([5, 6, 7]);
    let groups = world.state.groups.iter();
    let metadata = groups.filter(|(_, it)| matches!(it.region, Some((Space::Meta, _))));
    assert!(metadata.clone().count() > 7, "enough to lead on each node");
    for (id, _) in metadata {
        let (nodes, leader) = (voter_nodes(&world, *id), world.groups[id].leader);
        assert!(nodes.len() == 5 && nodes.is_superset(&ssds), "{nodes:?}");
        let (_, node) = world.created[&leader.expect("it is led")];
        assert!(ssds.contains(&node.0), "{id} is led on {node}");
    }
}

#[test]
fn metadata_and_the_master_survive_any_two_of_twelve_machines() {
    for zones in ["", "xxxxyyyyzzzz"] {
        let mut world = cluster(1, "abcdefghijkl", zones);
        world.content(1).bytes = 512 << 20;
        world.content(2).bytes = 512 << 20;
        world.run(400);
        let groups = world.state.groups.iter();
        let needed = groups.filter(|(_, it)| !matches!(it.region, Some((Space::Data, _))));
        let needed = Vec::from_iter(needed.map(|(id, _)| *id));
        assert!(needed.len() > 24, "{} groups", needed.len());
        let quorums = world.controller.quorums(world.now().mono, &world.state);
        assert!(quorums.iter().any(|it| it.needed == 2), "data has three");
        for pair in pairs(12) {
            let lost = needed.iter().find(|it| !survives(&world, **it, &pair));
            assert_eq!(lost, None, "without {pair:?}");
        }
    }
}
