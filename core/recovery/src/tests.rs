//! Plans for hand-made inventories.

use alloc::vec;

use polyfs_master::state::MasterState;
use polyfs_schema::ids::Epoch;
use polyfs_schema::place::{Bucket, Ino, PLACES, Place, Places};
use polyfs_schema::request::Space;

use super::*;

const ROOT: Ino = Ino::new(Place::new(Bucket(1), 0), 1);

/// A node with one replica of data region 7, which has five voters.
fn survivor(node: u64, epoch: u64, end: u32, last: (u64, u64)) -> Inventory {
    let places = Places { start: 0, end };
    let summary = ReplicaSummary {
        group: GroupId(7),
        replica: ReplicaId(node),
        region: Some(Descriptor {
            space: Space::Data,
            places,
            epoch: Epoch(epoch),
        }),
        last,
        voters: vec![(1..=5).map(ReplicaId).collect()],
        split_pending: false,
        defect: None,
    };
    Inventory {
        cluster: ClusterId(u128::MAX),
        node: NodeId(node),
        store: StoreId(node.into()),
        boot: BootNumber(1),
        level: Level::SPLITS,
        addresses: BTreeMap::new(),
        highest: (GroupId(90), ReplicaId(900)),
        replicas: vec![(summary, Extract::default())],
        master: Vec::new(),
    }
}

#[test]
fn the_highest_term_wins_in_any_order_of_survivors() {
    let mut all = [
        survivor(1, 1, PLACES, (2, 50)),
        survivor(2, 1, PLACES, (3, 40)),
    ];
    let (first, _) = plan(&all, ROOT).unwrap();
    let group = first.rebuilt.last().unwrap();
    assert_eq!(group.voter.node, NodeId(2), "a stale replica was chosen");
    assert_eq!(group.learners[0].node, NodeId(1));
    assert!(group.start.0 > 3 && group.start.1 > 50 && group.voter.replica > ReplicaId(900));
    all.reverse();
    assert_eq!(plan(&all, ROOT).unwrap().0, first);
    assert_ne!(plan(&all[..1], ROOT).unwrap().0.cluster, first.cluster);
}

#[test]
fn a_replica_that_missed_a_split_stands_in_for_the_lost_half() {
    let all = [survivor(1, 1, PLACES, (1, 5)), survivor(2, 2, 1000, (1, 9))];
    let (plan, _) = plan(&all, ROOT).unwrap();
    let [.., left, right] = &plan.rebuilt[..] else {
        panic!("{plan:?}")
    };
    assert_eq!((left.group, left.voter.node), (GroupId(7), NodeId(2)));
    assert_eq!(right.source, Some((GroupId(7), (1, 5))));
    assert!(right.group > GroupId(90));
    MasterState::from_pieces(plan.master)
        .unwrap()
        .check_invariants();
}

#[test]
fn a_split_that_a_later_leader_overwrote_is_ignored() {
    let mut left = survivor(1, 2, 1000, (5, 9)).replicas.remove(0).0;
    left.split_pending = true;
    let mut right = left.clone();
    right.group = GroupId(8);
    right.region.as_mut().unwrap().places = Places {
        start: 1000,
        end: PLACES,
    };
    let freshest = |last| {
        let whole = survivor(2, 1, PLACES, last).replicas.remove(0).0;
        let tiles = tiles(Space::Data, &[&left, &right, &whole]);
        Vec::from_iter(tiles.iter().map(|tile| tile.sources[0]))
    };
    assert_eq!(freshest((6, 20)), [2]);
    assert_eq!(freshest((5, 8)), [0, 1], "this split may be committed");
}

#[test]
fn a_volume_that_the_master_has_lost_gets_a_name_and_keeps_its_id() {
    use polyfs_region::mem::MemKv;
    use polyfs_region::{self as region, Root};

    let (volume, mut state) = (VolumeId(6), MemKv::default());
    let root = Root {
        ino: volume.root(),
        salt: Default::default(),
        mode: 0o700,
        uid: 0,
        gid: 0,
        volume,
        time: Default::default(),
    };
    let mut only = survivor(1, 1, PLACES, (1, 1));
    let (summary, extract) = &mut only.replicas[0];
    let descriptor = summary.region.as_mut().unwrap();
    descriptor.space = Space::Meta;
    region::bootstrap(&mut state, descriptor, Some(&root)).unwrap();
    *extract = Extract::of(&state).unwrap();
    let master = MasterState::from_pieces(plan(&[only], ROOT).unwrap().0.master).unwrap();
    assert_eq!(master.volumes["recovered-6"].root, volume.root());
    assert_eq!(master.header.last_volume, volume);
}

#[test]
fn the_id_of_a_purged_volume_with_eras_is_not_reused() {
    use polyfs_region as region;
    use polyfs_region::mem::MemKv;
    use polyfs_schema::snapshot::{Era, VolumeEra};

    let (volume, era, mut state) = (VolumeId(6), Era(5), MemKv::default());
    let mut only = survivor(1, 1, PLACES, (1, 1));
    let (summary, extract) = &mut only.replicas[0];
    let descriptor = summary.region.as_mut().unwrap();
    descriptor.space = Space::Meta;
    region::bootstrap(&mut state, descriptor, None).unwrap();
    region::era::raise(&mut state, VolumeEra { volume, era }).unwrap();
    *extract = Extract::of(&state).unwrap();
    let master = MasterState::from_pieces(plan(&[only], ROOT).unwrap().0.master).unwrap();
    assert_eq!(master.header.last_volume, volume);
}

#[test]
fn copies_and_other_clusters_are_refused() {
    let mut all = [
        survivor(1, 1, PLACES, (1, 1)),
        survivor(1, 1, PLACES, (1, 2)),
    ];
    assert_eq!(plan(&all, ROOT), Err(PlanError::Duplicate(NodeId(1))));
    all[1].cluster = ClusterId(4);
    assert!(matches!(plan(&all, ROOT), Err(PlanError::OtherCluster(..))));
    assert_eq!(plan(&[], ROOT), Err(PlanError::NothingLeft));
}

#[test]
fn only_descendants_supersede_a_cluster() {
    for old in [ClusterId(1), ClusterId(u128::MAX)] {
        let new = successor(old, 7);
        assert!(supersedes(new, old) && supersedes(successor(new, 8), old));
        assert!(!supersedes(old, new) && !supersedes(old, old));
        assert!(!supersedes(successor(old, 8), new));
        assert!(!supersedes(ClusterId(new.0 ^ (1 << 100)), old));
    }
}

#[test]
fn files_may_be_large_and_damage_is_detected() {
    let large = "x".repeat(2 * polyfs_schema::limits::FRAME_HEADER_BYTES_MAX);
    assert!(from_file::<String>("report", &to_file(&large)) == Ok(large));
    let bytes = to_file(&survivor(1, 1, PLACES, (1, 1)));
    for at in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        assert!(from_file::<Inventory>("report", &flipped).is_err());
        assert!(from_file::<Inventory>("report", &bytes[..at]).is_err());
    }
}
