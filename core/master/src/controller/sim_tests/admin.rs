//! Admin commands in the model cluster: their refusals and their effects.

use std::string::String;

use super::super::health::{Health, Verdict};
use super::super::*;
use super::elastic::filled;
use super::world::World;
use crate::entry::Why;
use crate::operator::Order;
use crate::status::{ClusterStatus, NodeState};

impl World {
    /// The status after a heartbeat of every running node, which may take several steps.
    fn status(&mut self) -> ClusterStatus {
        (0..8).for_each(|_| self.report());
        ClusterStatus::new(
            NodeId(1),
            &self.state,
            &self.controller,
            true,
            self.now().mono,
        )
    }

    pub(super) fn health(&mut self) -> Health {
        self.status();
        self.controller.health(self.now().mono, &self.state)
    }

    /// Returns the command's warnings, or its refusal.
    pub(super) fn order(&mut self, order: Order) -> Result<String, String> {
        self.status();
        let (entry, losses) = self
            .controller
            .check_command(self.now().mono, &self.state, &order)
            .map_err(|refusal| refusal.released_text())?;
        self.commit(entry);
        Ok(losses.iter().map(|it| it.released_text()).collect())
    }

    pub(super) fn drain(&mut self, node: u64, force: bool) -> Result<String, String> {
        self.order(Order::Drain {
            node: NodeId(node),
            force,
        })
    }

    pub(super) fn remove(&mut self, node: u64, force: bool) -> Result<String, String> {
        self.order(Order::Remove {
            node: NodeId(node),
            force,
        })
    }

    fn kill(&mut self, node: u64) {
        self.down.insert(NodeId(node), u64::MAX);
        (0..4).for_each(|_| self.step());
    }
}

#[track_caller]
fn assert_contains(text: Option<String>, what: &str) {
    assert!(
        text.as_ref().is_some_and(|text| text.contains(what)),
        "{text:?}"
    );
}

#[test]
fn a_node_is_drained_and_then_removed() {
    let mut world = filled(1, 4, 4);
    assert_contains(world.remove(2, false).err(), "drain it first");
    assert_contains(world.drain(9, false).err(), "no node n9");
    assert_eq!(world.drain(2, false), Ok(String::new()));
    assert_contains(
        world.drain(3, false).err(),
        "only 2 usable nodes remain for 3 copies",
    );
    let mut shown = false;
    while world.at_rest().is_err() {
        world.step();
        let moves = world.status().moves;
        let mut drained = moves.iter().filter(|line| line.why == Why::Drain);
        shown |= drained.any(|line| line.from == Some(NodeId(2)) && line.bytes_left > 0);
        assert!(world.step < 2 * super::END, "it ends");
    }
    assert!(shown, "the status reports it");
    let line = &world.status().nodes[1];
    assert_eq!(
        (line.state, line.replicas, line.leaders),
        (NodeState::Draining, 0, 0)
    );
    assert_eq!(world.remove(2, false), Ok(String::new()));
    assert_eq!(world.remove(2, false), Ok(String::new()), "a repeat");
    let status = world.status();
    assert_eq!((status.health, status.nodes.len()), (Verdict::Ok, 3));
    assert_contains(world.drain(3, true).ok(), "only 2 usable nodes");
    assert!(world.state.nodes[&NodeId(3)].draining);
}

#[test]
fn a_drain_is_refused_when_the_others_have_no_free_space() {
    let mut world = filled(2, 4, 4);
    let used = world.vitals(NodeId(3)).used_bytes;
    world.elastic.capacities.insert(NodeId(3), used + used / 8);
    assert_contains(world.drain(2, false).err(), "has room for g");
}

#[test]
fn a_removed_unreachable_node_is_replaced_at_once_unless_it_is_needed() {
    let mut world = filled(3, 5, 4);
    world.kill(2);
    world.kill(3);
    assert_contains(world.remove(2, false).err(), "no living majority");
    world.down.remove(&NodeId(3));
    (0..4).for_each(|_| world.step());
    assert_eq!(world.remove(2, false), Ok(String::new()));
    let began = world.now().mono;
    assert_eq!(world.settle(), Ok(()));
    assert!(world.now().mono.since(began) < DEAD_AFTER / 2);
    assert_eq!(world.health().verdict, Verdict::Ok);
}

#[test]
fn a_node_that_is_marked_dead_is_replaced_at_once_and_may_return() {
    // The master group has five voters, so a replacement needs a sixth node.
    let (mut world, node) = (filled(3, 6, 4), NodeId(2));
    assert_contains(world.order(Order::MarkDead { node }).err(), "is running");
    world.kill(2);
    for _ in 0..2 {
        assert_eq!(world.order(Order::MarkDead { node }), Ok(String::new()));
    }
    let began = world.now().mono;
    assert_eq!(world.settle(), Ok(()));
    assert!(world.now().mono.since(began) < DEAD_AFTER / 2);
    assert_eq!(world.health().verdict, Verdict::Ok);
    world.down.remove(&node);
    (0..8).for_each(|_| world.step());
    assert!(world.state.dead.is_empty());
}

/// The node may return, and two nodes would have only one voter.
#[test]
fn an_unreachable_one_of_three_is_removed_only_when_another_has_joined() {
    let mut world = filled(3, 3, 4);
    world.kill(2);
    assert_contains(world.remove(2, false).err(), "only 2 usable nodes remain");
    super::join(&mut world, 4);
    assert_eq!(world.remove(2, false), Ok(String::new()));
}

#[test]
fn an_empty_dead_node_is_listed_but_does_not_degrade_even_after_a_failover() {
    let mut world = filled(4, 4, 2);
    world.set("dead_after", "20s");
    world.kill(2);
    assert_eq!(world.health().verdict, Verdict::Degraded);
    assert_eq!(world.settle(), Ok(()));
    world.controller = Controller::new(world.now());
    let status = world.status();
    assert_eq!(
        (status.health, status.nodes[1].state),
        (Verdict::Ok, NodeState::Dead)
    );
    world.down.clear();
    assert_eq!(world.settle(), Ok(()));
    assert!(world.unevenness() <= 10, "it is used again");
    let events = world.state.events.values();
    let reported: Vec<&str> = events
        .map(|event| &event.what[..])
        .filter(|what| what.starts_with("n2 "))
        .collect();
    assert_eq!(reported, ["n2 is given up for dead", "n2 is back"]);
}

/// Until its first heartbeat a new node seems to have no free space, so a drain would be refused.
#[test]
fn admin_commands_wait_briefly_for_a_new_nodes_first_heartbeat() {
    let mut world = filled(1, 3, 4);
    let can_judge = |world: &World| world.controller.can_judge(world.now().mono, &world.state);
    world.status();
    assert!(can_judge(&world));
    world.commit(Entry::Join {
        store: polyfs_schema::ids::StoreId(99),
        boot: polyfs_schema::ids::BootNumber(1),
        process: 0,
        address: "x".into(),
        zone: String::new(),
        capacity: 1,
    });
    assert!(!can_judge(&world));
    world.down.insert(NodeId(4), u64::MAX);
    (0..8).for_each(|_| world.step());
    world.status();
    assert!(can_judge(&world));
}
