//! Tests of single entries of the master group.

use std::string::ToString;
use std::vec;

use polyfs_schema::place::Place;

use super::*;

pub(crate) fn bootstrapped() -> MasterState {
    let first_node = BootstrapNode {
        store: StoreId(1),
        boot: BootNumber(1),
        process: 1,
        address: "a:1".to_string(),
        zone: String::new(),
        capacity: 1,
    };
    MasterState::found(ClusterId(9), first_node, Ino(77))
}

fn join(store: u128, boot: u64, process: u128) -> Entry {
    Entry::Join {
        store: StoreId(store),
        boot: BootNumber(boot),
        process,
        address: "b:1".to_string(),
        zone: String::new(),
        capacity: 1,
    }
}

fn session(read_only: bool, nonce: u64) -> Entry {
    Entry::CreateSession {
        volume: "default".to_string(),
        read_only,
        nonce,
    }
}

#[test]
fn a_store_keeps_its_node_id_and_a_copy_of_it_is_refused() {
    let mut state = bootstrapped();
    assert_eq!(state.apply(join(2, 1, 5)), Reply::Joined(NodeId(2)));
    assert_eq!(
        state.apply(join(2, 1, 5)),
        Reply::Joined(NodeId(2)),
        "a repeat"
    );
    assert_eq!(
        state.apply(join(2, 1, 6)),
        Reply::ComeBackEmpty,
        "a second process"
    );
    assert_eq!(state.apply(join(2, 3, 7)), Reply::Joined(NodeId(2)));
    assert_eq!(
        state.apply(join(2, 2, 8)),
        Reply::ComeBackEmpty,
        "a rollback"
    );
    assert_eq!(state.apply(join(3, 1, 9)), Reply::Joined(NodeId(3)));
}

#[test]
fn replicas_are_placed_once_per_node_and_ids_are_never_reused() {
    let mut state = bootstrapped();
    state.apply(join(2, 1, 5));
    let place = Entry::Place {
        group: GroupId(1),
        node: NodeId(2),
    };
    let Reply::Placed(first) = state.apply(place.clone()) else {
        panic!("placed")
    };
    assert_eq!(state.apply(place.clone()), Reply::Placed(first));
    let unplace = |version| Entry::Unplace {
        group: GroupId(1),
        replica: first,
        version,
    };
    let version = state.groups[&GroupId(1)].version;
    assert_eq!(state.apply(unplace(version - 1)), Reply::NotFound);
    assert_eq!(state.apply(unplace(version)), Reply::Done);
    let Reply::Placed(second) = state.apply(place) else {
        panic!("placed")
    };
    assert!(second > first);
}

#[test]
fn a_split_tiles_the_places_and_map_readers_fetch_only_changes() {
    let mut state = bootstrapped();
    let (version, all) = state.map_since(0);
    assert_eq!(all.len(), 4);
    let draw = Entry::DrawSplit {
        group: GroupId(1),
        epoch: Epoch(1),
        births: 3,
        by: crate::controller::Measure::Size,
    };
    let drawn = state.apply(draw.clone());
    assert_eq!(
        state.apply(draw.clone()),
        drawn,
        "asked again, the same ids"
    );
    let Reply::SplitDrawn(births) = drawn.clone() else {
        panic!("drawn")
    };
    // The report arrives after the region has gained a replica and other IDs were reserved.
    state.apply(join(2, 1, 5));
    let (group, node) = (GroupId(1), NodeId(2));
    state.apply(Entry::Place { group, node });
    assert_ne!(state.apply(draw), drawn);
    let cuts = [Place(1000), Place(2000)].into_iter().zip(births).collect();
    let split = polyfs_schema::split::Split {
        epoch: Epoch(1),
        cuts,
    };
    let split = Entry::Split { group, split };
    assert_eq!(state.apply(split.clone()), Reply::Done);
    assert_eq!(state.apply(split), Reply::Done, "a repeated report");
    let (_, changed) = state.map_since(version);
    let groups: Vec<GroupId> = changed.iter().map(|line| line.group).collect();
    assert_eq!(groups, vec![GroupId(1), GroupId(5), GroupId(6)]);
    let copies = changed.iter().map(|line| line.replicas.len());
    assert!(
        copies.eq([2, 1, 1]),
        "the children are placed where the region was at the split"
    );
}

#[test]
fn the_first_of_a_write_and_a_dissolution_wins() {
    let other = Entry::Dissolve {
        in_favour_of: ClusterId(4),
    };
    let mut state = bootstrapped();
    assert!(matches!(state.apply(session(true, 1)), Reply::Session(..)));
    assert_eq!(state.apply(other.clone()), Reply::Dissolved(ClusterId(4)));
    assert_eq!(
        state.apply(session(false, 2)),
        Reply::Dissolved(ClusterId(4))
    );
    let mut state = bootstrapped();
    let reply = state.apply(session(false, 1));
    assert_eq!(
        state.apply(session(false, 1)),
        reply,
        "the nonce makes it one session"
    );
    assert_eq!(state.apply(other), Reply::InUse);
}

#[test]
fn a_removed_store_never_joins_again_and_its_cluster_never_dissolves() {
    let mut state = bootstrapped();
    state.apply(join(2, 1, 5));
    assert_eq!(state.apply(Entry::Remove { node: NodeId(2) }), Reply::Done);
    assert_eq!(state.apply(join(2, 2, 6)), Reply::Removed);
    assert_eq!(state.apply(Entry::Remove { node: NodeId(1) }), Reply::InUse);
    let in_favour_of = ClusterId(4);
    assert_eq!(state.apply(Entry::Dissolve { in_favour_of }), Reply::InUse);
    assert_eq!(state.apply(join(3, 1, 7)), Reply::Joined(NodeId(3)));
}

#[test]
fn the_second_of_two_concurrent_drains_is_refused() {
    let mut state = bootstrapped();
    (2..=4).for_each(|store| drop(state.apply(join(store, 1, 5))));
    let drain = |node| Entry::Drain {
        node: NodeId(node),
        others_min: 3,
    };
    assert_eq!(state.apply(drain(1)), Reply::Done);
    assert_eq!(state.apply(drain(2)), Reply::InUse);
}

#[test]
fn many_entries_are_packed_in_few_that_can_be_decoded() {
    let entries: Vec<Entry> = (0..100_000)
        .map(|node| Entry::Remove { node: NodeId(node) })
        .collect();
    let packs = Entry::pack(Timestamp::default(), &entries);
    assert!((2..10).contains(&packs.len()));
    let unpacked = packs.iter().flat_map(|pack| {
        let Ok(Entry::All { entries, .. }) =
            polyfs_schema::codec::decode("pack", &polyfs_schema::codec::encode(pack))
        else {
            panic!("a pack can be decoded")
        };
        Entry::unpack(&entries).expect("entries")
    });
    assert!(unpacked.eq(entries));
}

/// The encoding from when a group could have only one split reserved; this group has none.
#[test]
fn a_group_of_an_older_data_directory_is_read() {
    let group = bootstrapped().groups[&GroupId(1)].clone();
    let none: Option<(GroupId, Vec<(ReplicaId, ReplicaId)>)> = None;
    let old = (
        group.region,
        group.epoch,
        &group.replicas,
        group.version,
        none,
    );
    assert_eq!(
        polyfs_schema::codec::decode("group", &polyfs_schema::codec::encode(&old)),
        Ok(group)
    );
}

#[test]
fn the_state_is_restored_from_its_pieces() {
    let mut state = bootstrapped();
    state.apply(join(2, 1, 5));
    state.apply(session(false, 1));
    state.apply(Entry::Set {
        name: "a".to_string(),
        value: "b".to_string(),
    });
    let moved = Entry::Add {
        group: GroupId(1),
        version: 1,
        node: NodeId(2),
        instead_of: Some(ReplicaId(2)),
        why: Why::Balance,
    };
    let (node, dead) = (NodeId(2), true);
    let gone = Entry::Remove { node: NodeId(3) };
    let entries = vec![moved, Entry::SetDead { node, dead }, join(3, 1, 5), gone];
    state.apply_all(Timestamp::default(), entries);
    let counts = [
        state.moves.len(),
        state.dead.len(),
        state.removed.len(),
        state.events.len(),
    ];
    assert_eq!(counts, [1, 1, 1, 4]);
    let stored: Vec<Vec<u8>> = state
        .pieces()
        .map(|p| polyfs_schema::codec::encode(&p))
        .collect();
    let pieces = stored
        .iter()
        .map(|p| polyfs_schema::codec::decode("piece", p).expect("valid"));
    assert_eq!(MasterState::from_pieces(pieces), Some(state));
}

#[test]
fn the_last_backup_survives_failures_duplicates_and_a_reload() {
    use polyfs_schema::schedule::Interval;
    use polyfs_schema::snapshot::Era;
    use polyfs_schema::volume::backup::{BackupEntry, BackupKey, BackupRecord, FinishedBackup};

    let time = |seconds| Timestamp { seconds, nanos: 0 };
    let entry = |volume, attempt| {
        let target = "s3://bucket/".into();
        let key = BackupKey { volume, target };
        Entry::Backup(BackupEntry { key, attempt })
    };
    let finished = |era, seconds| BackupRecord {
        last: Some(FinishedBackup {
            id: "id".into(),
            era: Era(era),
            created: time(seconds),
            snapshot_prefix: "backup-".into(),
        }),
        ..BackupRecord::default()
    };
    let failed = |error: String| BackupRecord {
        interval: Some(Interval(60)),
        error: Some(error),
        ..BackupRecord::default()
    };
    let mut state = bootstrapped();
    let mut report = |attempt| {
        let reply = state.apply(entry(VolumeId::DEFAULT, attempt));
        assert_eq!(MasterState::from_pieces(state.pieces()).unwrap(), state);
        let shown = state.catalog.last_backups(time(100)).pop();
        let shown = shown.map(|it| (it.age_seconds, it.record.interval, it.record.error));
        (reply, shown)
    };
    let (every, error) = (Some(Interval(60)), Some(String::from("full")));
    let shows = |age, error| (Reply::Done, Some((age, every, error)));
    assert_eq!(
        report(Some(failed("full".into()))),
        shows(None, error.clone())
    );
    assert_eq!(report(Some(finished(2, 90))), shows(Some(10), None));
    report(Some(failed("full".into())));
    for delayed in [finished(1, 95), finished(2, 90)] {
        assert_eq!(report(Some(delayed)), shows(Some(10), error.clone()));
    }
    // The clock was set back.
    assert_eq!(report(Some(finished(3, 40))), shows(Some(60), None));
    // It was far ahead.
    assert_eq!(report(Some(finished(4, 9100))), shows(Some(9000), None));
    assert_eq!(report(Some(failed("x".repeat(301)))).0, Reply::TooLarge);
    assert_eq!(report(None), (Reply::Done, None));
    let unknown = entry(VolumeId(9), Some(finished(1, 0)));
    assert_eq!(state.apply(unknown), Reply::NotFound);
}
