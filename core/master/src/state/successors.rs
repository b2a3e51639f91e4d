//! Lets a volume that a client has filled take the name of the volume that it copies, without losing a write.
//!
//! A successor is registered while the original has no session. From then on, each writable session raises the original's
//! revision, so the replacement, which names the registered revision, is refused.

use alloc::vec::Vec;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::volume::{CloneRecord, Phase, VolumeError};

use super::{MasterState, occupancy, writers};
use crate::legacy::Rule;

/// The volume that `id` is to replace. Unlike an unfinished clone, a successor can be mounted.
pub(super) fn original(state: &MasterState, id: VolumeId) -> Option<VolumeId> {
    let (clone, phase) = (
        state.catalog.clones().get(&id)?,
        state.catalog.get(id)?.phase,
    );
    let is_pending = clone.restores.is_some() && !clone.is_copied && phase != Phase::Creating;
    (is_pending && Rule::VolumeCopies.holds_at(state.level)).then_some(clone.origin.volume)
}

/// Applies `CloneEntry::Succeed`. It returns `old`, so that the response has its revision.
pub(super) fn register(
    state: &mut MasterState,
    old: VolumeId,
    new: VolumeId,
) -> Result<VolumeId, VolumeError> {
    let name = state
        .catalog
        .get(old)
        .map(|it| it.name.clone())
        .unwrap_or_default();
    let is_ready = |id| {
        state
            .catalog
            .get(id)
            .is_some_and(|it| it.phase == Phase::Ready)
    };
    let clones = state.catalog.clones();
    let is_free = !clones.contains_key(&new) || original(state, new) == Some(old);
    if !(old < new && is_free && is_ready(old) && is_ready(new)) {
        return Err(VolumeError::Conflict(name));
    }
    // A region may accept the writes of an ended session until the master forgets it.
    if occupancy::is_in_use(state, old) || writers::writable(state, old).next().is_some() {
        let hosts = Vec::new();
        return Err(VolumeError::Mounted { name, hosts });
    }
    let record = CloneRecord {
        origin: VolumeEra {
            volume: old,
            era: state.snapshots.table(old).era,
        },
        restores: clones.get(&old).and_then(|it| it.restores).or(Some(old)),
        is_copied: false,
    };
    state.catalog.insert_clone(new, record);
    Ok(old)
}

/// Outdates the copies of a volume that has got a writable session.
pub(super) fn writer_admitted(state: &mut MasterState, volume: VolumeId) {
    let has_successor = state
        .catalog
        .clones()
        .iter()
        .any(|(id, it)| !it.is_copied && original(state, *id) == Some(volume));
    if has_successor && let Some(mut record) = state.catalog.get(volume).cloned() {
        record.revision += 1;
        state.catalog.insert(volume, record);
    }
}

/// Makes a successor an ordinary volume, and drops its provisional name.
pub(super) fn finish(state: &mut MasterState, id: VolumeId) {
    let clones = state.catalog.clones();
    let mut clone = clones[&id];
    clone.is_copied = true;
    if Rule::CopyHistory.holds_at(state.level) {
        let first = clones.get(&clone.origin.volume);
        let first = first.and_then(CloneRecord::continues);
        clone.origin = VolumeEra {
            volume: first.unwrap_or(clone.origin.volume),
            era: CloneRecord::FINAL_ERA,
        };
    }
    state.catalog.insert_clone(id, clone);
    state.volumes.retain(|_, it| it.id != id);
}

#[cfg(test)]
mod tests {
    use polyfs_schema::volume::{CloneEntry, VolumeChange, VolumeEntry, VolumeRecord};

    use super::super::tests::bootstrapped;
    use super::*;
    use crate::entry::Entry;

    /// Replaces `default` by a copy. Returns the volume whose history that continues.
    fn copy(state: &mut MasterState) -> Option<VolumeId> {
        let VolumeRecord {
            name, quota, root, ..
        } = VolumeRecord::plain("staged".into());
        state.apply(Entry::Volume(VolumeEntry::Create { name, quota, root }));
        let (old, new) = (state.volumes["default"].id, state.header.last_volume);
        state.apply(Entry::Volume(VolumeEntry::Change {
            id: new,
            revision: 1,
            change: VolumeChange::Activate,
        }));
        state.apply(Entry::Clone(CloneEntry::Succeed { old, new }));
        assert_eq!(state.catalog.clones()[&new].continues(), None);
        let revision = state.catalog.get(old).unwrap().revision;
        state.apply(Entry::Clone(CloneEntry::Replace { old, revision, new }));
        assert_eq!(state.volumes["default"].id, new);
        state.catalog.clones()[&new].continues()
    }

    #[test]
    fn a_series_of_copies_continues_the_history_of_its_first_volume() {
        let state = &mut bootstrapped();
        state.level = polyfs_schema::level::Level(9);
        assert_eq!(copy(state), None);
        let first = state.volumes["default"].id;
        state.level = polyfs_schema::level::Level::BASE;
        assert_eq!([copy(state), copy(state)], [Some(first); 2]);
    }
}
