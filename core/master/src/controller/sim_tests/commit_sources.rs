//! The leader of a shared region follows the machine that commits to it, unless that would do harm.

use polyfs_schema::condition::Fitness;

use super::super::*;
use super::leaders::{nodes_of, steady};
use super::world::{STEP, World};

/// Three machines with a node each.
struct Shared {
    world: World,
    region: GroupId,
}

impl Shared {
    fn new(seed: u64) -> Self {
        let world = steady(seed, 3);
        let mut groups = world.state.groups.keys().copied();
        let region = groups.find(|id| *id != GroupId::MASTER);
        Self {
            region: region.expect("a cluster has regions"),
            world,
        }
    }

    /// Each writer sends so many commits per window. Returns how often the leader has changed.
    fn commit(&mut self, writers: &[(NodeId, u32)], windows: u64) -> u64 {
        let term = self.world.groups[&self.region].term;
        let count = |(node, requests): &(NodeId, u32)| {
            CommitCount::new(self.region, Some(node.0.into()), *requests)
        };
        let counts = Vec::from_iter(writers.iter().map(count));
        let steps = CommitCount::WINDOW.as_secs() / STEP.as_secs();
        for step in 0..windows * steps {
            let (now, controller) = (self.world.now().mono, &mut self.world.controller);
            let machines = (1..=3).map(|it| (NodeId(it), u128::from(it)));
            controller.boot_ids.extend(machines);
            if step % steps == 0 {
                controller.count_commits(now, &counts);
            }
            self.world.run(1);
        }
        self.world.groups[&self.region].term - term
    }

    fn followers(&self) -> [NodeId; 2] {
        let followers = nodes_of(&self.world, self.region).1;
        followers.try_into().expect("it has three voters")
    }
}

#[test]
fn a_leader_follows_only_a_busy_machine_with_most_commits() {
    let mut shared = Shared::new(1);
    let [writer, other] = shared.followers();
    assert_eq!(shared.commit(&[(writer, 20)], 10), 0);
    assert_eq!(shared.commit(&[(writer, 60), (other, 40)], 10), 0);
    assert_eq!(shared.commit(&[(writer, 80), (other, 20)], 4), 1);
    assert_eq!(nodes_of(&shared.world, shared.region).0, writer);
    assert_eq!(shared.commit(&[(writer, 100)], 30), 0);
}

#[test]
fn writers_that_take_turns_do_not_make_a_leader_flap() {
    let (slow, fast) = (CommitCount::BURST - 1, CommitCount::BURST);
    let cases = [(slow, 2, 0), (slow, 4, 1), (slow, 13, 3)];
    let bursts = [(fast, 1, 1), (fast, 4, 1), (fast, 13, 3)];
    for (commits, windows, moves_max) in cases.into_iter().chain(bursts) {
        let mut shared = Shared::new(2);
        let turns = shared.followers().into_iter().cycle().take(10);
        let moves: u64 = turns
            .map(|it| shared.commit(&[(it, commits)], windows))
            .sum();
        assert!(moves <= moves_max, "the leader flaps: {moves} moves");
    }
}

#[test]
fn a_leader_does_not_follow_its_writer_to_a_slow_node() {
    let mut shared = Shared::new(3);
    let [writer, _] = shared.followers();
    shared.world.elastic.fitness.insert(writer, Fitness::Slow);
    // The master learns that with the next heartbeat, which a burst would overtake.
    shared.world.run(1);
    assert_eq!(shared.commit(&[(writer, 100)], 30), 0);
}

#[test]
fn a_burst_moves_a_leader_at_once_unless_another_machine_is_writing() {
    let mut shared = Shared::new(4);
    let [first, second] = shared.followers();
    let burst = |node| [(node, CommitCount::BURST)];
    assert_eq!(shared.commit(&burst(first), 1), 1);
    assert_eq!(shared.commit(&[(first, 40)], 6), 0);
    assert_eq!(shared.commit(&burst(second), 1), 0);
    assert_eq!(shared.commit(&[], 6), 0);
    assert_eq!(shared.commit(&burst(second), 1), 1);
    assert_eq!(nodes_of(&shared.world, shared.region).0, second);
}
