//! Plans for hand-made inventories.

use alloc::vec;

use polyfs_master::state::MasterState;
use polyfs_schema::ids::Epoch;
use polyfs_schema::place::{Bucket, Ino, PLACES, Place, Places};
use polyfs_schema::request::{ChunkName, Space};
use polyfs_schema::snapshot::{Era, VolumeEra};

use super::*;

const ROOT: Ino = Ino::new(Place::new(Bucket(1), 0), 1);

fn propose(
    inventories: &[Inventory],
    shards: &HeldShards,
    root: Ino,
) -> Result<Proposal, PlanError> {
    propose_spilling(
        &mut Survivors::of(inventories, shards)?,
        None,
        root,
        &|_| (),
    )
}

fn plan(inventories: &[Inventory], root: Ino) -> Result<(Plan, Loss), PlanError> {
    propose(inventories, &HeldShards::new(), root).map(|it| (it.plan, it.loss))
}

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
        level: Level(2),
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

    let (volume, era, mut state) = (VolumeId(6), Era(5), MemKv::default());
    let mut only = survivor(1, 1, PLACES, (1, 1));
    let (summary, extract) = &mut only.replicas[0];
    let descriptor = summary.region.as_mut().unwrap();
    descriptor.space = Space::Meta;
    region::bootstrap(&mut state, descriptor, None).unwrap();
    region::snapshot::era::raise(&mut state, VolumeEra { volume, era }).unwrap();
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

#[test]
fn streamed_reports_and_fingerprints_equal_those_of_whole_inventories() {
    use polyfs_schema::erasure::{AttemptId, ContentHash, ShardId};

    let read = |bytes: &[u8]| {
        let mut all = Survivors::new(&Scratch::in_memory());
        let result = read_report(&mut all, bytes.len() as u64, &|offset, buffer| {
            buffer.copy_from_slice(&bytes[usize::try_from(offset).unwrap()..][..buffer.len()]);
            Ok(())
        });
        result.map(|()| all)
    };
    let (mut first, chunk) = survivor_with_clone();
    first.master = master::blank(&first, ROOT).pieces().collect();
    let mut second = survivor(9, 1, PLACES, (1, 1));
    let records = (0..300_u16).map(|it| (it.to_be_bytes().to_vec(), vec![255; it.into()]));
    second.replicas[0].1 = Extract(records.collect());
    let shard = |index| {
        (
            ShardId {
                chunk,
                attempt: AttemptId(3),
                index,
            },
            ContentHash([index; 32]),
        )
    };
    let shards = HeldShards::from([
        (first.node, vec![]),
        (second.node, vec![shard(0), shard(1)]),
    ]);
    let inventories = vec![first, second];
    for bytes in [to_file(&inventories), to_file(&(&inventories, &shards))] {
        let (all, mut written) = (read(&bytes).unwrap(), Vec::<u8>::new());
        let mut sink = |part: &[u8]| {
            written.extend_from_slice(part);
            Ok(())
        };
        write_report(&all, &mut sink).unwrap();
        assert!(written == bytes);
        for (index, whole) in inventories.iter().enumerate() {
            assert_eq!(all.fingerprint(index), Ok(digest(&codec::encode(whole))));
        }
        for at in [0, 5, 40, bytes.len() / 2, bytes.len() - 1] {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert!(read(&flipped).is_err() && read(&bytes[..at]).is_err());
        }
    }
    assert!(read(&to_file(&u64::MAX)).is_err());
}

/// The only metadata region, with a file of volume 3 that borrows its chunk from snapshot 4 of volume 2.
fn survivor_with_clone() -> (Inventory, ChunkName) {
    use polyfs_region::mem::MemKv;
    use polyfs_schema::clone::{Base, Origin};
    use polyfs_schema::kv::{Kv as _, KvRead as _};
    use polyfs_schema::records::key::{self, Kind};
    use polyfs_schema::records::{Inode, RunRecord};
    use polyfs_schema::stored::Stored as _;
    use polyfs_schema::volume::chunk_version;

    let (volume, ino, mut state) = (VolumeId(3), Ino(ROOT.0 + 1), MemKv::default());
    let root = polyfs_region::Root {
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
    summary.group = GroupId(6);
    let descriptor = summary.region.as_mut().unwrap();
    descriptor.space = Space::Meta;
    polyfs_region::bootstrap(&mut state, descriptor, Some(&root)).unwrap();
    let directory = state.get(&key::of_inode(Kind::Inode, root.ino)).unwrap();
    let file = Inode {
        kind: polyfs_schema::attr::FileKind::Regular,
        nlink: 1,
        size: 5000,
        mapped: 1,
        ..Inode::from_stored(&directory.unwrap()).unwrap()
    };
    let run = RunRecord {
        count: 1,
        version: chunk_version(volume, 0),
        written: false,
    };
    let origin = Origin {
        snapshot: ORIGIN,
        ino: Ino(ROOT.0 + 2),
        version: chunk_version(ORIGIN.volume, 2),
        written: true,
    };
    let (first, end) = (0, 1);
    for (key, value) in [
        (key::of_inode(Kind::Inode, ino), file.to_stored()),
        (key::run(ino, 0), run.to_stored()),
        (key::base(ino, 0), Base { first, end, origin }.to_stored()),
    ] {
        state.put(&key, &value).unwrap();
    }
    *extract = Extract::of(&state).unwrap();
    (only, origin.chunk(0))
}

const ORIGIN: VolumeEra = VolumeEra {
    volume: VolumeId(2),
    era: Era(4),
};

#[test]
fn a_snapshot_that_only_a_clone_knows_is_restored_pinned_and_spared_by_deletions() {
    use polyfs_schema::records::Chunk;
    use polyfs_schema::records::key::{self, Kind};
    use polyfs_schema::snapshot::{Holder, RegionEra};
    use polyfs_schema::stored::Stored as _;

    let (meta, borrowed) = survivor_with_clone();
    let mut data = survivor(2, 1, PLACES, (1, 1));
    let chunk = Chunk {
        fence: Fence(0),
        written: true,
        stage: Default::default(),
    };
    data.replicas[0].1.0 = vec![(key::chunk(Kind::Chunk, &borrowed), chunk.to_stored())];
    let (plan, loss) = plan(&[meta, data], ROOT).unwrap();
    assert_eq!(
        (loss.repairs.freed_chunks, loss.repairs.incomplete.len()),
        (1, 0)
    );
    let era = plan.rebuilt[1].edits.get(&key::era(ORIGIN.volume)).cloned();
    let era = era.flatten().expect("deletions would carry no era");
    assert_eq!(RegionEra::from_stored(&era).unwrap().era, Era(5));
    let master = MasterState::from_pieces(plan.master).unwrap();
    let pins = master.snapshots.pinned_by(Holder::Volume(VolumeId(3)));
    assert_eq!(pins, [ORIGIN]);
    assert_eq!(master.snapshots.table(ORIGIN.volume).era, Era(5));
}

#[test]
fn tokens_survive_only_with_a_quorum_of_the_master_group() {
    use polyfs_schema::security::{PublicKey, Rights, TokenRecord};
    for (voters, tokens) in [(1, 1), (3, 0)] {
        let (mut node, _) = survivor_with_clone();
        let mut old = master::blank(&node, ROOT);
        let token = TokenRecord {
            rights: Rights {
                volume: VolumeId::DEFAULT,
                read_only: false,
            },
            issuer: PublicKey([1; 32]),
            created: polyfs_schema::time::Timestamp::default(),
            revoked: None,
            sessions: [].into(),
        };
        old.tokens.insert(PublicKey([2; 32]), token);
        let replica = polyfs_master::state::Replica {
            node: node.node,
            role: polyfs_master::entry::Role::Voter,
        };
        let group = polyfs_master::state::Group {
            region: None,
            epoch: Epoch(1),
            replicas: [(ReplicaId(1), replica)].into(),
            version: 1,
            split: Vec::new(),
        };
        old.groups.insert(GroupId::MASTER, group);
        node.master = old.pieces().collect();
        let mut master = survivor(1, 1, PLACES, (1, 1)).replicas.remove(0);
        (master.0.group, master.0.region) = (GroupId::MASTER, None);
        master.0.voters = vec![(1..=voters).map(ReplicaId).collect()];
        node.replicas.push(master);
        let (plan, _) = plan(&[node], ROOT).unwrap();
        let master = MasterState::from_pieces(plan.master).unwrap();
        assert_eq!(master.tokens.len(), tokens);
        assert_eq!(master.header.cluster, plan.cluster);
    }
}

#[test]
fn a_region_without_a_survivor_restarts_on_an_encrypted_node() {
    use polyfs_schema::master_state::Piece;
    use polyfs_schema::placement::ENCRYPTED;
    for (tag, home) in [("ssd", 1), (ENCRYPTED, 2)] {
        let mut all = [1, 2].map(|node| survivor(node, 1, PLACES, (1, 1)));
        let tags = Piece::Tags(NodeId(2), [tag.into()].into());
        all[0].master = master::blank(&all[0], ROOT)
            .pieces()
            .chain([tags])
            .collect();
        let mut master = survivor(1, 1, PLACES, (1, 1)).replicas.remove(0);
        (master.0.group, master.0.region) = (GroupId::MASTER, None);
        all[0].replicas.push(master);
        let (plan, _) = plan(&all, ROOT).unwrap();
        let empty = plan.rebuilt.iter().filter(|it| it.source.is_none());
        assert_eq!(
            Vec::from_iter(empty.map(|it| it.voter.node)),
            [NodeId(home)]
        );
    }
}

#[test]
fn a_data_region_with_a_quorum_is_rebuilt_only_if_a_repair_changes_it() {
    let (mut node, _) = survivor_with_clone();
    let mut data = survivor(1, 1, PLACES, (1, 1)).replicas.remove(0);
    data.0.replica = ReplicaId(7);
    data.0.voters = vec![[ReplicaId(7)].into()];
    let mut old = master::blank(&node, ROOT);
    let replica = polyfs_master::state::Replica {
        node: node.node,
        role: polyfs_master::entry::Role::Voter,
    };
    let group = polyfs_master::state::Group {
        region: Some((Space::Data, Places::ALL)),
        epoch: Epoch(1),
        replicas: [(ReplicaId(7), replica)].into(),
        version: 1,
        split: Vec::new(),
    };
    old.groups.insert(GroupId(7), group);
    node.master = old.pieces().collect();
    let mut master = data.clone();
    (master.0.group, master.0.region) = (GroupId::MASTER, None);
    node.replicas.extend([data, master]);
    // The borrowed chunk is missing. Below level 8, its placeholder needs a guard in the data region.
    for (level, is_kept) in [(Level(8), true), (Level(7), false)] {
        node.level = level;
        let (plan, loss) = plan(core::slice::from_ref(&node), ROOT).unwrap();
        assert_eq!((loss.repairs.incomplete.len(), loss.groups.len()), (1, 1));
        assert_eq!(plan.kept.contains(&GroupId(7)), is_kept);
        let rebuilt = plan.rebuilt.iter().find(|it| it.group == GroupId(7));
        assert_eq!(rebuilt.is_none_or(|it| it.edits.is_empty()), is_kept);
        let master = MasterState::from_pieces(plan.master).unwrap();
        assert_eq!(master.header.cluster, plan.cluster);
    }
}

#[test]
fn a_resealed_block_that_no_live_file_reads_is_still_to_be_examined() {
    use polyfs_schema::erasure::{AttemptId, Block, ContentHash, Layout, Shard, ShardId};
    use polyfs_schema::records::key::{self, Kind};
    use polyfs_schema::stored::Stored as _;

    let chunk = ChunkName {
        ino: Ino(ROOT.0 + 2),
        version: 1,
        number: 0,
    };
    let shard = |index: u8| Shard {
        node: NodeId(u64::from(index) + 1),
        attempt: AttemptId(1),
        hash: ContentHash([index; 32]),
    };
    let block = Block {
        layout: Some(Layout {
            attempt: AttemptId(1),
            hash: ContentHash([9; 32]),
            length: 16_384,
            data_shards: 4,
            shards: (0..6).map(shard).collect(),
        }),
        deleted: Some(Era(1)),
        ..Block::default()
    };
    let mut data = survivor(1, 1, PLACES, (1, 1));
    data.replicas[0].1.0 = vec![(key::chunk(Kind::Block, &chunk), block.to_stored())];
    let later = |index| {
        let attempt = AttemptId(2);
        let id = ShardId {
            chunk,
            attempt,
            index,
        };
        (id, ContentHash([8; 32]))
    };
    // Two shards suffice only if the later code is 2+2.
    for (count, expected) in [(1, (0, false)), (2, (1, false)), (3, (1, true))] {
        let held = HeldShards::from([(NodeId(1), (0..count).map(later).collect())]);
        let found = propose(core::slice::from_ref(&data), &held, ROOT).unwrap();
        assert!(found.salvageable.is_empty());
        assert_eq!((found.unexamined_blocks, found.destroys_readable), expected);
    }
}

#[test]
fn an_abandoned_first_region_is_ignored_whatever_its_term() {
    let places = VolumeId::DEFAULT.next(true).unwrap().pool().unwrap();
    let [abandoned, used] = [(7, (9, 2)), (8, (1, 50))].map(|(group, last)| {
        let mut summary = survivor(1, 1, PLACES, last).replicas.remove(0).0;
        summary.group = GroupId(group);
        summary.region.as_mut().unwrap().places = places;
        summary
    });
    let (tile, sources) = (tiles(Space::Data, &[&abandoned, &used]).pop(), vec![1]);
    assert_eq!(
        tile,
        Some(Tile { places, sources }),
        "an empty region was chosen"
    );
}

#[test]
fn a_pool_survives_on_a_node_that_missed_the_previous_recovery() {
    use polyfs_schema::pool::{Policy, PoolPhase, PoolRecord};
    use polyfs_schema::volume::VolumeRecord;

    let id = VolumeId::DEFAULT.next(true).unwrap();
    let mut all = [1, 2].map(|node| survivor(node, 1, PLACES, (1, 5)));
    let mut state = MasterState::from_pieces(plan(&all, ROOT).unwrap().0.master).unwrap();
    let (policy, phase) = (Policy::default(), PoolPhase::Active);
    state.header.last_volume = id;
    state.catalog.insert(id, VolumeRecord::plain("db".into()));
    state.catalog.insert_pool(id, PoolRecord { policy, phase });
    state.volumes.insert(
        "db".into(),
        polyfs_master::state::Volume {
            id,
            root: id.root(),
        },
    );
    let [missed, recovered] = &mut all;
    let pool = &mut missed.replicas[0].0;
    pool.group = GroupId(8);
    pool.region.as_mut().unwrap().places = id.pool().unwrap();
    (recovered.cluster, recovered.master) = (state.header.cluster, state.pieces().collect());
    let summary = &mut recovered.replicas[0].0;
    (summary.group, summary.region) = (GroupId::MASTER, None);
    let last = plan(&all, ROOT).unwrap().0.rebuilt.pop().unwrap();
    assert_eq!(last.source, Some((GroupId(8), (1, 5))));
}

#[test]
fn the_volumes_of_a_region_without_a_replica_are_named() {
    use polyfs_schema::pool::{Policy, PoolPhase, PoolRecord};
    use polyfs_schema::snapshot::{Holder, SnapshotInfo, SnapshotTable};
    use polyfs_schema::volume::VolumeRecord;

    let mut only = survivor(1, 1, PLACES, (1, 5));
    let first = plan(core::slice::from_ref(&only), ROOT).unwrap().0;
    let mut state = MasterState::from_pieces(first.master).unwrap();
    let [scratch, clone, _] = ["scratch", "clone", "intact"].map(|name| {
        let id = state.header.last_volume.next(true).unwrap();
        let (policy, phase) = (Policy::default(), PoolPhase::Active);
        state.header.last_volume = id;
        state.catalog.insert(id, VolumeRecord::plain(name.into()));
        state.catalog.insert_pool(id, PoolRecord { policy, phase });
        let volume = polyfs_master::state::Volume {
            id,
            root: id.root(),
        };
        state.volumes.insert(name.into(), volume);
        id
    });
    let origin = SnapshotInfo {
        id: VolumeEra {
            volume: scratch,
            era: Era(0),
        },
        name: "s".into(),
        created: Default::default(),
        nonce: 0,
        is_temporary: false,
        holders: [Holder::Volume(clone)].into(),
    };
    let mut table = SnapshotTable::default();
    (table.era, table.snapshots) = (Era(1), [(Era(0), origin)].into());
    state.snapshots.insert(scratch, table);
    (only.cluster, only.master) = (state.header.cluster, state.pieces().collect());
    let shared = only.replicas[0].0.clone();
    let replica = |group, space, places: Option<Places>| {
        let mut summary = shared.clone();
        summary.group = GroupId(group);
        summary.region = places.map(|places| Descriptor {
            space,
            places,
            epoch: Epoch(1),
        });
        (summary, Extract::default())
    };
    let all = [
        replica(GroupId::MASTER.0, Space::Meta, None),
        replica(205, Space::Meta, Some(Places::ALL)),
        replica(206, Space::Data, Some(Places::ALL)),
        replica(207, Space::Data, scratch.pool()),
        replica(208, Space::Data, clone.pool()),
        replica(209, Space::Data, state.header.last_volume.pool()),
    ];
    for (missing, expected) in [
        (0, &[][..]),
        (205, &["clone", "default", "intact", "scratch"]),
        (206, &["default"]),
        (207, &["clone", "scratch"]),
        (208, &["clone"]),
    ] {
        only.replicas = all.to_vec();
        only.replicas
            .retain(|(it, _)| it.region.is_none() || it.group != GroupId(missing));
        let proposal = propose(core::slice::from_ref(&only), &HeldShards::new(), ROOT).unwrap();
        assert_eq!(Vec::from_iter(&proposal.affected_volumes), expected);
        let mut readers = Vec::from_iter(proposal.pool_readers.values().map(|it| it.join(" ")));
        readers.sort();
        assert_eq!(readers, ["clone", "intact", "scratch clone"]);
    }
}

#[test]
fn a_volume_that_may_be_in_use_loses_its_staged_name() {
    use polyfs_master::entry::Entry;
    use polyfs_master::volume::staged::staged_for;
    use polyfs_schema::volume::{CloneEntry, VolumeChange, VolumeEntry, VolumeRecord};

    const STAGED: &str = "new.importing-0123456789abcdef";
    const RECOVERED: &str = "new.importing-0123456789abcdef.recovered-2";
    let (old, new) = (VolumeId::DEFAULT, VolumeId(2));
    for (is_stale, wanted) in [(false, STAGED), (true, RECOVERED)] {
        for applied in 1..=3 {
            let (first, _) = plan(&[survivor(1, 1, PLACES, (1, 1))], ROOT).unwrap();
            let mut state = MasterState::from_pieces(first.master).unwrap();
            state.level = Level(9);
            let VolumeRecord {
                name, quota, root, ..
            } = VolumeRecord::plain(STAGED.into());
            let log = [
                Entry::Volume(VolumeEntry::Create { name, quota, root }),
                Entry::Volume(VolumeEntry::Change {
                    id: new,
                    revision: 1,
                    change: VolumeChange::Activate,
                }),
                Entry::Clone(CloneEntry::Succeed { old, new }),
            ];
            for entry in log.into_iter().take(applied) {
                state.apply(entry);
            }
            volumes::reconcile(&mut state, &[new].into(), is_stale);
            let is_staged = staged_for(state.catalog.get(new).unwrap()).is_some();
            assert!(!(is_stale && is_staged), "the next import would delete it");
            assert_eq!(Vec::from_iter(state.volumes.keys()), ["default", wanted]);
        }
    }
}
