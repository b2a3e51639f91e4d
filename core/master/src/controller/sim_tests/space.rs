//! A drain or repair that waits for free space says so in the status, and finishes once there is some. A replica that a full
//! disk blocks is rebuilt only when that is safe and useful.

use super::super::*;
use super::elastic::filled;
use super::join;
use super::world::World;

const SPARE: NodeId = NodeId(4);

/// The nodes that the status names as short of space.
fn awaited(world: &mut World) -> Option<String> {
    let why = world.health().why;
    why.iter()
        .find_map(|text| match HealthReason::decode(text) {
            HealthReason::NoSpaceForReplicas { nodes, .. } => Some(nodes.to_string()),
            _ => None,
        })
}

#[test]
fn a_drain_or_repair_names_the_spare_node_that_lacks_space() {
    // A node can be too small for a replica without being full.
    for (is_drain, capacity) in [(true, 0), (false, 0), (true, 1 << 16), (false, 1 << 16)] {
        let mut world = filled(2, 3, 4);
        world.set("dead_after", "30s");
        world.elastic.capacities.insert(SPARE, capacity);
        join(&mut world, SPARE.0);
        world.run(20);
        assert_eq!(awaited(&mut world), None);
        if is_drain {
            world.drain(3, true).expect("it is forced");
        } else {
            world.down.insert(NodeId(3), u64::MAX);
        }
        world.run(200);
        assert_eq!(
            awaited(&mut world).as_deref(),
            Some("n4"),
            "drain: {is_drain}, capacity: {capacity}"
        );
        world.elastic.capacities.remove(&SPARE);
        world.run(5);
        assert_eq!(
            awaited(&mut world),
            None,
            "waiting for other moves is no lack of space"
        );
        assert_eq!(world.settle(), Ok(()));
        assert!(
            world
                .groups
                .keys()
                .flat_map(|id| world.voters(*id))
                .all(|it| world.created[&it].1 != NodeId(3))
        );
    }
}

/// Three nodes, and the followers of a data region. The first is blocked on a full node that could hold `limit_bytes`.
fn with_blocked_follower(limit_bytes: u64) -> (World, [(ReplicaId, NodeId); 2]) {
    let mut world = filled(2, 3, 1);
    world.run(100);
    let group = GroupId(3);
    let mut followers = world.voters(group);
    followers.retain(|id| Some(*id) != world.groups[&group].leader);
    let followers = followers.iter().map(|id| (*id, world.created[id].1));
    let followers: [_; 2] = Vec::from_iter(followers).try_into().expect("two");
    let (replica, node) = followers[0];
    world.elastic.stuck.insert(replica);
    world.elastic.capacities.insert(node, 1);
    world.elastic.data_limits.insert(node, limit_bytes);
    (world, followers)
}

#[test]
fn a_blocked_replica_is_rebuilt_once_its_nodes_data_fits() {
    let (mut world, [(replica, node), _]) = with_blocked_follower(1 << 16);
    world.run(100);
    assert!(world.created.contains_key(&replica), "discarded in vain");
    assert_eq!(world.health().under_replicated, 1);
    world.elastic.data_limits.insert(node, 1 << 30);
    world.run(40);
    assert!(!world.created.contains_key(&replica));
    world.elastic.capacities.remove(&node);
    assert_eq!(world.settle(), Ok(()));
    assert_eq!(world.health().under_replicated, 0);
}

/// The node has deleted the difference that filled it, and 2% are free.
#[test]
fn a_replica_that_fits_only_once_is_rebuilt_on_a_nearly_full_node() {
    let (mut world, [(replica, node), _]) = with_blocked_follower(0);
    let capacity = world.vitals(node).used_bytes * 102 / 100;
    world.elastic.capacities.insert(node, capacity);
    world.elastic.data_limits.insert(node, capacity);
    world.run(150);
    assert!(!world.created.contains_key(&replica), "it stays blocked");
    assert_eq!(world.health().under_replicated, 0, "it was not replaced");
}

#[test]
fn a_blocked_replica_is_kept_while_its_quorum_needs_it() {
    let (mut world, [(replica, _), (_, other)]) = with_blocked_follower(1 << 30);
    world.down.insert(other, world.step + 60);
    world.run(50);
    assert!(world.created.contains_key(&replica), "discarded too early");
    world.run(60);
    assert!(!world.created.contains_key(&replica));
}

#[test]
fn passes_are_fast_only_briefly_and_only_while_groups_lack_voters() {
    let is_fast_after = |state: &MasterState, millis: u64| {
        let mut controller = Controller::new(Now::default());
        let mut now = Now::default();
        for at in (0..=millis).step_by(100) {
            now.mono = Instant(0) + Duration::from_millis(at);
            let (node, replicas) = (NodeId(1), Vec::new());
            controller.handle_input(now, state, Input::Report(NodeReport { node, replicas }));
        }
        let (next, _) = controller
            .poll_timeout()
            .expect("there is always a next pass");
        controller.is_forming() && next.since(now.mono) < Duration::from_millis(100)
    };
    let mut world = World::new(1);
    join(&mut world, 2);
    assert!(
        !is_fast_after(&world.state, 1000),
        "two nodes have one voter"
    );
    join(&mut world, 3);
    assert!(!is_fast_after(&world.state, 200), "more may be starting");
    assert!(is_fast_after(&world.state, 1000));
    assert!(!is_fast_after(&world.state, 6000), "they never came");
    assert!(!is_fast_after(&filled(2, 3, 1).state, 1000), "a failover");
}
