//! The rules for renaming a volume, which is a `VolumeChange::Restore` of one that is neither removed nor staged.

use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::messages::{Action, Name};
use polyfs_schema::volume::{Phase, VolumeChange, VolumeEntry, VolumeError};

use super::{MasterState, occupancy};
use crate::legacy::Rule;
use crate::volume::DEFAULT_NAME;
use crate::volume::staged::staged_for;

/// Runs before the catalog applies an entry. Returns the previous name if the entry renames a volume.
pub(super) fn check(
    state: &MasterState,
    entry: &VolumeEntry,
) -> Result<Option<String>, VolumeError> {
    let VolumeEntry::Change {
        id,
        change: VolumeChange::Restore(new),
        ..
    } = entry
    else {
        return Ok(None);
    };
    let record = state.catalog.get(*id).filter(|it| {
        let is_renamed = it.phase == Phase::Ready && it.name != *new && staged_for(it).is_none();
        is_renamed && Rule::VolumeRenames.holds_at(state.level)
    });
    let Some(name) = record.map(|it| it.name.clone()) else {
        return Ok(None);
    };
    if name == DEFAULT_NAME {
        return Err(VolumeError::IsDefault);
    }
    // A mount opens each new session by name.
    if occupancy::is_in_use(state, *id) {
        let hosts = Vec::new();
        return Err(VolumeError::Mounted { name, hosts });
    }
    Ok(Some(name))
}

/// Files the records of a volume's mirrors under its current label, so that the next volume of that name does not inherit
/// them. `previous` is the label before the entry. They go with the volume's purge.
pub(super) fn move_mirrors(state: &mut MasterState, id: VolumeId, previous: &str, is_rename: bool) {
    if state.level < Level::VOLUME_IDENTITY && !is_rename {
        return;
    }
    let label = state.catalog.get(id).map(|it| it.label(id));
    let records = state
        .mirrors
        .extract_if(.., |key, _| key.volume == previous);
    for (mut key, record) in Vec::from_iter(records) {
        if let Some(label) = &label {
            key.volume.clone_from(label);
            state.mirrors.insert(key, record);
        }
    }
}

/// The event of a rename.
pub(super) fn event(previous: String, name: &str) -> Action {
    Action::VolumeRenamed {
        volume: Name(name.into()),
        previous: Name(previous),
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::mirror::{MirrorKey, MirrorMode, MirrorRecord, MirrorReport};
    use polyfs_schema::time::Timestamp;
    use polyfs_schema::volume::VolumeRecord;

    use super::super::tests::bootstrapped;
    use super::*;
    use crate::entry::{Entry, Reply};

    fn change(
        state: &mut MasterState,
        (id, revision): (VolumeId, u64),
        change: VolumeChange,
    ) -> Result<u64, VolumeError> {
        let entry = VolumeEntry::Change {
            id,
            revision,
            change,
        };
        let Reply::VolumeChanged(result) = state.apply(Entry::Volume(entry)) else {
            panic!("unexpected reply")
        };
        result.map(|(_, record)| record.revision)
    }

    #[test]
    fn the_record_of_a_mirror_follows_its_volume_until_the_purge() {
        let state = &mut bootstrapped();
        let VolumeRecord {
            name, quota, root, ..
        } = VolumeRecord::plain("a".into());
        state.apply(Entry::Volume(VolumeEntry::Create { name, quota, root }));
        let id = state.header.last_volume;
        let key = MirrorKey {
            volume: "a".into(),
            target: "s3://bucket".into(),
        };
        let report = MirrorReport {
            mode: MirrorMode::OneWay,
            host: "host".into(),
            identity: None,
            pending: 0,
            skipped: 0,
            error: None,
        };
        let record = MirrorRecord {
            runner: None,
            report,
            reported: Timestamp::default(),
            synced: None,
        };
        state.mirrors.insert(key, record);
        for (revision, (next, label)) in (1..).zip([
            (VolumeChange::Activate, Some("a")),
            (VolumeChange::Restore("b".into()), Some("b")),
            (VolumeChange::Remove, Some("b+removed-2")),
            (VolumeChange::Restore("c".into()), Some("c")),
            (VolumeChange::Purge, Some("c+purging-2")),
            (VolumeChange::Forget, None),
        ]) {
            change(state, (id, revision), next).unwrap();
            assert!(state.mirrors.keys().map(|it| it.volume.as_str()).eq(label));
        }
    }

    #[test]
    fn only_an_unmounted_volume_is_renamed_and_a_duplicate_changes_nothing() {
        let state = &mut bootstrapped();
        let VolumeRecord {
            name, quota, root, ..
        } = VolumeRecord::plain("a".into());
        state.apply(Entry::Volume(VolumeEntry::Create { name, quota, root }));
        let (id, to) = (state.header.last_volume, |it: &str| {
            VolumeChange::Restore(it.into())
        });
        assert_eq!(change(state, (id, 1), VolumeChange::Activate), Ok(2));
        state.apply(Entry::CreateSession {
            volume: "a".into(),
            read_only: true,
            nonce: 1,
        });
        let refused = change(state, (id, 2), to("b"));
        assert!(matches!(refused, Err(VolumeError::Mounted { .. })));
        let session = state.header.last_session;
        state.apply(Entry::EndSession { session });
        let taken = VolumeError::NameTaken(DEFAULT_NAME.into());
        assert_eq!(change(state, (id, 2), to(DEFAULT_NAME)), Err(taken));
        let first = (VolumeId::DEFAULT, 0);
        assert_eq!(change(state, first, to("b")), Err(VolumeError::IsDefault));
        for _ in 0..2 {
            assert_eq!(change(state, (id, 2), to("b")), Ok(3));
        }
        assert_eq!(change(state, (id, 3), to("c")), Ok(4));
        let late = change(state, (id, 2), to("b"));
        assert!(matches!(late, Err(VolumeError::Conflict(_))));
        assert_eq!(Vec::from_iter(state.volumes.keys()), ["c", DEFAULT_NAME]);
    }
}
