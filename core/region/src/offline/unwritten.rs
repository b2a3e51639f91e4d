//! Makes snapshots fail on the unwritten chunks of a data region that has no replica left (P15).
//!
//! Data commits before the chunk map marks it as written. A crashed writer or a snapshot can come between the two, so only
//! the data region knows whether an unwritten chunk is empty. Live files get placeholders, but the maps of snapshots cannot
//! change, so the new region records the loss under the old names.

use core::ops::Range;

use polyfs_schema::clone::Base;
use polyfs_schema::kv::KvError;
use polyfs_schema::old_pages::{OldChunk, OldChunkRecord};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::VolumeEra;

use super::repair::{Draft, RepairContext, at, is_dropped};
use super::{Scan, decode, ino_in};
use crate::legacy::Rule;
use crate::lost::MissedRanges;
use crate::snapshot::{era, old_records};
use crate::{record, runs};

/// Marks the unwritten chunks of all chunk maps and origins, live or old.
pub(super) fn mark(
    meta: &[Draft<'_>],
    data: &mut [Draft<'_>],
    context: &RepairContext,
) -> Result<(), KvError> {
    if !Rule::LostRanges.holds_at(context.level)
        || data.iter().all(|it| matches!(it.is_lost(), Ok(false)))
    {
        return Ok(());
    }
    for draft in meta {
        for_each_version(draft, Kind::Run, &mut |key, value| {
            let run = runs::decode(key, value)?;
            if run.written || run.is_borrowed() {
                return Ok(());
            }
            let numbers = run.first..run.first + run.count;
            mark_chunks(data, context, ino_in(key)?, run.version, numbers)
        })?;
        // The origin's own chunk map may be lost.
        for_each_version(draft, Kind::Base, &mut |_, value| {
            let Base { first, end, origin } = decode(value)?;
            match origin.written {
                true => Ok(()),
                false => mark_chunks(data, context, origin.ino, origin.version, first..end),
            }
        })?;
    }
    Ok(())
}

/// Takes the key of a live record, and one of its values.
type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), KvError> + 'a;

fn for_each_version(draft: &Draft<'_>, kind: Kind, visit: &mut Visitor<'_>) -> Result<(), KvError> {
    let mut scan = Scan::of(kind, draft.region.places);
    while let Some((key, value)) = scan.next(&draft.state)? {
        visit(&key, &value)?;
    }
    let mut scan = Scan::of_old(kind, draft.region.places);
    while let Some(pair) = scan.next(&draft.state)? {
        if let Some((key, value)) = old_records::saved_record(&pair)? {
            visit(&key, &value)?;
        }
    }
    Ok(())
}

fn mark_chunks(
    data: &mut [Draft<'_>],
    context: &RepairContext,
    ino: Ino,
    version: u64,
    numbers: Range<u64>,
) -> Result<(), KvError> {
    let name = |number| ChunkName {
        ino,
        version,
        number,
    };
    let volume = name(0).volume();
    let era = match context.eras.get(&volume) {
        Some(known) if known.newest_snapshot().is_some() && !is_dropped(data, volume) => known.era,
        Some(_) | None => return Ok(()),
    };
    for chunk in numbers.map(name) {
        let draft = at(data, chunk.place())?;
        if draft.is_lost()? {
            let state = &mut draft.state;
            era::raise(state, VolumeEra { volume, era })?;
            MissedRanges::whole_before(era).store(state, &chunk)?;
            // This version keeps that record until a sweep finds no snapshot from before the recovery.
            let old = key::old_chunk(&OldChunk { chunk, era });
            record::write(state, &old, &OldChunkRecord::Absent)?;
        }
    }
    Ok(())
}
