//! The policies of clones and restored volumes, one case at a time.

use std::vec;

use polyfs_schema::pool::{Policy, PolicyError, Replicas};
use polyfs_schema::volume::VolumeError;

use super::super::super::health::Verdict;
use super::super::super::*;
use super::Cluster;

fn policy(replicas: Replicas, disks: Option<&str>) -> Policy {
    Policy::new(replicas, disks.map(String::from), false)
}

/// Nodes 1 to 3 have SSDs and the returned volume, and nodes 4 to 6 have HDDs.
fn cluster(replicas: Replicas) -> (Cluster, VolumeId) {
    let layout = ["ssd", "ssd", "ssd", "hdd", "hdd", "hdd"].map(|tag| ("", vec![tag]));
    let mut cluster = Cluster::new(1, &layout);
    assert_eq!(cluster.settle(), Ok(()));
    let db = cluster.create(Some(policy(replicas, Some("ssd"))));
    (cluster, db.expect("it can be met"))
}

impl Cluster {
    /// A volume's health and nodes, at rest.
    fn shown(&mut self, volume: VolumeId) -> (Verdict, Vec<u64>) {
        assert_eq!(self.settle(), Ok(()));
        assert_eq!(self.world.broken, None);
        let shown = &self.placements()[&volume];
        (shown.health, shown.nodes.iter().map(|it| it.0).collect())
    }
}

#[test]
fn a_restored_volume_takes_its_data_to_new_disks() {
    let (mut cluster, first) = cluster(Replicas::Default);
    let second = cluster.restore(first).expect("restored");
    let db = cluster.restore(second).expect("restored");
    assert_eq!(
        cluster.set(db, policy(Replicas::Default, Some("hdd"))),
        Ok(db)
    );
    assert_eq!(cluster.shown(db), (Verdict::Ok, vec![4, 5, 6]));
    assert_eq!(cluster.shown(first), (Verdict::Degraded, vec![4, 5, 6]));
    let health = cluster.world.health();
    assert_eq!(health.verdict, Verdict::Ok);
    assert!(health.why.concat().contains("is shared with other volumes"));

    // The replaced volumes keep their replicas.
    assert_eq!(
        cluster.set(db, policy(Replicas::Count(1), Some("hdd"))),
        Ok(db)
    );
    assert_eq!(cluster.shown(first).1, [4, 5, 6]);
    assert_eq!(cluster.set(db, policy(Replicas::All, None)), Ok(db));
    assert_eq!(cluster.shown(db), (Verdict::Ok, vec![1, 2, 3, 4, 5, 6]));
}

#[test]
fn a_clone_shows_the_disks_of_its_source_until_that_is_removed() {
    let (mut cluster, db) = cluster(Replicas::Default);
    let on = |tag| Some(policy(Replicas::Default, Some(tag)));
    let clone = cluster.clone_of(db, on("hdd")).expect("cloned");
    assert_eq!(cluster.shown(db), (Verdict::Ok, vec![1, 2, 3]));
    assert_eq!(
        cluster.shown(clone),
        (Verdict::Degraded, vec![1, 2, 3, 4, 5, 6])
    );
    cluster.remove(db, true);
    cluster.clone_of(clone, on("ssd")).expect("cloned");
    assert_eq!(cluster.shown(clone), (Verdict::Ok, vec![4, 5, 6]));
}

#[test]
fn replicas_that_the_shared_data_cannot_get_are_refused() {
    let (mut cluster, db) = cluster(Replicas::Default);
    let clone = cluster.clone_of(db, None).expect("cloned");
    let (volume, tag) = (cluster.name(db), "ssd".into());
    let refusal = Err(VolumeError::Policy(PolicyError::SharedDisks {
        volume,
        tag,
    }));
    for wanted in [Replicas::All, Replicas::Count(5)].map(|it| policy(it, None)) {
        assert_eq!(cluster.clone_of(db, Some(wanted.clone())), refusal);
        assert_eq!(cluster.set(clone, wanted), refusal);
    }
}

#[test]
fn a_source_cannot_take_the_copies_of_its_clone_away() {
    let (mut cluster, db) = cluster(Replicas::All);
    let clone = cluster.clone_of(db, None).expect("cloned");
    let (volume, moved) = (cluster.name(clone), policy(Replicas::Default, Some("hdd")));
    let refusal = VolumeError::Policy(PolicyError::WeakensClone { volume });
    assert_eq!(cluster.set(db, moved.clone()), Err(refusal));
    assert_eq!(cluster.set(clone, moved.clone()), Ok(clone));
    assert_eq!(cluster.set(db, moved), Ok(db));
    assert_eq!(cluster.shown(clone), (Verdict::Ok, vec![4, 5, 6]));
}

#[test]
fn copies_that_an_older_master_has_accepted_are_reported_missing() {
    let (mut cluster, db) = cluster(Replicas::Default);
    cluster.world.state.level = polyfs_schema::level::Level(9);
    let clone = cluster.clone_of(db, Some(policy(Replicas::All, None)));
    let clone = clone.expect("not refused");
    assert_eq!(cluster.shown(clone).0, Verdict::Degraded);
    assert_eq!(
        cluster.placements()[&clone].behind,
        [4, 5, 6].map(NodeId).into()
    );
    assert_eq!(cluster.world.health().verdict, Verdict::Degraded);
}
