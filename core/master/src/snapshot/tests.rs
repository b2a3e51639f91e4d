//! The lifetimes of snapshots: names, holders, purges and expiry.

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
    let mut cut = Cut::new(new, nonce, Instant(0));
    loop {
        match cut.step(Instant(0), catalog, &[].into()).remove(0) {
            // Each entry arrives twice.
            CutAction::Propose(entry) => {
                (0..2).try_for_each(|_| catalog.apply(entry.clone(), Timestamp::default()))?
            }
            CutAction::Done(result) => return result.map(|it| it.id),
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
