//! Saves the records that a log entry changes while a snapshot still reads them.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::Entry;
use polyfs_collections::SortedMap;
use polyfs_overlay::Observed;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::records::{Fragment, Inode};
use polyfs_schema::snapshot::OldRecord;
use polyfs_schema::stored::Stored as _;

use super::version;
use crate::snapshot::era::{self, RegionEra};
use crate::volume_boundary::volume_of;

/// With this many era records, a region assumes that one has a snapshot rather than read them all for each entry.
const ERAS_CHECKED: usize = 4;

/// The values of records before their first change.
type Before = SortedMap<Vec<u8>, Option<Vec<u8>>>;

/// Makes a change to a metadata region without affecting any snapshot. The change must not raise an era as well.
pub(crate) fn preserving<T>(
    state: &mut dyn Kv,
    change: impl FnOnce(&mut dyn Kv) -> Result<T, KvError>,
) -> Result<T, KvError> {
    let eras = era::list(state, ERAS_CHECKED)?;
    if eras.len() < ERAS_CHECKED && eras.iter().all(|(_, it)| it.newest_snapshot().is_none()) {
        return change(state);
    }
    let mut before = Before::new();
    let result = change(&mut Observed {
        state,
        observe: &mut |state, key, _| {
            if version::is_versioned(key) && !before.contains_key(key) {
                before.insert(key.to_vec(), state.get(key)?);
            }
            Ok(())
        },
    })?;
    save_all(state, before, eras.into_iter().collect())?;
    Ok(result)
}

/// Keys name no volume. It is that of the inode or fragment, which exists before or after the change.
fn save_all(
    state: &mut dyn Kv,
    before: Before,
    mut eras: SortedMap<VolumeId, RegionEra>,
) -> Result<(), KvError> {
    let ino = |key: &[u8]| Ino(key::number(key, 0).unwrap_or_default());
    let mut volumes = SortedMap::new();
    for (key, value) in &before {
        let volume = match value {
            Some(value) if key[0] == Kind::Inode as u8 => Inode::from_stored(value)?.volume,
            Some(value) if key[0] == Kind::Fragment as u8 => Fragment::from_stored(value)?.volume,
            Some(_) | None => continue,
        };
        volumes.insert(ino(key), Some(volume));
    }
    for (key, value) in before {
        let volume = match volumes.entry(ino(&key)) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => *unknown.insert(volume_of(state, ino(&key))?),
        };
        let Some(volume) = volume else { continue };
        let known = match eras.entry(volume) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(era::of(state, volume)?),
        };
        save(
            state,
            known,
            &key,
            &OldRecord {
                volume,
                value: value.map(Bytes::from),
            },
        )?;
    }
    Ok(())
}

fn save(
    state: &mut dyn Kv,
    known: &RegionEra,
    live: &[u8],
    old: &OldRecord,
) -> Result<(), KvError> {
    let Some(snapshot) = known.newest_snapshot() else {
        return Ok(());
    };
    let current = state.get(live)?;
    if current.as_deref() == old.value.as_deref() {
        return Ok(());
    }
    let absence = OldRecord {
        volume: old.volume,
        value: None,
    };
    match &version::after(state, live, snapshot, 2)?[..] {
        [] => state.put(&version::key_of(live, known.era), &old.to_stored()),
        // A file that comes and goes between two snapshots leaves nothing.
        [(key, value)] if current.is_none() && *value == absence.to_stored() => state.delete(key),
        _ => Ok(()),
    }
}
