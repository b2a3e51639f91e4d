//! Machines with several nodes, unequal zones, and what the status claims about them.

use std::collections::BTreeSet;

use polyfs_schema::ids::{BootNumber, StoreId};

use super::super::health::Verdict;
use super::super::*;
use super::stable;
use super::world::World;

/// Whether some choice of `voters` of these (zone, machine) pairs survives the loss of any machine, and of any of three zones.
pub(super) fn can_separate(nodes: &[(String, &str)], voters: usize) -> bool {
    let zones = BTreeSet::from_iter(nodes.iter().map(|it| &it.0)).len();
    let choices = (0..1_u32 << nodes.len()).filter(|bits| bits.count_ones() as usize == voters);
    let mut choices = choices.map(|bits| {
        let chosen = nodes
            .iter()
            .enumerate()
            .filter(|(at, _)| bits >> at & 1 == 1);
        Vec::from_iter(chosen.map(|(_, it)| it))
    });
    choices.any(|chosen| are_separate(&chosen, zones))
}

fn are_separate(voters: &[&(String, &str)], zones: usize) -> bool {
    voters.iter().all(|(zone, machine)| {
        let in_zone = voters.iter().filter(|it| it.0 == *zone).count();
        voters.iter().filter(|it| it.1 == *machine).count() == 1
            && (zones < 3 || in_zone * 2 < voters.len())
    })
}

/// Checks that each group's voters are apart if they can be.
pub(super) fn check_separation(world: &World) -> Result<(), String> {
    let all = world.locations(world.usable());
    let zones = BTreeSet::from_iter(all.iter().map(|it| &it.0)).len();
    for id in world.groups.keys() {
        let voters = world.locations(world.staying(*id));
        if voters.len() > 2
            && !are_separate(&Vec::from_iter(&voters), zones)
            && can_separate(&all, voters.len())
        {
            return Err(format!("{id} is crowded: {voters:?} of {all:?}"));
        }
    }
    Ok(())
}

fn join(world: &mut World, address: &str, zone: &str) {
    world.state.apply(Entry::Join {
        store: StoreId(world.state.nodes.len() as u128 + 1),
        boot: BootNumber(1),
        process: 0,
        address: address.into(),
        zone: zone.into(),
        capacity: 1,
    });
}

#[test]
fn an_existing_cluster_moves_its_voters_to_distinct_machines() {
    for zone in ["", "z"] {
        let mut world = stable(1, 6);
        for (id, node) in &mut world.state.nodes {
            (node.address, node.zone) = (format!("h{}:{}", id.0.div_ceil(2), id.0), zone.into());
        }
        assert_eq!(world.settle(), Ok(()));
        assert_eq!(world.voters(GroupId::MASTER).len(), 3);
    }
}

#[test]
fn each_of_two_hosts_has_a_replica_of_every_group() {
    let mut world = stable(1, 4);
    for (id, node) in &mut world.state.nodes {
        (node.address, node.zone) = (format!("h{}:{}", id.0 / 4, id.0), String::new());
    }
    world.run(600);
    for (id, group) in &world.state.groups {
        assert!(
            group.replicas.values().any(|it| it.node == NodeId(4)),
            "{id}"
        );
    }
}

#[test]
fn no_zone_keeps_the_masters_quorum() {
    let mut world = stable(2, 1);
    world
        .state
        .nodes
        .get_mut(&NodeId(1))
        .expect("the first")
        .zone = "a".into();
    for (number, (zone, voters)) in [("b", 1), ("c", 3), ("a", 3), ("a", 3), ("b", 5), ("c", 5)]
        .into_iter()
        .enumerate()
    {
        join(&mut world, &format!("h{number}"), zone);
        assert_eq!(world.settle(), Ok(()));
        assert_eq!(world.voters(GroupId::MASTER).len(), voters);
    }
}

#[test]
fn boot_ids_join_addresses_once_all_are_known() {
    let mut world = stable(3, 4);
    let mut machines = |boot_ids: &[u128]| {
        world.controller.boot_ids = (1..).map(NodeId).zip(boot_ids.iter().copied()).collect();
        let domains = world.controller.domains(&world.state);
        [1, 2, 3, 4].map(|node| domains.of(NodeId(node)).machine.0)
    };
    assert_eq!(machines(&[7, 7, 8]), [1, 2, 3, 4]);
    assert_eq!(machines(&[7, 7, 8, 9]), [1, 1, 3, 4]);
    assert_eq!(machines(&[7, 7, 7, 7]), [1, 2, 3, 4], "a trial cluster");
}

#[test]
fn a_lagging_voter_degrades_the_cluster_and_is_in_no_quorum() {
    let mut world = stable(4, 3);
    world.elastic.is_steady = true;
    world.run(100);
    let (group, leader) = (GroupId(1), world.groups[&GroupId(1)].leader);
    let follower = world
        .voters(group)
        .into_iter()
        .find(|it| Some(*it) != leader);
    world.elastic.stuck.extend(follower);
    world.run(8);
    let health = world.health();
    assert_eq!(health.verdict, Verdict::Degraded, "the lag is not reported");
    assert!(health.why.concat().contains("is catching up in 1 groups"));
    let quorums = world.controller.quorums(world.now().mono, &world.state);
    assert!(quorums.iter().any(|it| it.voters.len() == 2));
    world.elastic.stuck.clear();
    world.run(4);
    assert_eq!(world.health().verdict, Verdict::Ok);
}

#[test]
fn a_voter_that_is_always_a_batch_behind_does_not_lag() {
    let mut world = stable(5, 3);
    world.elastic.is_steady = true;
    world.run(100);
    for _ in 0..50 {
        world.step += 1;
        for group in world.groups.values_mut() {
            group
                .members
                .values_mut()
                .for_each(|it| it.1 = group.last_log);
            group.last_log += 1000;
        }
        assert_eq!(world.health().verdict, Verdict::Ok);
    }
}

#[test]
fn a_wiped_host_is_refilled_without_waiting_for_dead_after() {
    let mut world = stable(6, 3);
    world.down.insert(NodeId(3), u64::MAX);
    join(&mut world, "3", "");
    world.run(300);
    assert_eq!(world.at_goal(), Ok(()));
    assert!(world.state.dead.is_empty());
    let (node, successor, health) = (NodeId(3), NodeId(4), world.health());
    assert_eq!(health.verdict, Verdict::Ok);
    assert_eq!(
        health.why,
        [HealthReason::NodeReplaced { node, successor }.released_text()]
    );
}

#[test]
fn a_member_that_moves_to_anothers_address_replaces_nothing() {
    let mut world = stable(7, 3);
    world.down.insert(NodeId(2), u64::MAX);
    let moved = world.state.nodes.get_mut(&NodeId(3)).expect("a member");
    (moved.address, moved.boot) = ("2".into(), BootNumber(2));
    world.run(20);
    assert_eq!(
        world.controller.liveness(world.now().mono, NodeId(2)),
        Liveness::Silent
    );
}
