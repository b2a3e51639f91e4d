//! The rules for removed volumes that depend on the feature level: whether they count against the limit of volumes, and
//! whether their snapshots prevent a purge.

use polyfs_schema::ids::VolumeId;
use polyfs_schema::volume::{Phase, VolumeChange, VolumeEntry, VolumeError};

use super::MasterState;
use crate::legacy::Rule;
use crate::volume::VOLUMES_MAX;

/// Whether a snapshot keeps the volume from being purged.
#[must_use]
pub fn is_retained(state: &MasterState, id: VolumeId) -> bool {
    Rule::Claims.holds_at(state.level) && state.snapshots.table(id).has_retained()
}

/// Runs before the catalog applies an entry.
pub(super) fn check(state: &MasterState, entry: &VolumeEntry) -> Result<(), VolumeError> {
    let catalog = &state.catalog;
    if !Rule::Claims.holds_at(state.level) {
        if let VolumeEntry::Create { name, root, .. } | VolumeEntry::CreateWith { name, root, .. } =
            entry
            && catalog.iter().count() >= VOLUMES_MAX
            && !catalog
                .iter()
                .any(|(_, it)| it.name == *name && (it.root == *root || it.phase.is_live()))
        {
            return Err(VolumeError::TooMany);
        }
    } else if let VolumeEntry::Change { id, change, .. } = entry
        && let Some(record) = catalog.get(*id)
    {
        if *change == VolumeChange::Purge
            && record.phase != Phase::Purging
            && is_retained(state, *id)
        {
            return Err(VolumeError::Retained(record.label(*id)));
        }
        if matches!(change, VolumeChange::Restore(_)) && record.phase.purge_at().is_some() {
            catalog.check_live_limit()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::vec::Vec;

    use polyfs_schema::level::Level;

    use polyfs_schema::codec;
    use polyfs_schema::snapshot::{Era, NewSnapshot, SnapshotEntry, VolumeEra};
    use polyfs_schema::time::Timestamp;
    use polyfs_schema::volume::claim::{Claim, DETAILS_BYTES_MAX};
    use polyfs_schema::volume::declaration::{Declaration, OPTIONS_BYTES_MAX};
    use polyfs_schema::volume::{VolumeRecord, VolumeReply};

    use super::super::tests::bootstrapped;
    use super::*;
    use crate::entry::{Entry, Reply};
    use crate::volume::listing;

    type Changed = Result<VolumeId, VolumeError>;

    fn apply(state: &mut MasterState, entry: VolumeEntry) -> Changed {
        let Reply::VolumeChanged(result) = state.apply(Entry::Volume(entry)) else {
            panic!("unexpected reply")
        };
        result.map(|(id, _)| id)
    }

    fn create(state: &mut MasterState, name: &str) -> Changed {
        let VolumeRecord {
            name, quota, root, ..
        } = VolumeRecord::plain(name.into());
        apply(state, VolumeEntry::Create { name, quota, root })
    }

    fn change(state: &mut MasterState, id: VolumeId, change: VolumeChange) -> Changed {
        let revision = state.catalog.get(id).unwrap().revision;
        apply(
            state,
            VolumeEntry::Change {
                id,
                revision,
                change,
            },
        )
    }

    /// Volumes besides `default`, whose IDs start at 2.
    fn with_volumes(removed: usize, live: usize) -> MasterState {
        let mut state = bootstrapped();
        for number in 0..removed + live {
            let mut record = VolumeRecord::plain(format!("v{number}"));
            if number < removed {
                record.phase = Phase::Removed {
                    purge_at: Timestamp::default(),
                };
            }
            state.header.last_volume.0 += 1;
            state.catalog.insert(state.header.last_volume, record);
        }
        state
    }

    #[test]
    fn removed_volumes_count_against_the_limit_only_below_level_9() {
        let state = &mut with_volumes(VOLUMES_MAX, VOLUMES_MAX - 2);
        state.level = Level(8);
        assert_eq!(
            create(state, "last"),
            Err(VolumeError::TooMany),
            "an earlier release refuses this volume"
        );
        assert_eq!(create(state, "default"), Ok(VolumeId::DEFAULT));
        state.level = Level(9);
        let last = create(state, "last").unwrap();
        let restore = |state: &mut MasterState| {
            change(state, VolumeId(2), VolumeChange::Restore("back".into()))
        };
        assert_eq!(create(state, "more"), Err(VolumeError::TooManyLive));
        assert_eq!(restore(state), Err(VolumeError::TooManyLive));
        change(state, last, VolumeChange::Remove).unwrap();
        restore(state).unwrap();
    }

    #[test]
    fn the_lists_of_a_full_catalog_are_bounded() {
        let state = &mut with_volumes(4 * VOLUMES_MAX - 2, 1);
        assert_eq!(create(state, "more"), Err(VolumeError::TooMany));
        let listed = listing::matching(&state.catalog, None);
        let live = listed.iter().filter(|(_, it)| it.phase.is_live());
        assert_eq!((listed.len(), live.count()), (VOLUMES_MAX, 2));
        let mut paged = Vec::from([VolumeId(0)]);
        for _ in 0..4 * VOLUMES_MAX / listing::PAGE_ROWS {
            let page = listing::page(&state.catalog, *paged.last().unwrap());
            paged.extend(page.iter().map(|it| it.0));
        }
        assert!(state.catalog.iter().map(|it| it.0).eq(paged.split_off(1)));
        let longest = Claim::new("x".repeat(511), "x".repeat(DETAILS_BYTES_MAX));
        state
            .catalog
            .claims
            .extend((1..1000).map(|id| (VolumeId(id), longest.clone())));
        let reply = VolumeReply::Claims(listing::claims(&state.catalog, VolumeId(0)));
        assert!(codec::decode::<VolumeReply>("reply", &codec::encode(&reply)).is_ok());
    }

    #[test]
    fn a_retained_snapshot_prevents_a_purge() {
        let (state, volume) = (&mut with_volumes(0, 1), VolumeId(2));
        let id = VolumeEra {
            volume,
            era: Era(0),
        };
        let new = NewSnapshot {
            volume,
            name: "csi.s".into(),
            nonce: 7,
            is_temporary: false,
        };
        state.apply(Entry::Snapshot(SnapshotEntry::Begin { id, attempt: 1 }));
        state.apply(Entry::Snapshot(SnapshotEntry::Commit { new, attempt: 1 }));
        change(state, volume, VolumeChange::Remove).unwrap();
        assert_eq!(
            change(state, volume, VolumeChange::Purge),
            Err(VolumeError::Retained("v0+removed-2".into())),
            "a retained snapshot was purged"
        );
        state.apply(Entry::Snapshot(SnapshotEntry::Remove(id)));
        change(state, volume, VolumeChange::Purge).unwrap();
    }

    #[test]
    fn a_claim_is_stored_until_its_volume_is_forgotten() {
        let (state, id) = (&mut with_volumes(0, 1), VolumeId(2));
        let claim = |name: &str| VolumeChange::Claim(Some(Claim::new(name.into(), "{}".into())));
        for bad in ["db", "/db", "shop/", "a/b/c"] {
            assert!(change(state, id, claim(bad)).is_err(), "{bad}");
        }
        for step in [claim("shop/db"), VolumeChange::Remove, VolumeChange::Purge] {
            change(state, id, step).unwrap();
            let stored = MasterState::from_pieces(state.pieces()).unwrap();
            assert_eq!(listing::matching(&stored.catalog, Some("shop/db")).len(), 1);
        }
        change(state, id, VolumeChange::Forget).unwrap();
        assert!(state.catalog.claims.is_empty());
    }

    fn declare(time_ms: u64, value: &str) -> VolumeChange {
        VolumeChange::Declare(Declaration::new(
            time_ms,
            [("size".into(), value.into())].into(),
        ))
    }

    #[test]
    fn the_newest_declaration_is_stored_unless_its_clock_was_wrong() {
        let (state, id) = (&mut with_volumes(0, 1), VolumeId(2));
        let record = state.catalog.get(id).cloned();
        for (time_ms, value, expected) in [
            (5, "first", "first"),
            (4, "older", "first"),
            (5, "equal", "equal"),
            (u64::MAX, "future", "future"),
            (6, "corrected", "corrected"),
        ] {
            change(state, id, declare(time_ms, value)).unwrap();
            assert_eq!(state.catalog.declarations[&id].options["size"], expected);
        }
        assert_eq!(state.catalog.get(id), record.as_ref());
    }

    #[test]
    fn a_declaration_is_bounded_and_stored_until_its_volume_is_forgotten() {
        let (state, id) = (&mut with_volumes(0, 1), VolumeId(2));
        assert!(change(state, id, declare(1, &"x".repeat(OPTIONS_BYTES_MAX))).is_err());
        for step in [declare(1, "1G"), VolumeChange::Remove, VolumeChange::Purge] {
            change(state, id, step).unwrap();
            let stored = MasterState::from_pieces(state.pieces()).unwrap();
            assert_eq!(listing::declarations(&stored.catalog, VolumeId(0)).len(), 1);
        }
        change(state, id, VolumeChange::Forget).unwrap();
        assert!(state.catalog.declarations.is_empty());
    }
}
