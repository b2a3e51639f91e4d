//! A drain or repair that waits for free space says so in the status, and finishes once there is some.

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
