//! Attribution and limits on handmade reports.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::ids::{BootNumber, ClusterId, Epoch, GroupId, SessionId, StoreId, VolumeId};
use polyfs_schema::place::Ino;
use polyfs_schema::schedule::{Interval, Schedule};
use polyfs_schema::snapshot::{Era, Holder, SnapshotEntry, VolumeEra};
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::space::{Owner, RegionSpace, SpaceStatus};

use super::*;
use crate::entry::Entry;
use crate::state::{BootstrapNode, MasterState};

const VOLUME: VolumeId = VolumeId::DEFAULT;
const HOURLY: Interval = Interval(3600);
/// Each of four snapshots has 10 bytes of its own.
const EVEN: &[[u64; 3]] = &[[0, 0, 10], [1, 1, 10], [2, 2, 10], [3, 3, 10]];

struct Master {
    state: MasterState,
    ledger: SpaceLedger,
}

const fn id(era: u64) -> VolumeEra {
    VolumeEra {
        volume: VOLUME,
        era: Era(era),
    }
}

impl Master {
    /// Each letter is a snapshot: `m` manual, `s` scheduled, `c` also cloned, `u` also mounted. A row has its first and last
    /// reader and its bytes.
    fn new(kinds: &str, rows: &[[u64; 3]], limit: u64) -> Self {
        let node = BootstrapNode {
            store: StoreId(1),
            boot: BootNumber(1),
            process: 1,
            address: "a:1".into(),
            zone: String::new(),
            capacity: 0,
        };
        let mut state = MasterState::found(ClusterId(1), node, Ino(77));
        state.catalog.set_snapshot_limit(VOLUME, Some(limit));
        for (era, kind) in (0..).zip(kinds.chars()) {
            let (id, mut new) = (id(era), HOURLY.snapshot(VOLUME, &format!("{era}")));
            new.nonce += u64::from(kind == 'm');
            let mut apply = |entry| state.snapshots.apply(entry, Timestamp::default()).unwrap();
            apply(SnapshotEntry::Begin { id, attempt: 1 });
            apply(SnapshotEntry::Commit { new, attempt: 1 });
            match kind {
                'c' => apply(SnapshotEntry::Pin(id, Holder::Volume(VOLUME))),
                'u' => apply(SnapshotEntry::Pin(id, Holder::Session(SessionId(9)))),
                _ => {}
            }
        }
        let mut master = Self {
            state,
            ledger: SpaceLedger::default(),
        };
        master.report(1, 1, 5, rows);
        master
    }

    fn report(&mut self, group: u64, epoch: u64, index: u64, rows: &[[u64; 3]]) -> u64 {
        let row = |&[first, last, bytes]: &[u64; 3]| {
            (
                Owner::Snapshots {
                    volume: VOLUME,
                    first: Era(first),
                    last: Era(last),
                },
                bytes,
            )
        };
        let (epoch, rows) = (Epoch(epoch), rows.iter().map(row).collect());
        self.ledger.report(
            [(GroupId(group), RegionSpace { epoch, index, rows })].into(),
            1,
        );
        self.ledger.follow(&self.state);
        self.status(0).snapshot_bytes
    }

    fn status(&self, seconds: i64) -> SpaceStatus {
        status(
            &self.ledger,
            &self.state,
            0,
            Timestamp { seconds, nanos: 0 },
        )
    }

    fn victims(&self) -> Vec<u64> {
        let all = trims(&self.ledger, &self.state).into_iter();
        all.flat_map(|it| it.eras).map(|era| era.0).collect()
    }

    fn apply(&mut self, entry: SnapshotEntry) {
        self.state
            .apply_all(Timestamp::default(), [Entry::Snapshot(entry)].into());
    }

    fn next_trim(&self) -> SnapshotEntry {
        SnapshotEntry::Trim(trims(&self.ledger, &self.state).remove(0))
    }
}

#[test]
fn a_limit_removes_the_fewest_oldest_scheduled_snapshots() {
    let check = |kinds, rows: &[[u64; 3]], limit, expected: &[u64]| {
        let victims = Master::new(kinds, rows, limit).victims();
        assert_eq!(victims, expected, "{kinds} {rows:?} {limit}");
    };
    check("ssss", EVEN, 40, &[]);
    check("ssss", EVEN, 30, &[0]);
    check("ssss", EVEN, 29, &[0, 1]);
    check("sssm", EVEN, 1, &[0, 1]);
    check("mcss", EVEN, 1, &[2]);
    check("mmmm", EVEN, 1, &[]);
    check("usss", EVEN, 30, &[]);
    check("usss", EVEN, 20, &[1]);
    check("ssss", &[[0, 1, 50], [2, 2, 5]], 20, &[0, 1]);
    check("msss", &[[0, 2, 50]], 20, &[]);
    check("msss", &[[0, 2, 50], [1, 1, 5]], 20, &[1]);
    check("ssss", &[[0, 3, 50]], 20, &[]);
}

#[test]
fn reports_of_dropped_pools_are_pruned() {
    let mut master = Master::new("ssss", EVEN, 40);
    master.state.header.last_group = GroupId(30);
    for dropped in 10..30 {
        master.report(dropped, 1, 5, EVEN);
    }
    let (child, newer) = (30, 31);
    master.report(child, 2, 5, EVEN);
    master.report(newer, 1, 5, EVEN);
    master.ledger.prune(&master.state);
    assert_eq!(master.ledger.reported(), [1, child, newer]);
    assert_eq!(master.status(0).snapshot_bytes, 40);
}

#[test]
fn a_stale_report_removes_nothing_more() {
    let mut master = Master::new("ssss", EVEN, 30);
    master.apply(master.next_trim());
    assert!(master.victims().is_empty());
    let status = master.status(0);
    assert_eq!((status.snapshot_bytes, status.overhead_bytes), (30, 10));
    let warns = |hours: i64| master.status(hours * 3600).volumes[&VOLUME].has_trimmed;
    assert_eq!([-9000, 23, 25].map(warns), [false, true, false]);
    let reloaded = MasterState::from_pieces(master.state.pieces());
    assert_eq!(reloaded, Some(master.state));
}

#[test]
fn a_removal_yields_to_retention_and_to_concurrent_commands() {
    let commands: [fn(&mut Master); 3] = [
        |it| it.apply(SnapshotEntry::Remove(id(2))),
        |it| it.apply(SnapshotEntry::Pin(id(0), Holder::Volume(VOLUME))),
        |it| it.state.catalog.set_snapshot_limit(VOLUME, Some(40)),
    ];
    for command in commands {
        let mut master = Master::new("ssss", EVEN, 30);
        let trim = master.next_trim();
        command(&mut master);
        let before = master.state.clone();
        master.apply(trim);
        assert_eq!(master.state, before);
    }
    let mut master = Master::new("ssss", EVEN, 30);
    master
        .state
        .catalog
        .set_schedule(VOLUME, Schedule([(HOURLY, 3)].into()));
    assert!(master.victims().is_empty());
}

#[test]
fn shared_data_counts_once() {
    let mut master = Master::new("csm", &[[0, 0, 1], [0, 1, 2], [1, 1, 4], [1, 7, 8]], 99);
    let spaces = snapshot_space(&master.ledger, &master.state, VOLUME);
    let spaces = Vec::from_iter(spaces.values().map(|it| (it.used_bytes, it.unique_bytes)));
    assert_eq!(spaces, [(1, 0), (6, 4), (8, 0)]);
    master.apply(SnapshotEntry::Remove(id(0)));
    let status = master.status(0);
    assert_eq!((status.snapshot_bytes, status.clone_origin_bytes), (14, 1));
    assert_eq!(status.volumes[&VOLUME].snapshot_bytes, 14);
}

#[test]
fn splits_and_deposed_leaders_count_nothing_twice() {
    let mut master = Master::new("s", &[[0, 0, 10]], 99);
    let unmeasured = master.status(0).unmeasured_regions;
    assert_eq!(master.report(1, 1, 4, &[[0, 0, 99]]), 10);
    assert_eq!(master.report(50, 2, 1, &[[0, 0, 4]]), 10);
    let mut half = master.state.groups[&GroupId(1)].clone();
    half.epoch = Epoch(2);
    master
        .state
        .groups
        .extend([1, 50].map(|id| (GroupId(id), half.clone())));
    master.state.header.map_version += 1;
    assert_eq!(master.report(50, 2, 1, &[[0, 0, 4]]), 4);
    assert_eq!(master.status(0).unmeasured_regions, unmeasured + 1);
    assert_eq!(master.report(1, 2, 6, &[[0, 0, 6]]), 10);
    assert_eq!(master.status(0).unmeasured_regions, unmeasured);
}
