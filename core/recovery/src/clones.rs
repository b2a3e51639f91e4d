//! Restores the pins of clones, which a stale or lost master lacks, from the bases that the regions hold.

use alloc::collections::{BTreeMap, BTreeSet};

use polyfs_master::snapshot::SnapshotCatalog;
use polyfs_region::volume_of;
use polyfs_schema::clone::Base;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::snapshot::OldRecord;
use polyfs_schema::snapshot::{Holder, VolumeEra};
use polyfs_schema::stored::Stored as _;

/// The snapshots that each clone, or a snapshot of it, borrows from.
#[derive(Debug, Default)]
pub(super) struct Pins(BTreeMap<VolumeId, BTreeSet<VolumeEra>>);

impl Pins {
    pub(super) fn add(&mut self, region: &dyn KvRead) -> Result<(), KvError> {
        let mut from = key::all_of(Kind::Base).0;
        while let Some((key, value)) = region.scan(&from, &[u8::MAX], 1)?.pop() {
            from = [&key[..], &[0]].concat();
            let (volume, base) = if key::is_old_of(&key, Kind::Base) {
                let old = OldRecord::from_stored(&value)?;
                (Some(old.volume), old.value)
            } else if let Some(ino) = key::number(&key, 0).filter(|_| key[0] == Kind::Base as u8) {
                (volume_of(region, Ino(ino))?, Some(value.into()))
            } else {
                from = key::prefix(&key[..1]).1;
                continue;
            };
            if let Some((volume, base)) = volume.zip(base) {
                self.0
                    .entry(volume)
                    .or_default()
                    .insert(Base::from_stored(&base)?.origin.snapshot);
            }
        }
        Ok(())
    }

    pub(super) fn snapshots(&self) -> impl Iterator<Item = VolumeEra> {
        self.0.values().flatten().copied()
    }

    pub(super) fn restore(self, catalog: &mut SnapshotCatalog) {
        for (volume, mut pins) in self.0 {
            pins.extend(catalog.pinned_by(Holder::Volume(volume)));
            catalog.set_pins(Holder::Volume(volume), &pins);
        }
    }
}
