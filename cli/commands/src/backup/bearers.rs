//! The volumes that the names in `backup schedule --volume` stand for.
//!
//! A name stands for the volume that has it, and for each that has been backed up under it and renamed since. The repository
//! keeps the last backup of every volume of a name, so a restarted schedule finds the same ones.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_access::volume::identity::Identities;
use polyfs_backup::{Error, Repository};
use polyfs_master::volume::is_replaced;
use polyfs_schema::ids::{ClusterId, VolumeId};
use polyfs_schema::volume::VolumeInfo;

/// The volumes that have had each name.
#[derive(Default)]
pub(super) struct Bearers(BTreeMap<String, BTreeSet<VolumeId>>);

impl Bearers {
    /// Those of this cluster that have backups under these names.
    pub(super) fn read(
        repository: &Repository,
        cluster: ClusterId,
        names: &[String],
    ) -> Result<Self, Error> {
        let mut bearers = Self::default();
        for name in names {
            let backups = repository.list(Some(name))?.backups.into_iter();
            for backup in backups.filter(|it| it.snapshot.cluster == cluster) {
                bearers.add(name, backup.snapshot.era.volume);
            }
        }
        Ok(bearers)
    }

    pub(super) fn add(&mut self, name: &str, volume: VolumeId) {
        self.0.entry(name.into()).or_default().insert(volume);
    }

    pub(super) fn extend(&mut self, other: Self) {
        for (name, volumes) in other.0 {
            self.0.entry(name).or_default().extend(volumes);
        }
    }

    /// Whether the volume has had the name, or has replaced one that had. A replaced volume has passed the schedule on.
    pub(super) fn includes(&self, name: &str, volume: &VolumeInfo, all: &Identities) -> bool {
        let mut bearers = self.0.get(name).into_iter().flatten();
        !is_replaced(&volume.record.name, volume.id)
            && bearers.any(|id| *id <= volume.id && all.of(*id).is_related_to(all.of(volume.id)))
    }
}
