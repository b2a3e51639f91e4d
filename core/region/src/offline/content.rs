//! Makes chunk maps agree with the chunks that survive, whichever of the two is newer (P15).

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Range;

use polyfs_schema::erasure::{Block, Stage};
use polyfs_schema::ids::Fence;
use polyfs_schema::kv::{Kv as _, KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::limits::INLINE_BYTES_MAX;
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, Run};
use polyfs_schema::snapshot::Era;
use polyfs_schema::volume::{change_number, chunk_version};

use super::repair::{Draft, RepairContext, at, is_dropped};
use super::{Patch, Scan, chunk_in, has_chunk, held, ino_in, number_in};
use crate::data::{self, Chunk};
use crate::erasure::sealed;
use crate::legacy::Rule;
use crate::snapshot::old_pages;
use crate::{garbage, inode, lost, record, runs};

/// The files that a recovery damages.
#[derive(Default)]
pub(super) struct DamagedFiles {
    /// Those with a range that fails with EIO.
    pub(super) incomplete: BTreeSet<Ino>,
    /// Those of them that read a block in [`RepairContext::salvageable`].
    pub(super) salvageable: BTreeSet<Ino>,
}

/// What is left of a chunk that a file needs.
enum Remains {
    All,
    /// Its data region already fails the reads of the rest. It may be the origin of a borrowed chunk.
    Part(ChunkName),
    Nothing,
}

/// Marks the chunks as written that are so only in the data regions, and lets files write those that only these have deleted.
///
/// A clone would otherwise read its origin until its first write, and then its own newer copy.
pub(super) fn adopt_newer_chunks(
    meta: &mut [Draft<'_>],
    data: &mut [Draft<'_>],
) -> Result<(), KvError> {
    for Draft { region, state } in data {
        for kind in [Kind::Chunk, Kind::Tombstone, Kind::Block] {
            let mut scan = Scan::of(kind, region.places);
            while let Some((key, _)) = scan.next(state)? {
                let chunk = chunk_in(&key)?;
                let home = &mut at(meta, chunk.ino.place())?.state;
                if !is_unwritten_content(home, &chunk)? {
                    continue;
                }
                undelete(state, &chunk)?;
                if let Some(record) = data::chunk(state, &chunk)?.filter(|it| it.written) {
                    // The write may be uncommitted. An edit has the region rebuilt from this replica, even if it has a quorum.
                    data::put(state, &chunk, record)?;
                    let ChunkName { ino, number, .. } = chunk;
                    let written = Some((chunk.version, true));
                    runs::rewrite(home, ino, number, number + 1, |_| written)?;
                }
            }
        }
    }
    Ok(())
}

/// Whether the map names the chunk as borrowed or unwritten, and the file's next takeover would not free it anyway.
fn is_unwritten_content(home: &Patch<'_>, chunk: &ChunkName) -> Result<bool, KvError> {
    let run = runs::list(home, chunk.ino, chunk.number, chunk.number + 1, 1)?.pop();
    let Some(run) = run.filter(|it| it.version == chunk.version && !it.written) else {
        return Ok(false);
    };
    let size = inode::get(home, chunk.ino)?.map_or(0, |it| it.size);
    // Inline content takes precedence over chunk 0.
    let may_be_inline = size <= INLINE_BYTES_MAX as u64
        && !run.is_borrowed()
        && !held::lacks_inline(home, chunk.ino)?;
    Ok(lost::length_within(size, chunk.number) > 0 && !may_be_inline)
}

/// Removes what would refuse writes to a deleted chunk. A block that snapshots have kept becomes its content again.
fn undelete(state: &mut Patch<'_>, chunk: &ChunkName) -> Result<(), KvError> {
    let tombstone = key::chunk(Kind::Tombstone, chunk);
    if state.get(&tombstone)?.is_some() {
        state.delete(&tombstone)?;
    }
    if let Some(block) = sealed::block(state, chunk)?.filter(|it| it.deleted.is_some()) {
        let block = Block {
            deleted: None,
            ..block
        };
        record::write(state, &key::chunk(Kind::Block, chunk), &block)?;
        let sealed = Chunk {
            fence: Fence(0),
            written: true,
            stage: Stage::Sealed,
        };
        data::put(state, chunk, sealed)?;
    }
    Ok(())
}

/// Replaces every missing chunk with a placeholder.
pub(super) fn replace_missing_chunks(
    meta: &mut [Draft<'_>],
    data: &mut [Draft<'_>],
    context: &RepairContext,
) -> Result<DamagedFiles, KvError> {
    let (change, mut files) = (unused_change_number(meta, data)?, DamagedFiles::default());
    for Draft { region, state } in meta {
        let mut scan = Scan::of(Kind::Run, region.places);
        while let Some((key, value)) = scan.next(state)? {
            let (ino, run) = (ino_in(&key)?, runs::decode(&key, &value)?);
            let Some(inode) = inode::get(state, ino)?.filter(|it| !is_dropped(data, it.volume))
            else {
                continue;
            };
            let mut missing: Vec<Range<u64>> = Vec::new();
            for number in run.first..run.first + run.count {
                let chunk = ChunkName {
                    ino,
                    version: run.version,
                    number,
                };
                match remains(state, data, context, (chunk, &run), inode.size)? {
                    Remains::All => continue,
                    Remains::Part(source) if context.salvageable.contains(&source) => {
                        files.salvageable.insert(ino);
                    }
                    Remains::Part(_) => {}
                    Remains::Nothing => match missing.last_mut() {
                        Some(range) if range.end == number => range.end += 1,
                        _ => missing.push(number..number + 1),
                    },
                }
                files.incomplete.insert(ino);
            }
            let version = chunk_version(inode.volume, change);
            for numbers in missing {
                rename(state, data, context.level, (ino, numbers), version)?;
            }
        }
    }
    Ok(files)
}

/// The first change number for placeholders that no chunk, chunk map or garbage record has.
fn unused_change_number(meta: &[Draft<'_>], data: &[Draft<'_>]) -> Result<u64, KvError> {
    let mut next = lost::CHANGE_NUMBERS.start;
    let mut note = |version| {
        if lost::CHANGE_NUMBERS.contains(&change_number(version)) {
            next = next.max(change_number(version) + 1);
        }
    };
    for Draft { region, state } in meta {
        let mut scan = Scan::of(Kind::Run, region.places);
        while let Some((key, value)) = scan.next(state)? {
            note(runs::decode(&key, &value)?.version);
        }
        let mut scan = Scan::of(Kind::Garbage, region.places);
        while let Some((key, _)) = scan.next(state)? {
            note(number_in(&key, 1)?);
        }
    }
    for Draft { region, state } in data {
        for kind in [Kind::Chunk, Kind::Tombstone, Kind::OldChunk] {
            let mut scan = Scan::of(kind, region.places);
            while let Some((key, _)) = scan.next(state)? {
                note(chunk_in(&key)?.version);
            }
        }
    }
    match lost::CHANGE_NUMBERS.contains(&next) {
        true => Ok(next),
        false => Err(KvError::Failed("no name is left for lost chunks".into())),
    }
}

fn remains(
    home: &Patch<'_>,
    data: &mut [Draft<'_>],
    context: &RepairContext,
    (chunk, run): (ChunkName, &Run),
    size: u64,
) -> Result<Remains, KvError> {
    let len = lost::length_within(size, chunk.number);
    let part_of = |state: &dyn KvRead, source: ChunkName, era: Option<Era>, reads_block: bool| {
        let is_damaged = reads_block && context.lost_blocks.contains(&source)
            || !lost::ranges(state, &source, era, 0..len)?.is_empty();
        Ok::<_, KvError>(match is_damaged {
            true => Remains::Part(source),
            false => Remains::All,
        })
    };
    if run.written {
        let state = &at(data, chunk.place())?.state;
        return match has_chunk(state, &chunk)? {
            true => part_of(state, chunk, None, true),
            false => Ok(Remains::Nothing),
        };
    }
    if !run.is_borrowed() {
        // Only its region knew whether a crashed writer had left data in it.
        let is_lost = at(data, chunk.place())?.is_lost()? && is_unwritten_content(home, &chunk)?;
        return Ok(if is_lost {
            Remains::Nothing
        } else {
            Remains::All
        });
    }
    let origin = super::origin(home, chunk.ino, chunk.number)?;
    let Some(origin) =
        origin.filter(|it| !context.is_swept(it.snapshot) && !is_dropped(data, it.snapshot.volume))
    else {
        return Ok(Remains::Nothing);
    };
    let (source, era) = (origin.chunk(chunk.number), origin.snapshot.era);
    let draft = &*at(data, source.place())?;
    let state = &draft.state;
    match old_pages::locate(state, era, &source)? {
        Some(pages) => {
            let reads_block = pages.iter().any(|(_, old)| old.is_none());
            part_of(state, source, Some(era), reads_block)
        }
        None if origin.written || draft.is_lost()? => Ok(Remains::Nothing),
        None => part_of(state, source, Some(era), false),
    }
}

/// Gives missing chunks the names of placeholders. Snapshots keep the old names, which no file writes again.
fn rename(
    home: &mut Patch<'_>,
    data: &mut [Draft<'_>],
    level: Level,
    (ino, numbers): (Ino, Range<u64>),
    version: u64,
) -> Result<(), KvError> {
    let placeholder = Some((version, true));
    let former = runs::rewrite(home, ino, numbers.start, numbers.end, |_| placeholder)?;
    // A read may have left a fence under the old name.
    garbage::add(home, ino, &former)?;
    if Rule::LostRanges.holds_at(level) {
        return Ok(());
    }
    for number in numbers {
        let chunk = ChunkName {
            ino,
            version,
            number,
        };
        let guard = Chunk {
            fence: lost::GUARD_FENCE,
            written: false,
            stage: Stage::Active,
        };
        data::put(&mut at(data, chunk.place())?.state, &chunk, guard)?;
    }
    Ok(())
}
