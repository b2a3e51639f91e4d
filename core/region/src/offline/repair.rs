//! Makes regions from different moments safe to serve together.
//!
//! A stale metadata region would issue inode numbers, chunk versions and fences that a fresher data region already
//! holds: a new file would show old bytes, or its writes would be refused. All three are moved past what survives.
//!
//! The repairs are changes in the newest era of each volume, so no snapshot sees them, and no deletion takes its data.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Fence, VolumeId};
use polyfs_schema::kv::{Kv as _, KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::master_state::Volume;
use polyfs_schema::place::{Ino, Place, Places, Salt};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, Run, Space};
use polyfs_schema::snapshot::{RegionEra, VolumeEra};
use polyfs_schema::time::Timestamp;

use super::missed_writes::{self, DataSurvivor};
use super::{
    Edits, Extract, Patch, Scan, chunk_in, content, decode, missed_clears, namespace, unwritten,
};
use crate::numbers;
use crate::snapshot::{era, old_records};
use crate::spill::Scratch;
use crate::{
    bootstrap, data, entry, fences, garbage, inode, lost, open_tail, record, runs, session,
    tail_clears,
};

/// A client chooses the serials of tail clears. No inode reaches this change number, and it is far below those of placeholders.
const SERIAL_MAX: u64 = lost::CHANGE_NUMBERS.start / 2;

/// A region of the recovered cluster, while it is repaired.
pub struct Draft<'a> {
    pub(super) region: Descriptor,
    pub(super) state: Patch<'a>,
}

impl<'a> Draft<'a> {
    /// Starts from a replica that covers at least the region's places, or from an empty extract.
    #[must_use]
    pub fn new(region: Descriptor, source: &'a Extract) -> Self {
        Self::over(region, source)
    }

    /// As [`Self::new`], for an extract that is not in memory.
    #[must_use]
    pub fn over(region: Descriptor, source: &'a dyn KvRead) -> Self {
        let state = Patch::new(source);
        Self { region, state }
    }

    /// Whether the repair has changed more than the records of the region as a whole.
    #[must_use]
    pub fn changes_places(&self) -> bool {
        let mut keys = self.state.edits.keys();
        keys.any(|key| key::place_of(key).is_some())
    }

    /// Whether no replica of the region survives.
    pub(super) fn is_lost(&self) -> Result<bool, KvError> {
        Ok(self.state.base.get(&key::descriptor())?.is_none())
    }

    /// Repeats the edits since `earlier` in a way that saves what they replace for snapshots.
    fn preserve_since(&mut self, earlier: Edits) -> Result<(), KvError> {
        let mut later = core::mem::replace(&mut self.state.edits, earlier);
        later.retain(|key, value| self.state.edits.get(key) != Some(&*value));
        old_records::preserving(&mut self.state, |state| {
            later.iter().try_for_each(|(key, value)| match value {
                Some(value) => state.put(key, value),
                None => state.delete(key),
            })
        })
    }

    /// The edits that turn the source into this region.
    #[must_use]
    pub fn into_edits(self) -> Edits {
        let (mut edits, places) = (self.state.edits, self.region.places);
        edits.retain(|key, _| key::place_of(key).is_none_or(|place| places.contains(place)));
        edits
    }
}

/// The damage that a repair found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Repairs {
    /// The time of the newest surviving metadata change.
    pub last_change: Timestamp,
    /// Paths that are removed, because their inode or directory is lost.
    pub removed: Vec<Vec<u8>>,
    /// The new paths, in `lost+found`, of inodes whose names are lost.
    pub adopted: Vec<Vec<u8>>,
    /// Paths of files with lost chunks, and of directories with lost ranges of entries.
    pub incomplete: Vec<Vec<u8>>,
    /// The number of chunks that no surviving file refers to. They are freed.
    pub freed_chunks: u64,
}

/// Paths that the operator must see before a repair, beyond those in [`Repairs`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Warnings {
    /// The files that read a block in [`RepairContext::salvageable`].
    pub salvageable: Vec<Vec<u8>>,
    /// The files that changed after the last entry of a data survivor, and so may hold older bytes.
    pub outdated: Vec<Vec<u8>>,
}

/// What a repair must know beyond the records of the regions.
#[derive(Clone, Debug)]
pub struct RepairContext {
    /// The feature level of the recovered cluster.
    pub level: Level,
    /// For each volume, an era after all its snapshots, and the newest list of them that a region has swept for.
    pub eras: BTreeMap<VolumeId, RegionEra>,
    /// The sealed chunks that have too few shards.
    pub lost_blocks: BTreeSet<ChunkName>,
    /// Those of them that `polyfs salvage` may be able to read before the recovery.
    pub salvageable: BTreeSet<ChunkName>,
    /// The data regions that have a replica but no quorum, by their first place.
    pub data_survivors: BTreeMap<Place, DataSurvivor>,
}

impl RepairContext {
    /// A cluster without snapshots and lost blocks.
    #[must_use]
    pub const fn new(level: Level) -> Self {
        Self {
            level,
            eras: BTreeMap::new(),
            lost_blocks: BTreeSet::new(),
            salvageable: BTreeSet::new(),
            data_survivors: BTreeMap::new(),
        }
    }

    /// Whether a region may have freed this snapshot's data.
    pub(super) fn is_swept(&self, snapshot: VolumeEra) -> bool {
        let known = self.eras.get(&snapshot.volume);
        known.is_some_and(|it| it.is_removed(snapshot.era))
    }
}

/// The region that holds a place, among the regions of a space in order.
pub(super) fn at<'d, 'a>(
    drafts: &'d mut [Draft<'a>],
    place: Place,
) -> Result<&'d mut Draft<'a>, KvError> {
    let index = drafts.partition_point(|it| it.region.places.end <= place.0);
    let outside = || KvError::Corrupt("an inode number is out of range".into());
    drafts
        .get_mut(index)
        .filter(|it| it.region.places.contains(place))
        .ok_or_else(outside)
}

/// Whether a volume's pool was dropped. Its files may remain until its purge ends.
pub(super) fn is_dropped(data: &mut [Draft<'_>], volume: VolumeId) -> bool {
    volume
        .pool()
        .is_some_and(|pool| at(data, Place(pool.start)).is_err())
}

/// Repairs all regions of a cluster: metadata regions first, each space in order. Each volume has a label for the reported
/// paths, and `seed` salts new directories. Memory holds only the edits and the reported paths.
///
/// # Errors
/// If the state or a temporary file cannot be accessed, or the state is corrupt.
pub fn repair_spilling(
    drafts: &mut [Draft<'_>],
    volumes: &[(String, Volume)],
    context: &RepairContext,
    seed: u64,
    scratch: &Scratch,
) -> Result<(Repairs, Warnings), KvError> {
    let (mut repairs, mut decided, mut gaps) = (Repairs::default(), BTreeMap::new(), Vec::new());
    for Draft { region, state } in drafts.iter() {
        decided.extend(super::decisions(state, region.places)?);
        let clock = super::last_entry_time(state)?.filter(|_| region.space == Space::Meta);
        repairs.last_change = repairs.last_change.max(clock.unwrap_or_default());
    }
    for Draft { region, state } in drafts.iter_mut() {
        if state.get(&key::descriptor())?.is_some() {
            super::finish_transactions(state, &decided)?;
            split_fragments(state, region.places)?;
        } else if region.space == Space::Meta {
            gaps.push(region.places);
        }
        bootstrap(state, region, None)?;
        state.delete(&key::last_split())?;
        // A stale master may issue the ID of a sealed clone again.
        if state.get(&key::import_seal())?.is_some() {
            state.delete(&key::import_seal())?;
        }
    }
    let count = drafts.partition_point(|it| it.region.space == Space::Meta);
    let (meta, data) = drafts.split_at_mut(count);
    let outdated = missed_writes::mark(meta, data, context)?;
    missed_clears::mark(meta, data)?;
    unwritten::mark(meta, data, context)?;
    repairs.freed_chunks = free_unreferenced_chunks(meta, data)?;
    let mut earlier = Vec::new();
    for Draft { state, .. } in meta.iter_mut() {
        // This frees only unlinked inodes. A report has their content only if the region has an era record.
        for id in session::alive(state)? {
            old_records::preserving(state, |state| session::end(state, id, false))?;
        }
        for (&volume, known) in &context.eras {
            let era = known.era;
            era::raise(state, VolumeEra { volume, era })?;
        }
        earlier.push(state.edits.clone());
    }
    retire_chunk_names(meta, data)?;
    recover_tails(meta, data)?;
    content::adopt_newer_chunks(meta, data)?;
    let damaged = content::replace_missing_chunks(meta, data, context)?;
    let mut paths = namespace::repair(meta, volumes, &gaps, Salt(seed), &mut repairs, scratch)?;
    for (draft, earlier) in meta.iter_mut().zip(earlier) {
        draft.preserve_since(earlier)?;
    }
    let mut paths_of = |files: BTreeSet<Ino>| -> Result<Vec<_>, KvError> {
        files.into_iter().map(|ino| paths.of(ino)).collect()
    };
    repairs.incomplete.extend(paths_of(damaged.incomplete)?);
    let warnings = Warnings {
        salvageable: paths_of(damaged.salvageable)?,
        outdated: paths_of(outdated)?,
    };
    Ok((repairs, warnings))
}

/// Divides the directories of a replica that has missed a split, and so covers more than `kept`, as that split did.
fn split_fragments(state: &mut Patch<'_>, kept: Places) -> Result<(), KvError> {
    let Places { start, end } = record::descriptor(state)?.places;
    for (at, end) in [(kept.end, end), (kept.start, kept.end)] {
        if start < at && at < end {
            entry::split_fragments(state, Places { start, end }, Place(at))?;
            old_records::split_fragments(state, Places { start, end }, Place(at))?;
        }
    }
    Ok(())
}

/// Closes the open tails at the ends that their chunks have recorded. No session is left to append, and no snapshot would
/// wait for them (P17).
fn recover_tails(meta: &mut [Draft<'_>], data: &mut [Draft<'_>]) -> Result<(), KvError> {
    for Draft { region, state } in meta {
        for tail in open_tail::list(state)? {
            let ino = tail.chunk.ino;
            if region.places.contains(ino.place()) {
                let end = match is_dropped(data, tail.chunk.volume()) {
                    true => None,
                    false => open_tail::end(&at(data, tail.chunk.place())?.state, &tail.chunk)?,
                };
                crate::content::recover_tail(state, ino, tail.id, end)?;
            }
        }
    }
    Ok(())
}

/// Turns the chunks that no file refers to into garbage. Returns how many of them have data.
fn free_unreferenced_chunks(meta: &mut [Draft<'_>], data: &[Draft<'_>]) -> Result<u64, KvError> {
    let mut freed = 0;
    for Draft { region, state } in data {
        let mut scan = Scan::of(Kind::Chunk, region.places);
        while let Some((key, value)) = scan.next(state)? {
            let chunk = chunk_in(&key)?;
            let home = &mut at(meta, chunk.ino.place())?.state;
            let run = Run {
                first: chunk.number,
                count: 1,
                version: chunk.version,
                written: true,
            };
            if !is_referenced(home, chunk.ino, &run)? {
                garbage::add(home, chunk.ino, &[run])?;
                freed += u64::from(decode::<data::Chunk>(&value)?.written);
            }
        }
    }
    Ok(freed)
}

/// Keeps the names, fences and serials of surviving chunks from being issued again.
fn retire_chunk_names(meta: &mut [Draft<'_>], data: &[Draft<'_>]) -> Result<(), KvError> {
    let mut fence = Fence(0);
    for Draft { region, state } in data {
        for kind in [Kind::Chunk, Kind::Tombstone, Kind::OldChunk, Kind::Block] {
            let mut scan = Scan::of(kind, region.places);
            while let Some((key, value)) = scan.next(state)? {
                let chunk = chunk_in(&key)?;
                // No file has issued the name of a placeholder, nor the fence that guards it.
                let change = match lost::is_placeholder(&chunk) {
                    true => 0,
                    false => polyfs_schema::volume::change_number(chunk.version),
                };
                // A client takes the serial of its next tail clear from the inode's change number.
                let serial = tail_clears::last_applied(state, &chunk)?;
                let change =
                    change.max(serial.map_or(0, |it| it.saturating_add(1).min(SERIAL_MAX)));
                retire_version(&mut at(meta, chunk.ino.place())?.state, chunk.ino, change)?;
                if kind == Kind::Chunk
                    && let seen = decode::<data::Chunk>(&value)?.fence
                    && seen != lost::GUARD_FENCE
                {
                    fence = fence.max(seen);
                }
            }
        }
    }
    for draft in meta {
        fences::doubt_all_above(&mut draft.state, fence)?;
    }
    Ok(())
}

fn retire_version(home: &mut Patch<'_>, ino: Ino, version: u64) -> Result<(), KvError> {
    numbers::claim(home, ino)?;
    if let Some(mut stale) = inode::get(home, ino)?.filter(|it| it.change < version) {
        stale.change = version;
        inode::put(home, ino, &stale)?;
    }
    Ok(())
}

/// Whether the chunk map or a garbage record names the first chunk of `run`.
fn is_referenced(home: &Patch<'_>, ino: Ino, run: &Run) -> Result<bool, KvError> {
    let mapped = runs::list(home, ino, run.first, run.first + 1, 1)?;
    if mapped.iter().any(|it| it.version == run.version) {
        return Ok(true);
    }
    let [from, to] = [0, run.first + 1].map(|first| key::garbage(ino, run.version, first));
    // Only the source's records: a scan of those added here would be quadratic, and a repeated record is harmless.
    let Some((key, value)) = home.base.scan(&from, &to, usize::MAX)?.pop() else {
        return Ok(home
            .get(&key::garbage(ino, run.version, run.first))?
            .is_some());
    };
    let (_, freed) = garbage::decode(&key, &value)?;
    Ok(run.first < freed.first + freed.count)
}
