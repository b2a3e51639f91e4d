//! A region's era of each volume, and the snapshots that may read its earlier ones (P13).

use alloc::vec::Vec;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::records::Intent;
use polyfs_schema::records::key::{self, Kind};
pub use polyfs_schema::snapshot::RegionEra;
use polyfs_schema::snapshot::{Era, SnapshotList, VolumeEra};
use polyfs_schema::stored::Stored as _;
use polyfs_schema::txn::{Step, TxnId};

use crate::record;
use crate::volume_boundary::volume_of;

/// A volume's record; the default if the region has seen no era of it.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn of(state: &dyn KvRead, volume: VolumeId) -> Result<RegionEra, KvError> {
    Ok(record::read(state, "era", &key::era(volume))?.unwrap_or_default())
}

/// The first `limit` records.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn list(state: &dyn KvRead, limit: usize) -> Result<Vec<(VolumeId, RegionEra)>, KvError> {
    let (from, to) = key::all_of(Kind::Era);
    let mut records = Vec::new();
    for (key, value) in state.scan(&from, &to, limit)? {
        let id = key
            .last_chunk()
            .ok_or_else(|| KvError::Corrupt("truncated era key".into()))?;
        records.push((
            VolumeId(u32::from_be_bytes(*id)),
            RegionEra::from_stored(&value)?,
        ));
    }
    Ok(records)
}

/// Raises a volume's era. In a metadata region, the volume must have no intents.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn raise(state: &mut dyn Kv, to: VolumeEra) -> Result<(), KvError> {
    let known = of(state, to.volume)?;
    if known.era >= to.era {
        return Ok(());
    }
    record::write(
        state,
        &key::era(to.volume),
        &RegionEra {
            era: to.era,
            ..known
        },
    )
}

/// Stores a volume's list, unless the region has a newer one.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn learn(state: &mut dyn Kv, volume: VolumeId, list: &SnapshotList) -> Result<(), KvError> {
    let known = of(state, volume)?;
    if (known.list.revision, known.list.until) >= (list.revision, list.until) {
        return Ok(());
    }
    record::write(
        state,
        &key::era(volume),
        &RegionEra {
            era: known.era,
            list: list.clone(),
        },
    )
}

/// A transaction that must finish before the era rises, because all its steps belong to one era.
pub(crate) fn blocking(state: &dyn KvRead, to: VolumeEra) -> Result<Option<TxnId>, KvError> {
    if of(state, to.volume)?.era >= to.era {
        return Ok(None);
    }
    let (from, end) = key::all_of(Kind::Intent);
    for (_, value) in state.scan(&from, &end, usize::MAX)? {
        let intent = Intent::from_stored(&value)?;
        if volume_of_step(state, &intent.step)? == Some(to.volume) {
            return Ok(Some(intent.txn));
        }
    }
    Ok(None)
}

/// The era in which prepared steps take effect here; `None` for the first.
pub(crate) fn of_steps(state: &dyn KvRead, steps: &[Step]) -> Result<Option<VolumeEra>, KvError> {
    for step in steps {
        if let Some(volume) = volume_of_step(state, step)? {
            let era = of(state, volume)?.era;
            return Ok((era > Era(0)).then_some(VolumeEra { volume, era }));
        }
    }
    Ok(None)
}

fn volume_of_step(state: &dyn KvRead, step: &Step) -> Result<Option<VolumeId>, KvError> {
    if let Step::Create { volume, .. } | Step::RenameLock { volume } = step {
        return Ok(Some(*volume));
    }
    step.key()
        .ino()
        .map_or(Ok(None), |ino| volume_of(state, ino))
}
