//! Restores the pins of clones, which a stale or lost master lacks, from the bases that the regions hold.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::ids::VolumeId;
use crate::place::Ino;
use crate::region::key::{self, Kind};
use crate::region::kv::{KvError, KvRead};
use crate::region::old::is_old_of;
use crate::region::volume_of;
use crate::schema::clone::Base;
use crate::schema::snapshot::OldRecord;
use crate::schema::stored::Stored as _;
use crate::snapshot::{Holder, SnapshotCatalog, VolumeEra};

/// The snapshots that each clone, or a snapshot of it, borrows from.
#[derive(Debug, Default)]
pub(super) struct Pins(BTreeMap<VolumeId, BTreeSet<VolumeEra>>);

impl Pins {
    pub(super) fn add(&mut self, region: &dyn KvRead) -> Result<(), KvError> {
        let mut from = key::all_of(Kind::Base).0;
        while let Some((key, value)) = region.scan(&from, &[u8::MAX], 1)?.pop() {
            from = [&key[..], &[0]].concat();
            let (volume, base) = if is_old_of(&key, Kind::Base) {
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

    pub(super) fn restore(self, catalog: &mut SnapshotCatalog) {
        for (volume, mut pins) in self.0 {
            pins.extend(catalog.pinned_by(Holder::Volume(volume)));
            catalog.set_pins(Holder::Volume(volume), &pins);
        }
    }
}
