//! Finds the writes that a metadata survivor records and a data survivor lacks (P15).
//!
//! The candidates are the allocated blocks of a file that its chunks do not hold. Preallocated blocks and a file that ends in
//! zeros look the same, so a candidate is lost only if the times show that the replica has missed a change of that file.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use polyfs_schema::erasure::Stage;
use polyfs_schema::kv::{KvError, KvRead as _};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::Era;
use polyfs_schema::time::Timestamp;

use super::held::{self, PAGE};
use super::repair::{Draft, RepairContext, at, is_dropped};
use super::{Patch, Scan, decode, has_chunk, ino_in, last_entry_time};
use crate::erasure::sealed::changes::{Fill, before_write};
use crate::inode::Inode;
use crate::legacy::Rule;
use crate::lost::{self, MissedRanges};
use crate::{blocks, clock, data, open_tail, runs};

/// A mount's clock may be this far ahead of a leader's.
const CLOCK_SKEW: Duration = Duration::from_secs(1);
/// A write may reach its data region this long after the time that its file records.
const WRITE_BACK_DELAY: Duration = Duration::from_secs(60);

/// The freshest survivor of a data region without a quorum. It may lack committed writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct DataSurvivor {
    /// It is known to lag: it has a defect, or its node has missed changes that another survivor has.
    pub is_behind: bool,
    /// The newest entry in any replica of its node. It stands in for the region's clock, which exists from level 8.
    pub node_time: Option<Timestamp>,
}

/// What is known about the age of the replica that a chunk comes from.
#[derive(Clone, Copy)]
struct Horizon {
    /// The time of its last entry.
    time: Timestamp,
    /// `time` is the replica's own, not an estimate.
    is_exact: bool,
    is_behind: bool,
}

/// How much of a chunk's candidates counts as lost.
#[derive(Clone, Copy)]
struct Evidence {
    /// Absent pages, and the padding just before them.
    pages: bool,
    /// The padding at the end of the file.
    padding: bool,
}

/// A regular file and its written chunks.
struct File {
    inode: Inode,
    chunks: Vec<ChunkName>,
    /// Its last content change was a write, as far as its metadata shows.
    was_written_last: bool,
}

/// Marks the missed ranges as lost. Returns the files that changed after the last entry of one of their data survivors.
pub(super) fn mark(
    meta: &[Draft<'_>],
    data: &mut [Draft<'_>],
    context: &RepairContext,
) -> Result<BTreeSet<Ino>, KvError> {
    let (mut outdated, mut lacking) = (BTreeSet::new(), BTreeSet::new());
    if context.data_survivors.is_empty() {
        return Ok(outdated);
    }
    for_each_file(meta, &mut |_, file| {
        if is_dropped(data, file.inode.volume) {
            return Ok(());
        }
        for chunk in &file.chunks {
            let Draft { region, state } = at(data, chunk.place())?;
            // A tombstone shows the opposite: the metadata has missed a deletion.
            let is_deleted = state.get(&key::chunk(Kind::Tombstone, chunk))?.is_some();
            if !has_chunk(state, chunk)? && !is_deleted {
                lacking.insert(Place(region.places.start));
            }
        }
        Ok(())
    })?;
    for_each_file(meta, &mut |home, file| {
        if is_dropped(data, file.inode.volume) {
            return Ok(());
        }
        let (mut newest, mut doubtful) = (Timestamp::default(), Vec::new());
        for chunk in &file.chunks {
            let Draft { region, state } = at(data, chunk.place())?;
            let (start, clock) = (Place(region.places.start), last_entry_time(state)?);
            newest = newest.max(clock.unwrap_or_default());
            if let Some(survivor) = context.data_survivors.get(&start)
                && let Some(time) = clock.or(survivor.node_time)
                && has_chunk(state, chunk)?
            {
                let horizon = Horizon {
                    time,
                    is_exact: clock.is_some(),
                    is_behind: survivor.is_behind || lacking.contains(&start),
                };
                doubtful.push((chunk, horizon));
            }
        }
        for (chunk, horizon) in doubtful {
            // The inode's times do not show the appends to an open tail.
            let is_open = open_tail::get(home, chunk.ino)?.is_some_and(|it| it.chunk == *chunk);
            if file.inode.nlink > 0 && (is_open || file.may_be_newer_than(horizon)) {
                outdated.insert(chunk.ino);
            }
            if Rule::LostRanges.holds_at(context.level) && horizon.is_exact {
                mark_chunk(home, data, file, chunk, file.evidence(horizon, newest))?;
            }
        }
        Ok(())
    })?;
    Ok(outdated)
}

fn for_each_file(
    meta: &[Draft<'_>],
    visit: &mut dyn FnMut(&Patch<'_>, &File) -> Result<(), KvError>,
) -> Result<(), KvError> {
    for Draft { region, state } in meta {
        let clock = last_entry_time(state)?;
        let was_set_back = clock::last_stamp(state)?.is_some_and(|it| clock::generation_of(it) > 0);
        let mut scan = Scan::of(Kind::Inode, region.places);
        while let Some((key, value)) = scan.next(state)? {
            let (ino, inode) = (ino_in(&key)?, decode::<Inode>(&value)?);
            if inode.mapped == 0 {
                continue;
            }
            let end = inode.size.div_ceil(CHUNK_BYTES);
            let (mut chunks, mut is_preallocated) = (Vec::new(), false);
            for run in runs::list(state, ino, 0, end, usize::MAX)? {
                is_preallocated |= !run.written && !run.is_borrowed();
                let name = |number| ChunkName {
                    ino,
                    version: run.version,
                    number,
                };
                // A placeholder already records which bytes it has.
                if run.written && !lost::is_placeholder(&name(0)) {
                    chunks.extend((run.first..end.min(run.first + run.count)).map(name));
                }
            }
            // A time from before the clock was set back is later than every entry, and so proves no missed write.
            let is_misdated = was_set_back && clock.is_some_and(|it| inode.ctime.is_far_after(it));
            // The region stamps a truncation or a preallocation with its own clock, and a mount stamps a write.
            let was_written_last = !is_preallocated
                && !is_misdated
                && inode.content == inode.change
                && inode.cut.is_none()
                && Some(inode.mtime) != clock;
            let file = File {
                inode,
                chunks,
                was_written_last,
            };
            visit(state, &file)?;
        }
    }
    Ok(())
}

impl File {
    fn may_be_newer_than(&self, horizon: Horizon) -> bool {
        let Inode { mtime, ctime, .. } = self.inode;
        match horizon.is_behind {
            true => ctime + WRITE_BACK_DELAY > horizon.time,
            false => mtime.min(ctime) > horizon.time,
        }
    }

    /// `newest` is the last entry in any of the file's data regions.
    fn evidence(&self, horizon: Horizon, newest: Timestamp) -> Evidence {
        let inode = &self.inode;
        let modified = inode.mtime.min(inode.ctime);
        // Databases and disk images consist of whole pages, which often end in zeros or are preallocated.
        let ends_in_page = !inode.size.is_multiple_of(PAGE.into());
        if horizon.is_behind {
            let was_only_touched = inode.content != inode.change && inode.mtime == inode.ctime;
            return Evidence {
                pages: self.may_be_newer_than(horizon),
                padding: ends_in_page && !was_only_touched && modified > horizon.time + CLOCK_SKEW,
            };
        }
        // The survivors may be current. Only a write that none of them can account for shows that they are not.
        let is_later = self.was_written_last && modified > newest;
        let is_much_later = is_later && modified > newest + CLOCK_SKEW;
        Evidence {
            pages: is_much_later || is_later && ends_in_page,
            padding: is_much_later && ends_in_page,
        }
    }
}

fn mark_chunk(
    home: &Patch<'_>,
    data: &mut [Draft<'_>],
    file: &File,
    chunk: &ChunkName,
    evidence: Evidence,
) -> Result<(), KvError> {
    if !evidence.pages {
        return Ok(());
    }
    let following = file.chunks.partition_point(|it| it.number <= chunk.number);
    let lacks_next = match file.chunks.get(following) {
        Some(next) if next.number == chunk.number + 1 => {
            !has_chunk(&at(data, next.place())?.state, next)?
        }
        Some(_) | None => false,
    };
    let state = &mut at(data, chunk.place())?.state;
    let Some(held) = held::ranges(state, chunk)? else {
        return Ok(());
    };
    let is_last = chunk.number + 1 == file.inode.size.div_ceil(CHUNK_BYTES);
    let missed = missed_ranges(
        &held,
        &blocks::allocated(home, chunk.ino, &file.inode, chunk.number)?,
        lost::length_within(file.inode.size, chunk.number),
        lacks_next || is_last && evidence.padding,
    );
    mark_lost(state, chunk, &missed, Era(0))
}

/// Marks ranges of a surviving chunk as lost. Snapshots before `era` keep them.
pub(super) fn mark_lost(
    state: &mut Patch<'_>,
    chunk: &ChunkName,
    missed: &[Range<u32>],
    era: Era,
) -> Result<(), KvError> {
    let Some(mut record) = data::chunk(state, chunk)?.filter(|_| !missed.is_empty()) else {
        return Ok(());
    };
    // A chunk with lost bytes is not sealed, so a seal in progress is cancelled, as by a write.
    if matches!(record.stage, Stage::Sealing(_)) {
        before_write(state, chunk, record.stage, &[], Fill::Payload)?;
        record.stage = Stage::Active;
        data::put(state, chunk, record)?;
    }
    MissedRanges::add(state, chunk, missed, era)
}

/// The allocated pages within `len` that are not held, each run with the padding before it. With `lacks_end`, the padding
/// that reaches `len` too.
fn missed_ranges(
    held: &[Range<u32>],
    allocated: &[bool],
    len: u32,
    lacks_end: bool,
) -> Vec<Range<u32>> {
    let (mut missed, mut padding): (Vec<Range<u32>>, _) = (Vec::new(), None);
    for (start, is_allocated) in (0..len).step_by(PAGE as usize).zip(allocated) {
        let end = len.min(start + PAGE);
        let previous_padding = padding.take();
        match (held.iter().find(|it| it.contains(&start)), is_allocated) {
            (_, false) => {}
            (Some(run), true) => padding = (run.end < end).then_some(run.end),
            (None, true) => match missed.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => missed.push(previous_padding.unwrap_or(start)..end),
            },
        }
    }
    missed.extend(padding.filter(|_| lacks_end).map(|start| start..len));
    missed
}
