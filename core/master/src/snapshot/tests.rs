//! The lifetimes of snapshots: names, holders, purges and expiry.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::snapshot::*;
use polyfs_schema::time::{Instant, Timestamp};

use super::*;

const VOLUME: VolumeId = VolumeId(2);

fn take(catalog: &mut SnapshotCatalog, name: &str, nonce: u64) -> Result<VolumeEra, SnapshotError> {
    let new = NewSnapshot {
        volume: VOLUME,
        name: name.into(),
        nonce,
        is_temporary: name == "temporary",
    };
    let mut cut = Cut::new([new].into(), nonce, Instant(0));
    loop {
        match cut.step(Instant(0), catalog, &[].into()).remove(0) {
            // Each entry arrives twice.
            CutAction::Propose(entry) => {
                (0..2).try_for_each(|_| catalog.apply(entry.clone(), Timestamp::default()))?
            }
            CutAction::Done(result) => return result.map(|it| it[0].id).map_err(|it| it.error),
            CutAction::Notify(..) => panic!("the volume is not mounted"),
        }
    }
}

#[test]
fn a_retry_finds_its_snapshot_and_another_request_does_not() {
    let mut catalog = SnapshotCatalog::default();
    let id = take(&mut catalog, "s", 1).unwrap();
    assert_eq!(take(&mut catalog, "s", 1), Ok(id));
    assert_eq!(
        take(&mut catalog, "s", 2),
        Err(SnapshotError::Exists("s".into()))
    );
    assert_eq!(
        take(&mut catalog, "a/b", 3),
        Err(SnapshotError::InvalidName)
    );
    assert_eq!(catalog.table(VOLUME).era, Era(1));
}

#[test]
fn a_held_snapshot_outlives_its_volume() {
    let mut catalog = SnapshotCatalog::default();
    let held = take(&mut catalog, "held", 1).unwrap();
    take(&mut catalog, "other", 2).unwrap();
    catalog.pin(held, Holder::Volume(VolumeId(3))).unwrap();
    for left in [1, 0] {
        catalog.follow_purges(|_| true);
        assert_eq!(catalog.snapshots().count(), left);
        for entry in Cleanup::default()
            .next_sweep(Instant(0), &catalog)
            .unwrap()
            .entries()
        {
            catalog.apply(entry, Timestamp::default()).unwrap();
        }
        catalog.follow_purges(|_| true);
        assert_eq!(catalog.iter().count(), left);
        catalog.release(|_| false);
    }
}

#[test]
fn a_temporary_snapshot_expires_after_its_mount() {
    let (mut catalog, mut cleanup) = (SnapshotCatalog::default(), Cleanup::default());
    let at = |seconds| Instant(0) + Duration::from_secs(seconds);
    take(&mut catalog, "named", 1).unwrap();
    let id = take(&mut catalog, "temporary", 2).unwrap();
    assert_eq!(cleanup.expired(at(0), &catalog), []);
    catalog.pin(id, Holder::Session(SessionId(1))).unwrap();
    assert_eq!(cleanup.expired(at(60), &catalog), []);
    assert!(matches!(
        catalog.apply(SnapshotEntry::Remove(id), Timestamp::default()),
        Err(SnapshotError::InUse { .. })
    ));
    catalog.release(|_| false);
    assert_eq!(cleanup.expired(at(61), &catalog), []);
    assert_eq!(
        cleanup.expired(at(81), &catalog),
        [SnapshotEntry::Remove(id)]
    );
    catalog
        .apply(SnapshotEntry::Remove(id), Timestamp::default())
        .unwrap();
    assert!(cleanup.next_sweep(at(82), &catalog).is_none());
    assert!(cleanup.next_sweep(at(102), &catalog).is_some());
}

/// The snapshots of volumes 2 and 3, each with the writable session of the same number.
struct Group {
    cut: Cut,
    catalog: SnapshotCatalog,
    now: Instant,
}

impl Group {
    fn new() -> Self {
        let new = |volume| NewSnapshot {
            volume: VolumeId(volume),
            name: "s".into(),
            nonce: 1,
            is_temporary: false,
        };
        Self {
            cut: Cut::new([2, 3].map(new).into(), 1, Instant(0)),
            catalog: SnapshotCatalog::default(),
            now: Instant(0),
        }
    }

    /// Runs to the end. `delivers` sees each action first, and may drop it.
    fn run(&mut self, mut delivers: impl FnMut(&mut Self, &CutAction) -> bool) -> GroupResult {
        let writers = [(SessionId(2), VolumeId(2)), (SessionId(3), VolumeId(3))].into();
        loop {
            self.now = self.now + Duration::from_millis(10);
            for action in self.cut.step(self.now, &self.catalog, &writers) {
                match (delivers(self, &action), action) {
                    (_, CutAction::Done(result)) => return result,
                    (false, _) => {}
                    (true, CutAction::Notify(session, notice)) => {
                        self.cut.ack(session, notice, true)
                    }
                    (true, CutAction::Propose(entry)) => {
                        self.catalog.apply(entry, Timestamp::default()).unwrap();
                    }
                }
            }
        }
    }
}

#[test]
fn a_session_that_opens_just_before_the_commit_restarts_the_whole_group() {
    let mut commits = 0;
    let taken = Group::new().run(|group, action| {
        if let CutAction::Propose(SnapshotEntry::CommitGroup { .. }) = action {
            commits += 1;
            if commits == 1 {
                group.catalog.session_opened(VolumeId(3));
            }
        }
        true
    });
    let eras = Vec::from_iter(taken.unwrap().iter().map(|it| it.id.era.0));
    assert_eq!((commits, eras), (2, [1, 1].into()));
}

#[test]
fn a_mount_that_never_holds_fails_its_group_and_is_named() {
    let (mut group, mut held_at, mut pauses) = (Group::new(), None, Vec::new());
    let failure = group.run(|group, action| match action {
        CutAction::Notify(SessionId(3), EraNotice::Hold(_)) => false,
        CutAction::Notify(SessionId(2), notice) => {
            match notice {
                EraNotice::Hold(_) => held_at = Some(group.now),
                EraNotice::Resume(_) => {
                    pauses.extend(held_at.take().map(|it| group.now.since(it).as_millis()));
                }
                EraNotice::Flush(_) => {}
            }
            true
        }
        CutAction::Notify(..) | CutAction::Propose(_) | CutAction::Done(_) => true,
    });
    assert_eq!(failure.unwrap_err().volumes, [VolumeId(3)]);
    assert_eq!(pauses, [700]);
    assert_eq!(group.catalog.snapshots().count(), 0);
}

#[test]
fn a_slow_mount_holds_first_and_pauses_the_others_once() {
    let (mut asked_at, mut held_at, mut pauses) = (None, None, Vec::new());
    let taken = Group::new().run(|group, action| {
        let CutAction::Notify(SessionId(session), notice) = action else {
            return true;
        };
        match (session, notice) {
            (3, EraNotice::Hold(_)) => {
                return group
                    .now
                    .since(*asked_at.get_or_insert(group.now))
                    .as_secs()
                    >= 1;
            }
            (3, _) => asked_at = None,
            (_, EraNotice::Hold(_)) => held_at = Some(group.now),
            (_, EraNotice::Resume(_)) => {
                pauses.extend(held_at.take().map(|it| group.now.since(it).as_millis()));
            }
            (_, EraNotice::Flush(_)) => {}
        }
        true
    });
    assert_eq!((taken.unwrap().len(), pauses), (2, [700, 10].into()));
}
