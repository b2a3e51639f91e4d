//! Volumes with `--disks encrypted` beside plain nodes.

use std::collections::BTreeSet;

use polyfs_schema::clone::{CloneEntry, NewClone};
use polyfs_schema::level::Level;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::place::Salt;
use polyfs_schema::placement::ENCRYPTED;
use polyfs_schema::pool::{Policy, PolicyError, Replicas};
use polyfs_schema::snapshot::{Era, NewSnapshot, SnapshotEntry, VolumeEra};
use polyfs_schema::volume::{
    Quota, RootSpec, VolumeChange, VolumeEntry, VolumeRequest, VolumeSettings,
};

use super::super::health::Verdict;
use super::super::*;
use super::world::World;
use super::{copy_only, join, metadata_voters, stable};
use crate::entry::{Reply, Why};
use crate::operator::Order;

fn policy(replicas: Replicas, disks: Option<&str>) -> Policy {
    Policy::new(replicas, disks.map(String::from), false)
}

fn encrypted() -> Policy {
    policy(Replicas::Default, Some(ENCRYPTED))
}

/// The first `plain` nodes are not encrypted. They have SSDs, which metadata prefers.
fn cluster(nodes: u64, plain: u64) -> World {
    let mut world = stable(1, nodes);
    world.elastic.is_steady = true;
    world.set("dead_after", "60s");
    (1..=nodes).for_each(|node| world.tag(node, if node > plain { ENCRYPTED } else { "ssd" }));
    world.run(200);
    world
}

/// A letter for each node's machine and zone. The first `count` nodes are encrypted.
fn located(machines: &str, zones: &str, count: u64) -> World {
    let mut world = metadata_voters::cluster(1, machines, zones);
    (1..=count).for_each(|node| world.tag(node, ENCRYPTED));
    world
}

fn creation(policy: Policy) -> VolumeEntry {
    VolumeEntry::CreateWithPolicy {
        name: "new".into(),
        quota: Quota::default(),
        root: RootSpec::default(),
        settings: VolumeSettings::default(),
        policy,
    }
}

impl World {
    fn check(&self, entry: VolumeEntry) -> Result<(), PolicyError> {
        (self.controller).check_encryption(&self.state, &VolumeRequest::Propose(entry))
    }

    fn check_set(&self, id: VolumeId, policy: Policy) -> Result<(), PolicyError> {
        let (revision, change) = (0, VolumeChange::SetPolicy(policy));
        self.check(VolumeEntry::Change {
            id,
            revision,
            change,
        })
    }

    fn raise(&mut self, to: Level) {
        let nodes = self.state.nodes.iter();
        let known_by = nodes.map(|(id, it)| (*id, it.boot)).collect();
        assert_eq!(self.state.apply(Entry::Raise { to, known_by }), Reply::Done);
    }

    fn may_drain(&mut self, node: u64) -> bool {
        self.health();
        let (now, node) = (self.now().mono, NodeId(node));
        let drain = Order::Drain { node, force: false };
        (self.controller.check_command(now, &self.state, &drain)).is_ok()
    }

    /// Creates an encrypted volume as the master does: its pool waits for the metadata.
    fn create_vault(&mut self) -> (VolumeId, GroupId) {
        assert_eq!(self.check(creation(encrypted())), Ok(()));
        self.commit(Entry::Volume(creation(encrypted())));
        let id = self.state.header.last_volume;
        for _ in 0..2000 {
            if !self.state.awaits_encrypted_metadata(id) {
                let pool = self.start_pool(id);
                self.change(id, VolumeChange::Activate);
                return (id, pool);
            }
            self.run(1);
        }
        panic!("the metadata stays: {:?}", self.health());
    }

    /// The plain nodes that are placed in, or members of, the metadata or this pool.
    fn exposed(&self, pool: GroupId) -> BTreeSet<u64> {
        let groups = self.state.groups.iter();
        let secret =
            groups.filter(|(id, it)| **id == pool || !matches!(it.region, Some((Space::Data, _))));
        let nodes = secret.flat_map(|(id, group)| {
            let members = self.groups[id]
                .members
                .keys()
                .filter_map(|it| self.created.get(it));
            (group.replicas.values().map(|it| it.node)).chain(members.map(|it| it.1))
        });
        nodes
            .filter(|it| !self.state.has_tag(*it, Some(ENCRYPTED)))
            .map(|it| it.0)
            .collect()
    }

    #[track_caller]
    fn run_unexposed(&mut self, pool: GroupId) {
        for step in 0..400 {
            let groups = &self.state.groups;
            assert_eq!(self.exposed(pool), [].into(), "step {step}: {groups:?}");
            self.run(1);
        }
        assert_eq!(self.broken, None);
    }

    fn clone_request(&mut self, volume: VolumeId, policy: Policy) -> CloneEntry {
        let (origin, attempt) = (
            VolumeEra {
                volume,
                era: Era(0),
            },
            1,
        );
        let new = NewSnapshot {
            volume,
            name: "s".into(),
            nonce: 1,
            is_temporary: false,
        };
        self.commit(Entry::Snapshot(SnapshotEntry::Begin {
            id: origin,
            attempt,
        }));
        self.commit(Entry::Snapshot(SnapshotEntry::Commit { new, attempt }));
        let new = NewClone {
            name: "clone".into(),
            origin,
            replaces: None,
            quota: Quota::default(),
            settings: VolumeSettings::default(),
            nonce: Salt(7),
        };
        CloneEntry::CreateWithPolicy(new, policy)
    }
}

#[test]
fn no_plain_node_holds_a_replica_from_the_creation_to_the_end_of_the_purge() {
    for has_copies in [false, true] {
        let mut world = cluster(5, 2);
        copy_only::start(&mut world, 6, 1, true);
        if has_copies {
            world.create("music", policy(Replicas::All, None));
        }
        world.run(400);
        assert_eq!(world.exposed(GroupId::MASTER).contains(&6), has_copies);
        let (vault, pool) = world.create_vault();
        world.run_unexposed(pool);
        let health = world.health();
        assert_eq!(health.verdict, Verdict::Ok, "{health:?}");
        assert_eq!(
            health
                .why
                .concat()
                .contains("music on n1, n2, n6 have no metadata"),
            has_copies
        );

        join(&mut world, 7);
        let late = Entry::Add {
            group: GroupId(1),
            version: world.state.groups[&GroupId(1)].version,
            node: NodeId(7),
            instead_of: None,
            why: Why::Growth,
        };
        assert_eq!(world.state.apply(late), Reply::NotFound);
        world.change(vault, VolumeChange::Remove);
        world.down.insert(NodeId(5), world.step + 350);
        world.run_unexposed(pool);
        world.change(vault, VolumeChange::Purge);
        world.run_unexposed(pool);
        world.change(vault, VolumeChange::Forget);
        world.run(600);
        assert!(
            world.exposed(pool).contains(&1),
            "the metadata returns to the SSDs"
        );
    }
}

#[test]
fn status_names_the_plain_nodes_of_an_existing_cluster_until_the_metadata_has_left_them() {
    let mut world = cluster(4, 1);
    world.state.level = Level::BASE;
    let refusal = world.check(creation(encrypted()));
    assert!(matches!(
        refusal,
        Err(PolicyError::TooFewTagged {
            needed: 4,
            found: 3,
            ..
        })
    ));
    let (_, pool) = world.create("vault", encrypted());
    for (level, verdict) in [
        (Level::BASE, Verdict::Ok),
        (Level::ENCRYPTED_METADATA, Verdict::Degraded),
    ] {
        world.run(40);
        world.raise(level);
        let health = world.health();
        assert!(
            health.why.concat().contains("of vault can be on n1,"),
            "{health:?}"
        );
        assert_eq!(health.verdict, verdict);
    }
    world.run(600);
    world.run_unexposed(pool);
    assert_eq!(world.health().why, Vec::<String>::new());
}

#[test]
fn the_metadata_of_other_volumes_keeps_its_replicas() {
    let narrow = |needed| Err(PolicyError::NarrowMetadata { needed });
    let single = policy(Replicas::Count(1), Some(ENCRYPTED));
    assert_eq!(cluster(4, 2).check(creation(single.clone())), narrow(3));

    let five = policy(Replicas::Count(5), None);
    let mut world = cluster(5, 2);
    world.create("db", five.clone());
    assert_eq!(world.check(creation(encrypted())), narrow(5));
    let mut world = cluster(5, 2);
    let (_, pool) = world.create("vault", single);
    world.run(600);
    assert_eq!(world.check(creation(five)), narrow(5));
    let holder = world.state.groups[&pool]
        .replicas
        .values()
        .next()
        .map(|it| it.node);
    let node = NodeId(if holder == Some(NodeId(5)) { 4 } else { 5 });
    let (now, drain) = (world.now().mono, Order::Drain { node, force: false });
    let refusal = world
        .controller
        .check_command(now, &world.state, &drain)
        .unwrap_err();
    assert!(
        refusal.released_text().contains("the policy of vault"),
        "{refusal:?}"
    );
}

/// Machines, zones, the encrypted nodes, and the replicas of the metadata, which those cannot give it.
const NARROW: [(&str, &str, u64, usize); 5] = [
    ("ab", "", 1, 2),
    ("abc", "", 1, 3),
    ("aaabc", "", 3, 3),
    ("abcde", "xxxyz", 3, 3),
    ("abcdefg", "", 3, 5),
];

#[test]
fn neither_a_new_volume_nor_an_upgrade_narrows_the_metadata() {
    for (machines, zones, count, needed) in NARROW {
        let mut world = located(machines, zones, count);
        let single = policy(Replicas::Count(1), Some(ENCRYPTED));
        let refusal = Err(PolicyError::NarrowMetadata { needed });
        assert_eq!(world.check(creation(single.clone())), refusal, "{machines}");

        world.state.level = Level::BASE;
        let (_, pool) = world.create("vault", single);
        world.raise(Level::ENCRYPTED_METADATA);
        world.run(200);
        assert_eq!(world.state.metadata_tag(), None, "{machines}");
        assert_eq!(world.state.groups[&GroupId(1)].replicas.len(), needed);
        assert!(world.health().why.concat().contains("of vault can be on"));
        assert_eq!(world.check(creation(encrypted())), refusal, "{machines}");

        let last = machines.len() as u64;
        (1..=last).for_each(|node| world.tag(node, ENCRYPTED));
        world.run(20);
        assert_eq!(world.exposed(pool), [].into());
        (count + 1..=last).for_each(|node| world.tag(node, "ssd"));
        world.run(1);
        assert_eq!(world.state.metadata_tag(), Some(ENCRYPTED), "it stays");
    }
}

#[test]
fn a_drain_keeps_the_machines_and_zones_of_the_metadata() {
    for (machines, zones) in [("aabcd", ""), ("abcde", "xxyzw")] {
        let mut world = located(machines, zones, 4);
        let (vault, _) = world.create_vault();
        let allowed = [true, true, false, false, true];
        assert_eq!([1, 2, 3, 4, 5].map(|it| world.may_drain(it)), allowed);
        world.change(vault, VolumeChange::Remove);
        assert_eq!([1, 2, 3, 4, 5].map(|it| world.may_drain(it)), allowed);
    }
}

#[test]
fn status_judges_the_zones_of_the_metadata_by_all_nodes() {
    let mut world = located("abcd", "xxxx", 4);
    world.create_vault();
    (5..=6).for_each(|node| join(&mut world, node));
    world.run(200);
    assert_eq!(world.health().verdict, Verdict::Degraded);
    let overview = world.controller.overview(world.now().mono, &world.state);
    let is_bound = |it: &HealthReason| matches!(it, HealthReason::VotersShareZone { .. });
    assert!(
        overview.reasons.iter().any(is_bound),
        "{:?}",
        overview.health
    );
    assert!(world.may_drain(4), "it adds no machine that is needed");
}

#[test]
fn data_that_plain_nodes_may_store_is_not_declared_encrypted() {
    let plain = |name: &str| {
        Err(PolicyError::PlainData {
            source_name: name.into(),
        })
    };
    for (plain_nodes, expected) in [(0, Ok(())), (1, plain("db"))] {
        let mut world = cluster(4, plain_nodes);
        let (db, _) = world.create("db", Policy::default());
        assert_eq!(world.check_set(db, encrypted()), expected);
        let request = VolumeRequest::Clone(world.clone_request(db, encrypted()));
        assert_eq!(
            world.controller.check_encryption(&world.state, &request),
            plain("db@s")
        );
    }
}

#[test]
fn an_encrypted_clone_keeps_the_data_that_it_borrows_on_encrypted_nodes() {
    let mut world = cluster(5, 2);
    let (vault, pool) = world.create_vault();
    let entry = world.clone_request(vault, encrypted());
    let request = VolumeRequest::Clone(entry.clone());
    assert_eq!(
        world.controller.check_encryption(&world.state, &request),
        Ok(())
    );
    world.commit(Entry::Clone(entry));
    world.start_pool(world.state.header.last_volume);
    world.change(
        vault,
        VolumeChange::SetPolicy(policy(Replicas::Default, Some("ssd"))),
    );
    world.run_unexposed(pool);
    assert_eq!(
        world.state.pool_policy(vault).and_then(|it| it.disks),
        encrypted().disks
    );
}
