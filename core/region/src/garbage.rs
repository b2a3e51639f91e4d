//! Garbage records: freed chunks whose data is still to be deleted (P9).
//!
//! Space reclamation works from these records alone.

use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
pub(super) use polyfs_schema::records::GarbageRecord as Record;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, Run};
use polyfs_schema::snapshot::{Era, VolumeEra};
use polyfs_schema::stored::Stored;

use super::record;
use super::snapshot::era;

/// Records the chunks in these runs as garbage.
pub(super) fn add(state: &mut dyn Kv, ino: Ino, runs: &[Run]) -> Result<(), KvError> {
    for run in runs {
        let more = u64::from(planted!("live_chunk_reclaimed")).min(run.first);
        let (first, count) = (run.first - more, run.count + more);
        put(
            state,
            ino,
            &Run {
                first,
                count,
                ..*run
            },
        )?;
    }
    Ok(())
}

fn put(state: &mut dyn Kv, ino: Ino, run: &Run) -> Result<(), KvError> {
    let key = key::garbage(ino, run.version, run.first);
    record::write(state, &key, &Record { count: run.count })
}

pub(super) fn decode(key: &[u8], value: &[u8]) -> Result<(Ino, Run), KvError> {
    let Record { count } = Stored::from_stored(value)?;
    let (ino, version, first) = (
        key::number(key, 0),
        key::number(key, 1),
        key::number(key, 2),
    );
    match (ino, version, first) {
        (Some(ino), Some(version), Some(first)) => Ok((
            Ino(ino),
            Run {
                first,
                count,
                version,
                written: true,
            },
        )),
        _ => Err(KvError::Corrupt("truncated garbage record key".into())),
    }
}

/// The first `limit` garbage chunks.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn list(state: &dyn KvRead, limit: usize) -> Result<Vec<ChunkName>, KvError> {
    let runs = runs_after(state, None, limit)?.into_iter();
    Ok(runs.flat_map(names).take(limit).collect())
}

/// The first and last chunks of the runs behind `after`. There are at least `limit`, unless the list ends.
pub(super) fn runs_after(
    state: &dyn KvRead,
    after: Option<ChunkName>,
    limit: usize,
) -> Result<Vec<(ChunkName, ChunkName)>, KvError> {
    let (mut from, to) = key::all_of(Kind::Garbage);
    let mut runs = Vec::new();
    let mut push = |(ino, run): (Ino, Run), lowest: u64| {
        let name = |number| ChunkName {
            ino,
            version: run.version,
            number,
        };
        let (first, end) = (run.first.max(lowest), run.first + run.count);
        if first < end {
            runs.push((name(first), name(end - 1)));
        }
    };
    if let Some(last) = after {
        let (start, end) = keys_of_version(last);
        for (key, value) in state.scan(&start, &end, usize::MAX)? {
            push(decode(&key, &value)?, last.number + 1);
        }
        from = end;
    }
    for (key, value) in state.scan(&from, &to, limit)? {
        push(decode(&key, &value)?, 0);
    }
    Ok(runs)
}

/// The chunks of a run from [`runs_after`].
pub(super) fn names((first, last): (ChunkName, ChunkName)) -> impl Iterator<Item = ChunkName> {
    (first.number..=last.number).map(move |number| ChunkName { number, ..first })
}

/// The region's non-zero eras for the volumes of these names. Only snapshots of earlier eras can refer to them.
pub(super) fn eras(state: &dyn KvRead, chunks: &[ChunkName]) -> Result<Vec<VolumeEra>, KvError> {
    let mut eras = Vec::new();
    for volume in SortedSet::from_iter(chunks.iter().map(ChunkName::volume)) {
        let era = era::of(state, volume)?.era;
        if era > Era(0) {
            eras.push(VolumeEra { volume, era });
        }
    }
    Ok(eras)
}

/// The key range of the records with this chunk's file and version.
fn keys_of_version(chunk: ChunkName) -> (Vec<u8>, Vec<u8>) {
    let mut prefix = key::garbage(chunk.ino, chunk.version, 0);
    prefix.truncate(prefix.len() - 8);
    key::prefix(&prefix)
}

/// Removes deleted chunks from the garbage records.
pub(super) fn remove(state: &mut dyn Kv, chunks: &[ChunkName]) -> Result<(), KvError> {
    for chunk in chunks {
        let (from, to) = keys_of_version(*chunk);
        for (key, value) in state.scan(&from, &to, usize::MAX)? {
            let (ino, run) = decode(&key, &value)?;
            let end = run.first + run.count;
            if run.first <= chunk.number && chunk.number < end {
                state.delete(&key)?;
                let low = Run {
                    count: chunk.number - run.first,
                    ..run
                };
                let first = chunk.number + 1;
                let high = Run {
                    first,
                    count: end - first,
                    ..run
                };
                for rest in [low, high].iter().filter(|run| run.count > 0) {
                    put(state, ino, rest)?;
                }
            }
        }
    }
    Ok(())
}
