//! Applies the entries of volumes to the catalog, and keeps the table of mountable names in step with it.

use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Ino;
use polyfs_schema::volume::{Phase, VolumeEntry};

use super::{
    MasterState, TABLE_MAX, TEXT_BYTES_MAX, Volume, clones, occupancy, pools, renames, retention,
    writers,
};
use crate::entry::Reply;

impl MasterState {
    pub(super) fn change_volume(&mut self, entry: VolumeEntry) -> Reply {
        if let Some(other) = self.header.dissolved {
            return Reply::Dissolved(other);
        }
        let checked = retention::check(self, &entry).and(pools::check(self, &entry));
        let checked = checked.and(writers::adoption(self, &entry));
        let checked = checked.and_then(|it| Ok((it, renames::check(self, &entry)?)));
        let (adoption, previous_name) = match checked {
            Ok(found) => found,
            Err(error) => return Reply::VolumeChanged(Err(error)),
        };
        let changed = changed_by(&entry);
        let label = changed.and_then(|id| Some(self.catalog.get(id)?.label(id)));
        let old_name = changed.and_then(|id| Some(self.catalog.get(id)?.name.clone()));
        let is_in_use = changed.is_some_and(|id| occupancy::is_in_use(self, id));
        let now = self.applying_at.unwrap_or_default();
        let result = self
            .catalog
            .apply(entry, now, &mut self.header.last_volume, is_in_use);
        Reply::VolumeChanged(result.map(|outcome| {
            let (id, record) = (outcome.id, outcome.record);
            self.header.wrote = true;
            if let Some(epoch) = adoption {
                self.catalog.set_writer_epoch(id, epoch);
            }
            if record.name != crate::volume::DEFAULT_NAME {
                self.volumes.retain(|_, volume| volume.id != id);
                if record.phase == Phase::Ready {
                    self.volumes.insert(
                        record.name.clone(),
                        Volume {
                            id,
                            root: id.root(),
                        },
                    );
                }
            }
            if let Some(old_name) = old_name.filter(|it| *it != record.name) {
                clones::undo_replacement(self, id, &old_name);
            }
            if let Some(label) = label {
                renames::move_mirrors(self, id, &label, previous_name.is_some());
            }
            let renamed = previous_name.map(|it| renames::event(it, &record.name));
            if let Some(action) = renamed.or(outcome.event) {
                self.record_admin_event(&action);
            }
            (id, record)
        }))
    }

    /// The volumes whose data is kept, removed ones included, each with a unique label.
    #[must_use]
    pub fn trees(&self) -> Vec<(String, Volume)> {
        let removed = self
            .catalog
            .iter()
            .filter(|(_, it)| it.phase.purge_at().is_some());
        let removed = removed.map(|(id, it)| {
            (
                it.label(id),
                Volume {
                    id,
                    root: id.root(),
                },
            )
        });
        self.volumes.clone().into_iter().chain(removed).collect()
    }

    pub(super) fn create_volume(&mut self, name: String, root: Ino) -> Reply {
        if let Some(volume) = self.volumes.get(&name) {
            return Reply::Volume(volume.id, volume.root);
        }
        if name.is_empty() || name.len() > TEXT_BYTES_MAX || self.volumes.len() >= TABLE_MAX {
            return Reply::TooLarge;
        }
        self.header.last_volume.0 += 1;
        let id = self.header.last_volume;
        self.volumes.insert(name, Volume { id, root });
        Reply::Volume(id, root)
    }
}

/// The existing volume that an entry changes.
const fn changed_by(entry: &VolumeEntry) -> Option<VolumeId> {
    match entry {
        VolumeEntry::Change { id, .. } => Some(*id),
        VolumeEntry::Create { .. }
        | VolumeEntry::CreateWith { .. }
        | VolumeEntry::CreateWithPolicy { .. } => None,
    }
}
