//! Local volumes follow their steady writer, within the limits of zones and space, and then stay.

use std::collections::BTreeSet;

use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::volume::{Setting, VolumeChange, VolumeSettings};

use super::super::*;
use super::elastic::REGION_SIZE;
use super::leaders::{nodes_of, steady};
use super::world::{STEP, World};

struct Local {
    world: World,
    volume: VolumeId,
    first: GroupId,
}

impl Local {
    /// Six machines with a node each.
    fn new(seed: u64, replicas: Replicas) -> Self {
        let mut world = steady(seed, 6);
        let (volume, first) = world.create("db", Policy::new(replicas, None, true));
        let mut local = Self {
            world,
            volume,
            first,
        };
        local.write(&[], 200);
        local
    }

    /// Each of `writers` sends one request per step.
    fn write(&mut self, writers: &[NodeId], seconds: u64) {
        for _ in 0..seconds / STEP.as_secs() {
            let controller = &mut self.world.controller;
            controller
                .boot_ids
                .extend((1..=6).map(|it| (NodeId(it), u128::from(it))));
            for node in writers {
                controller.count_writes(&[WriteCount::new(self.volume, node.0.into(), 1)]);
            }
            self.world.run(1);
        }
    }

    fn regions(&self) -> impl Iterator<Item = GroupId> {
        let all = self.world.state.groups.keys().copied();
        all.filter(|id| self.world.pool(*id) == Some(self.volume))
    }

    fn leaders(&self) -> BTreeSet<NodeId> {
        self.regions()
            .map(|id| nodes_of(&self.world, id).0)
            .collect()
    }

    /// Rises with each new leader or replica.
    fn changes(&self) -> u64 {
        let of = |id| self.world.groups[&id].term + self.world.state.groups[&id].version;
        self.regions().map(of).sum()
    }

    fn followers(&self) -> Vec<NodeId> {
        nodes_of(&self.world, self.first).1
    }

    fn node_without_vote(&self) -> NodeId {
        let is_free = |it: &NodeId| !self.followers().contains(it) && !self.leaders().contains(it);
        (1..=6).map(NodeId).find(is_free).expect("six nodes")
    }

    fn fill(&mut self, regions: u64) {
        self.world.set("region_size", REGION_SIZE);
        self.world.content(self.first.0).bytes = regions * REGION_SIZE;
    }
}

#[test]
fn the_leader_follows_the_main_writer_within_a_minute() {
    let mut local = Local::new(1, Replicas::Default);
    for writer in local.followers() {
        let other = local.node_without_vote();
        local.write(&[writer, writer, writer, writer, other], 60);
        assert_eq!(local.leaders(), [writer].into());
    }
}

#[test]
fn only_an_exclusive_volume_follows_a_writer_that_has_paused() {
    let mut local = Local::new(2, Replicas::Default);
    let writer = local.followers()[0];
    local.world.commit(Entry::CreateSession {
        volume: "db".into(),
        read_only: false,
        nonce: 1,
    });
    for is_exclusive in [false, true] {
        let settings = VolumeSettings::default().with(Setting::Exclusive, is_exclusive);
        local
            .world
            .change(local.volume, VolumeChange::Configure(settings));
        local.write(&[writer], 2);
        local.write(&[], 58);
        assert_eq!(local.leaders() == [writer].into(), is_exclusive);
    }
}

#[test]
fn a_replica_or_a_vote_follows_and_stays_under_a_new_master() {
    for seed in polyfs_seeds::wanted(0..6) {
        let all = [Replicas::Default, Replicas::Count(1), Replicas::All];
        let mut local = Local::new(seed, all[usize::try_from(seed % 3).unwrap()]);
        let writer = local.node_without_vote();
        local.fill(4);
        local.write(&[writer], 2000);
        assert_eq!(local.leaders(), [writer].into(), "seed {seed}: not local");
        let before = local.changes();
        local.write(&[writer], 200);
        local.world.controller = Controller::new(local.world.now());
        local.write(&[], 200);
        assert_eq!(local.changes(), before, "seed {seed}: not local for good");
    }
}

#[test]
fn alternating_writers_move_nothing() {
    let mut local = Local::new(3, Replicas::Default);
    let (writers, before) = (local.followers(), local.changes());
    for writer in writers.iter().cycle().take(20) {
        local.write(&[*writer], 20);
    }
    assert_eq!(local.changes(), before, "the pool flaps");
}

#[test]
fn a_large_pool_waits_longer_for_a_replica() {
    let mut local = Local::new(4, Replicas::Default);
    local.world.set("region_size", 1_u64 << 40);
    local
        .world
        .elastic
        .capacities
        .extend((1..=6).map(|it| (NodeId(it), 1 << 40)));
    local.world.content(local.first.0).bytes = 8 << 30;
    let writer = local.node_without_vote();
    for (seconds, has_replica) in [(580, false), (80, true)] {
        local.write(&[writer], seconds);
        assert_eq!(
            local.world.staying(local.first).contains(&writer),
            has_replica
        );
    }
}

#[test]
fn a_replica_that_follows_replaces_the_one_in_its_zone() {
    let mut local = Local::new(5, Replicas::Default);
    for (id, node) in &mut local.world.state.nodes {
        node.zone = format!("z{}", id.0 % 3);
    }
    for writer in (1..=6).map(NodeId) {
        local.write(&[writer], 300);
        assert_eq!(local.leaders(), [writer].into());
        let holders = local.world.staying(local.first);
        assert_eq!(
            BTreeSet::from_iter(holders.iter().map(|it| it.0 % 3)).len(),
            3
        );
    }
}

#[test]
fn a_small_writer_gets_only_the_part_that_fits() {
    let mut local = Local::new(6, Replicas::Default);
    let (writer, capacity) = (local.node_without_vote(), 1 << 30);
    let size = |it| {
        if it == writer {
            capacity
        } else {
            16 * capacity
        }
    };
    local
        .world
        .elastic
        .capacities
        .extend((1..=6).map(NodeId).map(|it| (it, size(it))));
    local.world.set("region_size", capacity / 8);
    local.world.content(local.first.0).bytes = 2 * capacity;
    local.write(&[writer], 3000);
    let percent = local.world.vitals(writer).used_bytes * 100 / capacity;
    assert!((50..=70).contains(&percent), "{percent}% used");
    let before = local.changes();
    local.write(&[writer], 200);
    assert_eq!(local.changes(), before);
}

#[test]
fn the_leaders_of_a_large_pool_follow_64_at_a_time() {
    let mut local = Local::new(1, Replicas::Count(5));
    local
        .world
        .elastic
        .capacities
        .extend((1..=6).map(|it| (NodeId(it), 1 << 40)));
    local.fill(128);
    local.write(&[], 400);
    let (writer, mut counts) = (local.followers()[0], Vec::new());
    for _ in 0..22 {
        local.write(&[writer], 2);
        let now = local.world.now().mono;
        let transfers = local.world.controller.transferred.values();
        counts.push(transfers.filter(|it| **it == (now, writer)).count());
    }
    assert_eq!(counts.iter().max(), Some(&64), "{counts:?}");
}
