//! A volume's policy never makes the groups of other volumes depend on a further node, machine or zone.

use std::collections::BTreeSet;
use std::format;

use polyfs_schema::messages::{Name, RefusalReason};
use polyfs_schema::pool::{Policy, PolicyError, Replicas};
use polyfs_schema::volume::{
    Quota, RootSpec, VolumeChange, VolumeEntry, VolumeRequest, VolumeSettings,
};

use super::super::health::Verdict;
use super::super::*;
use super::world::World;
use super::{join, stable};

const FIVE: Policy = Policy::new(Replicas::Count(5), None, false);

/// Each node has a letter for its machine, and one for its zone unless `zones` is empty.
fn cluster(seed: u64, machines: &str, zones: &str) -> World {
    let mut world = stable(seed, machines.len() as u64);
    world.elastic.is_steady = true;
    for (at, node) in world.state.nodes.values_mut().enumerate() {
        node.address = format!("{}:{at}", &machines[at..=at]);
        node.zone = zones.get(at..=at).unwrap_or_default().into();
    }
    world.run(400);
    world
}

pub(super) fn voter_nodes(world: &World, group: GroupId) -> BTreeSet<u64> {
    let voters = world.voters(group).into_iter();
    voters.map(|it| world.created[&it].1.0).collect()
}

/// Whether a group keeps its quorum without these nodes.
pub(super) fn survives(world: &World, group: GroupId, failed: &[u64]) -> bool {
    let voters = voter_nodes(world, group);
    voters.iter().filter(|it| !failed.contains(it)).count() * 2 > voters.len()
}

/// Checks at each step that the groups outside the pools survive the loss of these nodes, if they did at the start.
#[track_caller]
fn run_surviving(world: &mut World, failed: &[u64]) {
    let groups = Vec::from_iter(
        (0..=4)
            .map(GroupId)
            .filter(|it| survives(world, *it, failed)),
    );
    for _ in 0..200 {
        world.run(1);
        for group in &groups {
            let is_kept = survives(world, *group, failed);
            assert!(is_kept, "{group} has come to depend on {failed:?}");
        }
    }
}

fn check(world: &World, policy: Policy) -> Result<(), PolicyError> {
    let request = VolumeRequest::Propose(VolumeEntry::CreateWithPolicy {
        name: "new".into(),
        quota: Quota::default(),
        root: RootSpec::default(),
        settings: VolumeSettings::default(),
        policy,
    });
    world.controller.check_domains(&world.state, &request)
}

fn on_ssds(world: &mut World, nodes: &[u64]) -> Policy {
    let tags = nodes.iter().map(|it| (NodeId(*it), ["ssd".into()].into()));
    world.state.tags = tags.collect();
    Policy::new(Replicas::Default, Some("ssd".into()), false)
}

#[test]
fn five_replicas_that_cannot_be_separated_are_refused_and_weaken_no_other_volume() {
    let (needed, found) = (5, 3);
    for (machines, zones, error) in [
        ("abcde", "xyzxx", PolicyError::UnevenZones { needed }),
        ("abcaa", "", PolicyError::TooFewMachines { needed, found }),
    ] {
        let mut world = cluster(1, machines, zones);
        assert_eq!(check(&world, FIVE), Err(error));
        // An earlier release has accepted it.
        let (_, pool) = world.create("vip", FIVE);
        run_surviving(&mut world, &[1, 4, 5]);
        assert!((0..=4).all(|it| survives(&world, GroupId(it), &[1, 4, 5])));
        assert_eq!(world.voters(pool).len(), 5);
        let health = world.health();
        assert_eq!(health.verdict, Verdict::Degraded);
        assert!(health.why.concat().contains("the 5 replicas of vip share"));
    }
}

#[test]
fn shared_groups_wait_for_the_node_that_separates_five_voters() {
    for (seed, has_copies) in (1..=4).zip([false, true].into_iter().cycle()) {
        let mut world = cluster(seed, "abcdef", "xxxyyz");
        world.set("master_replicas", 3);
        world.run(100);
        if has_copies {
            world.create("all", Policy::new(Replicas::All, None, false));
        }
        assert_eq!(check(&world, FIVE), Ok(()));
        let spare = [4, 5].map(NodeId).into_iter();
        let mut spare = spare.filter(|it| !world.staying(GroupId(1)).contains(it));
        world.down.insert(spare.next().expect("one"), u64::MAX);
        world.run(10);
        world.create("vip", FIVE);
        run_surviving(&mut world, &[1, 2, 3]);
        world.down.clear();
        run_surviving(&mut world, &[1, 2, 3]);
        assert!((0..=2).all(|it| world.voters(GroupId(it)).len() == 5));
        assert_eq!(world.health().why, Vec::<String>::new());
    }
}

#[test]
fn a_master_with_copies_leaves_its_zone_when_other_zones_join_together() {
    let mut world = cluster(1, "abc", "xxx");
    world.create("all", Policy::new(Replicas::All, None, false));
    world.run(100);
    for (node, zone) in (4..).zip(["y", "y", "z", "z"]) {
        join(&mut world, node);
        let joined = world.state.nodes.get_mut(&NodeId(node));
        joined.expect("it has joined").zone = zone.into();
    }
    world.run(1000);
    assert!((0..=2).all(|it| survives(&world, GroupId(it), &[1, 2, 3])));
}

#[test]
fn in_two_zones_a_group_keeps_its_majority_where_it_is() {
    for seed in 1..=4 {
        let mut world = cluster(seed, "abcdef", "xxxyyy");
        // Otherwise metadata keeps five voters on six machines.
        world.set("replicas", 3);
        let sides = |world: &World| [0, 1, 2].map(|it| survives(world, GroupId(it), &[1, 2, 3]));
        let before = sides(&world);
        let (volume, pool) = world.create("vip", FIVE);
        assert_eq!(survives(&world, pool, &[1, 2, 3]), before[0]);
        world.run(200);
        assert_eq!((world.voters(GroupId(1)).len(), sides(&world)), (5, before));
        world.change(volume, VolumeChange::SetPolicy(Policy::default()));
        world.run(200);
        assert_eq!((world.voters(GroupId(1)).len(), sides(&world)), (3, before));
    }
}

#[test]
fn one_of_two_nodes_has_every_vote() {
    for (seed, nodes) in (1..=6).zip([2, 3].into_iter().cycle()) {
        let mut world = stable(seed, nodes);
        for name in ["a", "b", "c", "d"] {
            world.create(name, Policy::new(Replicas::Default, None, true));
            world.run(50);
        }
        if nodes == 3 {
            world.drain(1, true).expect("forced");
        }
        world.run(300);
        let voters = world.groups.keys().flat_map(|id| voter_nodes(&world, *id));
        let voters = BTreeSet::from_iter(voters);
        assert_eq!(voters.len(), 1, "both nodes are needed, seed {seed}");
    }
}

#[test]
fn a_quorum_in_one_zone_degrades_the_cluster_until_it_has_moved() {
    let mut world = cluster(1, "abcde", "");
    let voters = voter_nodes(&world, GroupId(1));
    for id in voters.iter().take(2) {
        let node = world.state.nodes.get_mut(&NodeId(*id));
        node.expect("a member").zone = "x".into();
    }
    let health = world.controller.health(world.now().mono, &world.state);
    assert_eq!(health.verdict, Verdict::Degraded);
    assert!(health.why.concat().contains("voters in one zone"));
    world.run(400);
    assert_eq!(world.health().verdict, Verdict::Ok);
}

#[test]
fn a_policy_that_gives_up_redundancy_is_refused_or_warned_of() {
    let warnings = |world: &World, policy| world.controller.policy_warnings(&world.state, &policy);
    let mut world = cluster(1, "aabcde", "xxxxyz");
    let (needed, found) = (3, 2);
    let policy = on_ssds(&mut world, &[1, 2, 5]);
    let refusal = PolicyError::TooFewMachines { needed, found };
    assert_eq!(check(&world, policy), Err(refusal));

    let policy = on_ssds(&mut world, &[1, 3, 4]);
    assert_eq!(check(&world, policy.clone()), Ok(()));
    let (tag, zones) = (Name("ssd".into()), 1);
    let warning = RefusalReason::FewZones { tag, zones };
    assert_eq!(warnings(&world, policy), [warning]);

    let policy = on_ssds(&mut world, &[1, 5, 6]);
    assert_eq!(warnings(&world, policy), []);
    let scratch = Policy::new(Replicas::Count(1), None, false);
    assert_eq!(warnings(&world, scratch), [RefusalReason::OneReplica]);

    let world = cluster(1, "aaaaa", "");
    assert_eq!(check(&world, FIVE), Ok(()), "a trial cluster");
    let (replicas, machines) = (5, 1);
    let warning = RefusalReason::FewMachines { replicas, machines };
    assert_eq!(warnings(&world, FIVE), [warning]);
    assert_eq!(warnings(&world, Policy::default()), []);
}
