//! Applies the operations that raise an era and delete the versions that no snapshot reads.

use alloc::vec::Vec;

use polyfs_collections::Entry;
use polyfs_collections::SortedMap;
use polyfs_schema::command::Applied;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::request::{Answer, MetaReply, Space};
use polyfs_schema::snapshot::{Era, SnapshotList, VolumeEra};

use super::version::{self, Version};
use crate::record;
use crate::snapshot::{era, old_pages};

/// The versions that one log entry examines. Other requests wait behind it.
const BATCH: usize = 1024;

pub(crate) fn apply_raise(state: &mut dyn Kv, to: VolumeEra) -> Result<Applied, KvError> {
    if let Some(txn) = era::blocking(state, to)? {
        return Ok(Applied::Blocked(txn));
    }
    era::raise(state, to)?;
    Ok(Applied::Answer(Answer::Meta(Ok(MetaReply::Done))))
}

pub(crate) fn apply_sweep(
    state: &mut dyn Kv,
    lists: &[(VolumeEra, SnapshotList)],
    cursor: &[u8],
) -> Result<Applied, KvError> {
    for (floor, _) in lists {
        if let Some(txn) = era::blocking(state, *floor)? {
            return Ok(Applied::Blocked(txn));
        }
    }
    for (floor, list) in lists {
        era::raise(state, *floor)?;
        era::learn(state, floor.volume, list)?;
    }
    let region = record::descriptor(state)?;
    let next = match region.space {
        Space::Meta => sweep(state, cursor)?,
        Space::Data => old_pages::sweep(state, region.places, cursor)?,
    };
    let reply = next.map_or(MetaReply::Done, |key| MetaReply::Bytes(key.into()));
    Ok(Applied::Answer(Answer::Meta(Ok(reply))))
}

/// Examines the versions after the key `cursor`. Returns the last one's key if more may follow.
fn sweep(state: &mut dyn Kv, cursor: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
    let from = match version::is_old(cursor) {
        true => [cursor, &[0]].concat(),
        false => version::ALL.0.to_vec(),
    };
    let batch = state.scan(&from, &version::ALL.1, BATCH)?;
    let (mut previous, mut eras) = (version::parse(cursor), SortedMap::new());
    for pair in &batch {
        let Version { live, era, record } = Version::decode(pair)?;
        let known = match eras.entry(record.volume) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(era::of(state, record.volume)?),
        };
        let since = previous
            .filter(|(key, _)| *key == live)
            .map_or(Era(0), |(_, era)| era);
        if !known.is_read_between(since, era) {
            state.delete(&pair.0)?;
        }
        previous = Some((live, era));
    }
    Ok(batch.get(BATCH - 1).map(|(key, _)| key.clone()))
}
