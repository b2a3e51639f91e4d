//! Schedules under failovers, wrong clocks and failures.

use core::cell::Cell;

use polyfs_schema::ids::SessionId;
use polyfs_schema::schedule::Schedule;
use polyfs_schema::snapshot::SnapshotEntry;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::VolumeRecord;

use super::*;

const VOLUME: VolumeId = VolumeId::DEFAULT;
const HOUR: i64 = 3600;
/// It divides no interval, so that dates rarely repeat after a jump.
const TICK: Duration = Duration::from_secs(61);

#[derive(Default)]
struct Master {
    now: Now,
    volumes: Catalog,
    snapshots: SnapshotCatalog,
    scheduler: Scheduler,
    draws: Cell<u64>,
}

impl Master {
    fn new(rules: &[(u32, u16)]) -> Self {
        let mut master = Self::default();
        let rules = rules
            .iter()
            .map(|(hours, keep)| (Interval(hours * 3600), *keep));
        master
            .volumes
            .set_schedule(VOLUME, Schedule(rules.collect()));
        master
    }

    fn apply(&mut self, entry: SnapshotEntry) {
        self.snapshots.apply(entry, self.now.wall).unwrap();
    }

    fn take(&mut self, new: NewSnapshot) {
        let id = id(self.snapshots.table(VOLUME).era.0);
        self.apply(SnapshotEntry::Begin { id, attempt: 1 });
        self.apply(SnapshotEntry::Commit { new, attempt: 1 });
    }

    fn due(&mut self) -> Vec<NewSnapshot> {
        self.groups().concat()
    }

    fn groups(&mut self) -> Vec<Vec<NewSnapshot>> {
        let date = format!("{}", self.now.wall.seconds);
        let random = || self.draws.replace(self.draws.get() + 1);
        let time = (self.now, date.as_str());
        self.scheduler
            .due(time, &self.volumes, &self.snapshots, 9, &random)
    }

    /// Returns the number of new snapshots.
    fn run(&mut self, ticks: usize) -> usize {
        let mut count = 0;
        for _ in 0..ticks {
            for new in self.due() {
                self.take(new);
                self.scheduler.finished(self.now.mono, VOLUME, None);
                count += 1;
            }
            for id in Scheduler::expired(&self.volumes, &self.snapshots) {
                self.apply(SnapshotEntry::Remove(id));
            }
            (self.now.mono, self.now.wall) = (self.now.mono + TICK, self.now.wall + TICK);
        }
        count
    }

    fn fail_over(&mut self, skew: i64) {
        self.scheduler = Scheduler::default();
        self.now.wall.seconds += skew;
    }

    fn eras(&self) -> Vec<u64> {
        self.snapshots.snapshots().map(|it| it.id.era.0).collect()
    }
}

const fn id(era: u64) -> VolumeEra {
    VolumeEra {
        volume: VOLUME,
        era: Era(era),
    }
}

#[test]
fn each_period_gets_one_snapshot_however_often_the_master_changes() {
    for reign in [1, 7, 70, 700] {
        let (mut master, mut count) = (Master::new(&[(1, 3), (4, 2)]), 0);
        for _ in 0..700 / reign {
            count += master.run(reign);
            master.fail_over(0);
        }
        assert_eq!(count, 12 + 3);
        let hours = master
            .snapshots
            .snapshots()
            .map(|it| (it.interval().unwrap().0 / 3600, it.created.seconds / HOUR));
        assert_eq!(
            Vec::from_iter(hours),
            [(4, 4), (4, 8), (1, 9), (1, 10), (1, 11)]
        );
    }
}

#[test]
fn a_clock_jump_costs_at_most_one_snapshot_and_stops_none() {
    for hours in [-500_000, -9, -5, -1, 1, 9, 500_000] {
        let mut master = Master::new(&[(1, 8)]);
        let mut count = master.run(560);
        master.now.wall.seconds += hours * HOUR;
        count += master.run(10);
        assert!(count <= 11, "a jump of {hours} h");
        for _ in 0..12 {
            let more = master.run(65);
            assert!(
                (1..=2).contains(&more),
                "the schedule lost its pace after a jump of {hours} h"
            );
            count += more;
            assert_eq!(
                master.eras(),
                Vec::from_iter(count as u64 - 8..count as u64),
                "retention removed a newer snapshot"
            );
        }
    }
}

#[test]
fn masters_with_different_clocks_keep_the_history() {
    let mut master = Master::new(&[(1, 4)]);
    master.run(180);
    for skew in [1000 * HOUR, -1000 * HOUR].repeat(10) {
        master.fail_over(skew);
        master.run(1);
    }
    assert_eq!(
        master.eras(),
        [1, 2, 3, 4],
        "failovers displaced the history"
    );
}

#[test]
fn retention_spares_manual_and_mounted_snapshots() {
    let mut master = Master::new(&[(1, 1)]);
    // It has the very name that the schedule would use now.
    master.take(NewSnapshot {
        nonce: 77,
        ..Interval(3600).snapshot(VOLUME, "0")
    });
    master.run(70);
    assert_eq!(master.eras(), [0, 2], "retention removed a manual snapshot");
    master.apply(SnapshotEntry::Pin(id(2), Holder::Session(SessionId(1))));
    master.run(120);
    assert_eq!(master.eras(), [0, 2, 4]);
    master.snapshots.release(|_| false);
    master.run(1);
    assert_eq!(master.eras(), [0, 4]);
    master.apply(SnapshotEntry::Remove(id(4)));
    assert_eq!(master.run(10), 0);
}

#[test]
fn failures_remove_nothing_and_are_reported_once() {
    let mut master = Master::new(&[(1, 2)]);
    master.run(70);
    for is_first in [true, false] {
        master.now.mono = master.now.mono + Duration::from_secs(86_400);
        assert_eq!(master.due().len(), 1);
        assert_eq!(
            master
                .scheduler
                .finished(master.now.mono, VOLUME, Some(&SnapshotError::TooMany)),
            is_first
        );
        assert_eq!((master.run(1), master.eras()), (0, [0, 1].into()));
    }
    assert_eq!(master.run(5), 1);
}

#[test]
fn a_removed_volume_or_rule_keeps_its_snapshots() {
    let mut master = Master::new(&[(1, 2)]);
    master.run(70);
    master.volumes = Master::new(&[(2, 1)]).volumes;
    master.run(70);
    let phase = Phase::Removed {
        purge_at: Timestamp::default(),
    };
    master.volumes.insert(
        VOLUME,
        VolumeRecord {
            phase,
            ..VolumeRecord::plain("db".into())
        },
    );
    master.run(300);
    assert_eq!(master.eras(), [0, 1, 3]);
}

#[test]
fn weeks_begin_on_monday() {
    let period = |seconds| Interval(7 * 86_400).period(Timestamp { seconds, nanos: 0 });
    // 2024-01-01T00:00:00Z
    assert_eq!(period(1_704_067_200), period(1_704_067_199) + 1);
}

#[test]
fn each_snapshot_has_its_own_suffix_and_keeps_it_while_it_is_in_progress() {
    let (mut master, other) = (Master::new(&[(1, 3)]), VolumeId(2));
    let schedule = master.volumes.schedules()[&VOLUME].clone();
    master
        .volumes
        .insert(other, VolumeRecord::plain("other".into()));
    master.volumes.set_schedule(other, schedule);
    for _ in 0..2 {
        let names = Vec::from_iter(master.due().into_iter().map(|it| it.name));
        assert_eq!(
            names,
            ["auto-1h-0-0000000000000000", "auto-1h-0-0000000000000001"]
        );
    }
}

#[test]
fn the_volumes_of_an_interval_are_one_group_until_one_of_them_fails() {
    let (mut master, other) = (Master::new(&[(1, 3), (4, 1)]), VolumeId(2));
    let schedule = master.volumes.schedules()[&VOLUME].clone();
    master
        .volumes
        .insert(other, VolumeRecord::plain("other".into()));
    master.volumes.set_schedule(other, schedule);
    let groups = |master: &mut Master| {
        let volumes = |group: Vec<NewSnapshot>| Vec::from_iter(group.iter().map(|it| it.volume));
        Vec::from_iter(master.groups().into_iter().map(volumes))
    };
    assert_eq!(groups(&mut master), [[VOLUME, other]]);
    let error = Some(&SnapshotError::TooMany);
    master.scheduler.finished(master.now.mono, other, error);
    assert_eq!(groups(&mut master), [[VOLUME]]);
    master.scheduler.finished(master.now.mono, VOLUME, None);
    master.now.mono = master.now.mono + RETRY;
    assert_eq!(groups(&mut master), [[VOLUME], [other]]);
}
