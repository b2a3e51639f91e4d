//! Finds the truncated bytes that a data survivor still holds because it missed their clearing (P15).
//!
//! Such a replica has also missed every later write to the chunk, so the rest of the chunk is lost, apart from its holes.

use alloc::vec::Vec;
use core::ops::Range;

use polyfs_collections::CompactSort as _;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::Era;

use super::held::{self, PAGE};
use super::missed_writes::mark_lost;
use super::repair::{Draft, at};
use super::{Patch, Scan, chunk_in, has_chunk};
use crate::lost::{self, CHUNK_END};
use crate::snapshot::old_records;
use crate::tail_clears::{self, Clear};
use crate::{blocks, inode, runs};

/// The clears of one chunk's truncated tails, as its file's region knows them.
#[derive(Clone, Debug, Default)]
pub struct TailClears(Vec<Clear>);

impl TailClears {
    /// Reads those that the live file or a snapshot relies on, from the region of the chunk's inode.
    ///
    /// # Errors
    /// If the state cannot be accessed or is corrupt.
    pub fn of(home: &dyn KvRead, chunk: &ChunkName) -> Result<Self, KvError> {
        let (key, mut clears) = (key::tail_clears(chunk.ino, chunk.number), Vec::new());
        for value in old_records::earlier_values(home, &key)?
            .into_iter()
            .chain(home.get(&key)?)
        {
            let (version, found) = tail_clears::decode(&value)?;
            clears.extend(found.into_iter().filter(|_| version == chunk.version));
        }
        Ok(Self(clears))
    }

    /// The offset from which a data replica's copy of the chunk is outdated, at a snapshot or else at present.
    ///
    /// # Errors
    /// If the state cannot be accessed or is corrupt.
    pub fn first_missed(
        &self,
        data: &dyn KvRead,
        chunk: &ChunkName,
        snapshot: Option<Era>,
    ) -> Result<Option<u32>, KvError> {
        let missed = self.missed(data, chunk)?.into_iter();
        let relevant = missed.filter(|(_, _, era)| snapshot.is_none_or(|it| *era <= it));
        Ok(relevant.map(|(offset, ..)| offset).min())
    }

    /// Those that a data replica has not applied, by era. A replica that has deleted the chunk has applied all.
    fn missed(&self, data: &dyn KvRead, chunk: &ChunkName) -> Result<Vec<Clear>, KvError> {
        if self.0.is_empty() || !has_chunk(data, chunk)? || planted!("missed_clear_exposes_tail") {
            return Ok(Vec::new());
        }
        let (applied, mut missed) = (tail_clears::last_applied(data, chunk)?, self.0.clone());
        missed.retain(|(_, serial, _)| Some(*serial) > applied);
        missed.compact_sort_by_key(|(_, _, era)| *era);
        Ok(missed)
    }
}

/// Marks the outdated tails of all chunks as lost.
pub(super) fn mark(meta: &mut [Draft<'_>], data: &mut [Draft<'_>]) -> Result<(), KvError> {
    for Draft { region, state } in data {
        let mut scan = Scan::of(Kind::Chunk, region.places);
        while let Some((key, _)) = scan.next(state)? {
            let chunk = chunk_in(&key)?;
            let home = &at(meta, chunk.ino.place())?.state;
            for (offset, serial, era) in TailClears::of(home, &chunk)?.missed(state, &chunk)? {
                if lost::is_placeholder(&chunk) {
                    lost::lose_rewritten(state, &chunk, offset)?;
                } else {
                    let outdated = outdated_ranges(home, state, &chunk, offset)?;
                    mark_lost(state, &chunk, &outdated, era)?;
                }
                // A later recovery must not lose what is written from now on.
                tail_clears::set_applied(state, &chunk, serial)?;
            }
        }
    }
    Ok(())
}

/// From `offset` on, the pages that the replica holds or the live file has allocated. Held pages count beyond the file's
/// end too, because a snapshot of the file may be longer.
fn outdated_ranges(
    home: &Patch<'_>,
    data: &Patch<'_>,
    chunk: &ChunkName,
    offset: u32,
) -> Result<Vec<Range<u32>>, KvError> {
    let held = held::ranges(data, chunk)?;
    let run = runs::list(home, chunk.ino, chunk.number, chunk.number + 1, 1)?.pop();
    let is_mapped = run.is_some_and(|it| it.version == chunk.version);
    let allocated = match inode::get(home, chunk.ino)?.filter(|_| is_mapped) {
        Some(inode) => blocks::allocated(home, chunk.ino, &inode, chunk.number)?,
        None => Vec::new(),
    };
    let mut ranges: Vec<Range<u32>> = Vec::new();
    for (index, start) in (0..CHUNK_END).step_by(PAGE as usize).enumerate() {
        let is_held = (held.as_ref()).is_none_or(|runs| runs.iter().any(|it| it.contains(&start)));
        let part = start.max(offset)..start + PAGE;
        if part.is_empty() || !is_held && allocated.get(index) != Some(&true) {
            continue;
        }
        match ranges.last_mut() {
            Some(last) if last.end == part.start => last.end = part.end,
            _ => ranges.push(part),
        }
    }
    Ok(ranges)
}
