//! Volumes with policies in the model cluster.
//!
//! No replica is placed on a node without the required tag. In the end each group has the voters, copies and disks that its
//! volumes ask for, and stays as it is.

use std::collections::BTreeSet;

use polyfs_schema::ids::BootNumber;
use polyfs_schema::placement::{TagReport, VolumePlacement};
use polyfs_schema::pool::{Policy, PolicyError, PoolEntry, Replicas};
use polyfs_schema::volume::{Quota, RootSpec, VolumeChange, VolumeEntry, VolumeSettings};
use polyfs_seeds::Sweep;

use super::super::health::Verdict;
use super::super::*;
use super::elastic::{Content, REGION_SIZE};
use super::world::{Group, World};
use super::{join, stable};
use crate::entry::Reply;
use crate::state::encryption::holds_metadata;
use crate::status::{ClusterStatus, may_be_last_holder};

fn policy(replicas: Replicas, disks: Option<&str>) -> Policy {
    Policy::new(replicas, disks.map(String::from), false)
}

/// The last `ssds` nodes have SSDs.
fn cluster(seed: u64, nodes: u64, ssds: u64) -> World {
    let mut world = stable(seed, nodes);
    world.elastic.is_steady = true;
    world.set("dead_after", "60s");
    (1..=nodes).for_each(|node| world.tag(node, if node > nodes - ssds { "ssd" } else { "hdd" }));
    world
}

impl World {
    pub(super) fn tag(&mut self, node: u64, tag: &str) {
        let (node, boot, tags) = (NodeId(node), BootNumber(1), [tag.into()].into());
        assert_eq!(
            self.state
                .apply(Entry::SetTags(TagReport { node, boot, tags })),
            Reply::Done
        );
    }

    fn first_nodes(&mut self, policy: &Policy) -> Result<Vec<NodeId>, PolicyError> {
        self.health();
        self.controller
            .first_nodes(self.now().mono, &self.state, policy)
    }

    /// Creates a volume with its first region.
    pub(super) fn create(&mut self, name: &str, policy: Policy) -> (VolumeId, GroupId) {
        let (name, quota, root, settings) = (
            name.into(),
            Quota::default(),
            RootSpec::default(),
            VolumeSettings::default(),
        );
        self.commit(Entry::Volume(VolumeEntry::CreateWithPolicy {
            name,
            quota,
            root,
            settings,
            policy,
        }));
        let volume = self.state.header.last_volume;
        let group = self.start_pool(volume);
        self.change(volume, VolumeChange::Activate);
        (volume, group)
    }

    /// Creates the first region of a volume's pool.
    pub(super) fn start_pool(&mut self, volume: VolumeId) -> GroupId {
        let policy = self.state.catalog.policy(volume).expect("a pool").clone();
        let nodes = self.first_nodes(&policy).expect("enough nodes");
        self.commit(Entry::Pool(volume, PoolEntry::Reserve(nodes)));
        let id = self.state.header.last_group;
        self.commit(Entry::Pool(volume, PoolEntry::Activate(id)));
        let placed = &self.state.groups[&id];
        self.created.extend(
            placed
                .replicas
                .iter()
                .map(|(replica, it)| (*replica, (id, it.node))),
        );
        let members = placed
            .replicas
            .keys()
            .map(|it| (*it, (Role::Voter, 1000)))
            .collect();
        let content = Content::new(placed.region, placed.epoch);
        self.groups.insert(
            id,
            Group {
                members,
                leader: None,
                term: 1,
                last_log: 1000,
                content,
            },
        );
        id
    }

    pub(super) fn change(&mut self, id: VolumeId, change: VolumeChange) {
        let revision = self.state.catalog.get(id).expect("a volume").revision;
        let reply = self.state.apply(Entry::Volume(VolumeEntry::Change {
            id,
            revision,
            change,
        }));
        assert!(matches!(reply, Reply::VolumeChanged(Ok(_))), "{reply:?}");
    }

    fn placement(&mut self, volume: VolumeId) -> VolumePlacement {
        self.health();
        self.controller
            .placement(self.now().mono, &self.state)
            .volumes[&volume]
            .clone()
    }

    /// The tag that a group requires.
    pub(super) fn disks(&self, group: GroupId) -> Option<&str> {
        if (self.state.groups.get(&group)).is_some_and(holds_metadata) {
            return self.state.metadata_tag();
        }
        let decider = self.state.pool_policy(self.pool(group)?)?.volume;
        let record = self.state.catalog.get(decider);
        record.filter(|it| it.phase.is_live())?;
        self.state.catalog.policy(decider)?.disks.as_deref()
    }

    fn voter_nodes(&self, group: GroupId) -> BTreeSet<u64> {
        self.voters(group)
            .iter()
            .filter_map(|it| Some(self.created.get(it)?.1.0))
            .collect()
    }

    fn check_policies(&self) -> Result<(), String> {
        for (id, group) in &self.state.groups {
            let mut suitable = self.usable();
            suitable.retain(|node| self.state.has_tag(*node, self.disks(*id)));
            let (nodes, voters) = (
                BTreeSet::from_iter(group.replicas.values().map(|it| it.node)),
                self.voter_nodes(*id),
            );
            let is_everywhere = self
                .policies(*id)
                .iter()
                .any(|it| it.replicas == Replicas::All);
            let is_ssd = |node: u64| self.state.has_tag(NodeId(node), Some("ssd"));
            let misses_ssd = matches!(group.region, Some((Space::Meta, _)))
                && voters.iter().any(|it| !is_ssd(*it))
                && suitable
                    .iter()
                    .any(|it| is_ssd(it.0) && !voters.contains(&it.0));
            if voters.len() != self.goal(*id)
                || nodes.len()
                    != if is_everywhere {
                        suitable.len()
                    } else {
                        voters.len()
                    }
                || !nodes.is_subset(&suitable)
                || !group.replicas.keys().eq(self.groups[id].members.keys())
                || !group.replicas.keys().all(|it| self.up(*it))
                || misses_ssd
            {
                return Err(format!(
                    "{id} misses its policy: {voters:?} of {nodes:?}, {:?}",
                    self.policies(*id)
                ));
            }
        }
        Ok(())
    }

    /// Runs until all policies are met and the map has stopped changing.
    fn converge(&mut self) -> Result<(), String> {
        for _ in 0..60 {
            let version = self.state.header.map_version;
            self.run(40);
            if version == self.state.header.map_version
                && self.check_policies().is_ok()
                && self.health().verdict == Verdict::Ok
            {
                return Ok(());
            }
        }
        self.check_policies()?;
        Err(format!("no rest: {:?}", self.health()))
    }

    #[track_caller]
    fn assert_degraded(&mut self, text: &str) {
        let health = self.health();
        assert!(
            health.verdict == Verdict::Degraded && health.why.concat().contains(text),
            "wrong health: {health:?}"
        );
    }
}

fn random_policy(world: &mut World) -> Policy {
    let disks =
        [None, Some("ssd"), Some("hdd")][usize::try_from(world.rng.below(3)).expect("small")];
    match world.rng.below(5) {
        0 => policy(Replicas::Count(5), None),
        1 => policy(Replicas::Count(1), disks),
        2 => policy(Replicas::Default, disks),
        3 => policy(Replicas::Count(3), disks),
        _ => policy(Replicas::All, disks),
    }
}

fn run(seed: u64) -> Result<(), String> {
    let mut world = cluster(seed, 7, 4);
    world.elastic.is_steady = false;
    world.set("region_size", REGION_SIZE);
    world.set("master_replicas", 3);
    let volumes = ["a", "b", "c"].map(|name| {
        let policy = random_policy(&mut world);
        world.create(name, policy)
    });
    for (volume, group) in volumes.into_iter().cycle().take(40) {
        match world.rng.below(8) {
            0..=2 => {
                let policy = random_policy(&mut world);
                world.change(volume, VolumeChange::SetPolicy(policy));
            }
            3 | 4 => {
                _ = world.down.insert(
                    NodeId(1 + world.rng.below(7)),
                    world.step + world.rng.below(60),
                )
            }
            5 => world.controller = Controller::new(world.now()),
            6 => world.content(group.0).bytes += REGION_SIZE / 8,
            _ => {
                let (node, draining) = (NodeId(7), world.rng.below(2) == 0);
                world.commit(Entry::SetDraining { node, draining });
            }
        }
        let steps = world.rng.below(30);
        world.run(steps);
    }
    world.elastic.is_steady = true;
    world.converge()
}

#[test]
fn policies_change_amid_faults() {
    Sweep::new(0..40, 4).run(|seed| assert_eq!(run(seed), Ok(())));
}

#[test]
fn a_new_pool_keeps_its_voters_while_a_node_is_down() {
    let mut world = cluster(1, 3, 1);
    let mut refusal = |replicas, disks| {
        world
            .first_nodes(&policy(replicas, disks))
            .expect_err("refused")
            .to_string()
    };
    assert!(refusal(Replicas::Count(2), None).contains("odd number"));
    assert!(refusal(Replicas::Count(5), None).contains("the cluster has 3"));
    assert!(refusal(Replicas::Default, Some("ssd")).contains("(1 of 3 needed)"));
    assert!(refusal(Replicas::Default, Some("sdd")).ends_with("tags in use: hdd, ssd"));
    assert!(refusal(Replicas::Count(1), Some("a b")).contains("invalid tag"));
    world.down.insert(NodeId(3), u64::MAX);
    world.run(5);
    assert_eq!(
        world.first_nodes(&Policy::default()),
        Ok([1, 2, 3].map(NodeId).into())
    );
    let (needed, found) = (1, 0);
    assert_eq!(
        world.first_nodes(&policy(Replicas::Count(1), Some("ssd"))),
        Err(PolicyError::TooFewRunning { needed, found })
    );
}

#[test]
fn a_pool_keeps_its_voters_until_enough_nodes_have_its_tag() {
    let mut world = cluster(2, 6, 3);
    let (_, group) = world.create("db", policy(Replicas::Default, Some("ssd")));
    assert_eq!(world.converge(), Ok(()));
    assert!(
        world
            .drain(4, false)
            .expect_err("refused")
            .contains("the policy of db")
    );
    world.tag(4, "hdd");
    world.run(100);
    assert_eq!(world.voter_nodes(group), [4, 5, 6].into());
    world.assert_degraded("the policy of db needs 3 nodes with the tag ssd, and the cluster has 2");
    world.tag(1, "ssd");
    assert_eq!(world.converge(), Ok(()));
}

#[test]
fn a_full_tier_keeps_only_its_pools() {
    let mut world = cluster(3, 6, 3);
    let (db, group) = world.create("db", policy(Replicas::Default, Some("ssd")));
    let (scratch, _) = world.create("scratch", policy(Replicas::Count(1), Some("hdd")));
    assert_eq!(world.converge(), Ok(()));
    world.content(group.0).bytes = REGION_SIZE;
    world.elastic.capacities = (4..=6).map(|node| (NodeId(node), REGION_SIZE)).collect();
    world.run(400);
    for shared in 1..=4 {
        assert_eq!(
            world.voter_nodes(GroupId(shared)),
            [1, 2, 3].into(),
            "other volumes need a full node"
        );
    }
    world.health();
    let space = |volume| {
        let (now, state) = (world.now().mono, &world.state);
        (
            world
                .controller
                .pool_free_space(now, state, volume)
                .map(|it| it.writable_bytes),
            world.controller.is_pool_low_on_space(now, state, volume),
        )
    };
    assert_eq!(
        [space(db), space(scratch)],
        [(Some(0), true), (Some(3 << 30), false)]
    );
}

#[test]
fn metadata_leaves_a_tier_before_it_is_full_and_does_not_flap() {
    let mut world = cluster(3, 6, 3);
    let (_, group) = world.create("db", policy(Replicas::Default, Some("ssd")));
    assert_eq!(world.converge(), Ok(()));
    world.elastic.capacities = (4..=6).map(|node| (NodeId(node), REGION_SIZE)).collect();
    let (hdds, ssds) = ([1, 2, 3], [4, 5, 6]);
    for (percent, nodes) in [(85, ssds), (92, hdds), (85, hdds), (75, ssds)] {
        world.content(group.0).bytes = REGION_SIZE * percent / 100;
        world.run(400);
        assert_eq!(world.voter_nodes(GroupId(1)), nodes.into(), "at {percent}%");
    }
}

#[test]
fn metadata_prefers_distinct_zones_to_ssds() {
    let mut world = cluster(4, 6, 3);
    world
        .state
        .nodes
        .values_mut()
        .skip(3)
        .for_each(|node| node.zone = "fast".into());
    world.run(400);
    assert_eq!(world.voter_nodes(GroupId(1)).range(4..).count(), 1);
}

#[test]
fn a_lost_volume_is_named_until_it_is_removed() {
    let mut world = cluster(5, 4, 0);
    let (volume, _) = world.create("scratch", policy(Replicas::Count(1), None));
    for is_lost in [false, true] {
        world.run(200);
        assert_eq!(world.health().why, Vec::<String>::new());
        let node = world.placement(volume).depends_on.pop_first().expect("one");
        if is_lost {
            world.down.insert(node, u64::MAX);
        } else {
            assert_eq!(world.drain(node.0, false).as_deref(), Ok(""));
            world.run(200);
            assert!(!world.placement(volume).nodes.contains(&node));
            world.commit(Entry::SetDraining {
                node,
                draining: false,
            });
        }
    }
    world.run(300);
    let node = *world.down.keys().next().expect("one");
    world.assert_degraded(&format!("the data of scratch is unavailable on {node}"));
    let status = ClusterStatus::new(
        NodeId(1),
        &world.state,
        &world.controller,
        true,
        world.now().mono,
    );
    for other in world.state.nodes.keys() {
        let is_last = may_be_last_holder(&status, &status.reasons(), *other);
        assert_eq!(is_last, *other == node);
    }
    assert!(
        world
            .controller
            .quorums(world.now().mono, &world.state)
            .iter()
            .all(|it| it.voters.len() > it.needed)
    );
    assert!(
        world
            .remove(node.0, false)
            .expect_err("refused")
            .contains("the data of scratch is lost")
    );
    world.change(volume, VolumeChange::Remove);
    let health = world.health();
    assert!(
        health.why.is_empty() && health.unavailable == 0,
        "a removed volume counts: {health:?}"
    );
    assert_eq!(world.remove(node.0, false).as_deref(), Ok(""));
}

#[test]
fn a_removed_volume_with_several_replicas_is_protected_until_its_purge() {
    let mut world = cluster(8, 6, 3);
    let (volume, group) = world.create("db", policy(Replicas::Default, Some("hdd")));
    assert_eq!(world.converge(), Ok(()));
    world.change(volume, VolumeChange::Remove);
    let before = world.health().unavailable;
    // The master now places the voters where no node reports them, so it confirms no leader.
    let placed = &mut world.state.groups.get_mut(&group).expect("mapped").replicas;
    placed.values_mut().for_each(|it| it.node.0 += 3);
    let health = world.controller.health(world.now().mono, &world.state);
    // Nodes delete their retired replicas while this number is 0.
    assert_eq!(
        (before, health.unavailable),
        (0, 1),
        "a restorable volume is written off"
    );
    assert!(health.why.concat().contains("db+removed-"), "{health:?}");
    world.change(volume, VolumeChange::Purge);
    let health = world.controller.health(world.now().mono, &world.state);
    assert_eq!(health.unavailable, 0);
}

#[test]
fn a_copy_takes_the_vote_of_a_dead_node_which_keeps_its_data() {
    let mut world = cluster(6, 5, 0);
    let (volume, group) = world.create("shared", policy(Replicas::All, None));
    join(&mut world, 6);
    assert_eq!(world.converge(), Ok(()));
    let (before, dead) = (
        world.created.clone(),
        world.voter_nodes(group).pop_first().expect("one"),
    );
    world.down.insert(NodeId(dead), u64::MAX);
    world.run(100);
    assert!(!world.voter_nodes(group).contains(&dead));
    assert_eq!(world.placement(volume).behind, [NodeId(dead)].into());
    world.down.clear();
    assert_eq!(world.converge(), Ok(()));
    let mut copies = before
        .iter()
        .filter(|(_, (group, _))| !world.policies(*group).is_empty());
    assert!(copies.all(|(id, _)| world.up(*id)), "a copy was rebuilt");
}

#[test]
fn a_voter_that_fails_with_the_master_keeps_its_vote() {
    let mut world = cluster(6, 5, 0);
    world.set("dead_after", "10m");
    let (_, group) = world.create("shared", policy(Replicas::All, None));
    assert_eq!(world.converge(), Ok(()));
    let before = world.voter_nodes(group);
    world
        .down
        .insert(NodeId(*before.first().expect("one")), u64::MAX);
    world.controller = Controller::new(world.now());
    world.run(30);
    assert_eq!(world.voter_nodes(group), before, "a vote has moved");
}

#[test]
fn no_copy_is_current_until_its_blocks_are_unsealed() {
    let mut world = cluster(6, 5, 0);
    let (volume, group) = world.create("shared", policy(Replicas::All, None));
    assert_eq!(world.converge(), Ok(()));
    world.controller.set_sealed([group].into());
    world.assert_degraded("the copies of shared on");
    assert_eq!(world.placement(volume).behind.len(), 5);
    world.controller.set_sealed(Vec::new());
    assert!(world.placement(volume).behind.is_empty());
}

#[test]
fn a_stuck_copy_is_reported_and_delays_no_split() {
    let mut world = cluster(7, 5, 0);
    let (volume, group) = world.create("shared", policy(Replicas::All, None));
    assert_eq!(world.converge(), Ok(()));
    let copies = world.groups[&group]
        .members
        .iter()
        .filter(|(_, it)| it.0 == Role::Learner);
    world.elastic.stuck.extend(copies.map(|(id, _)| *id));
    world.run(100);
    world.assert_degraded("the copies of shared on");
    assert_eq!(world.health().under_replicated, 0);
    world.content(group.0).bytes = 100 << 20;
    world.run(40);
    assert!(world.placement(volume).regions > 1);
}
