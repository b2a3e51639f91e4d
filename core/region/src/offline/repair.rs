//! Makes regions from different moments safe to serve together.
//!
//! A stale metadata region would issue inode numbers, chunk versions and fences that a fresher data region already
//! holds: a new file would show old bytes, or its writes would be refused. All three are moved past what survives.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;

use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::Fence;
use polyfs_schema::key::{self, Kind};
use polyfs_schema::kv::{Kv as _, KvError, KvRead as _};
use polyfs_schema::master_state::Volume;
use polyfs_schema::place::{Ino, Place, Salt};
use polyfs_schema::planted;
use polyfs_schema::request::{ChunkName, Run, Space};
use polyfs_schema::time::Timestamp;

use super::{Edits, Extract, Patch, Paths, all, decode, ino_in, namespace, number_in};
use crate::{bootstrap, data, fences, garbage, inode, record, runs, session};

/// A region of the recovered cluster, while it is repaired.
pub struct Draft<'a> {
    pub(super) region: Descriptor,
    pub(super) state: Patch<'a>,
}

impl<'a> Draft<'a> {
    /// Starts from a replica that covers at least the region's places, or from an empty extract.
    #[must_use]
    pub fn new(region: Descriptor, source: &'a Extract) -> Self {
        let state = Patch::new(source);
        Self { region, state }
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

/// The region that holds a place, among regions that tile a space in order.
pub(super) fn at<'d, 'a>(
    drafts: &'d mut [Draft<'a>],
    place: Place,
) -> Result<&'d mut Draft<'a>, KvError> {
    let index = drafts.partition_point(|it| it.region.places.end <= place.0);
    let outside = || KvError::Corrupt("an inode number is out of range".into());
    drafts.get_mut(index).ok_or_else(outside)
}

/// Repairs all regions of a cluster: metadata regions first, each space in order. `seed` salts new directories.
///
/// # Errors
/// When a record cannot be decoded.
pub fn repair(drafts: &mut [Draft<'_>], volumes: &[Volume], seed: u64) -> Result<Repairs, KvError> {
    let labelled = volumes.iter().map(|it| (it.id.to_string(), it.clone()));
    repair_labelled(
        drafts,
        &labelled.collect::<Vec<_>>(),
        &BTreeSet::new(),
        seed,
    )
}

/// As [`repair`], with each volume's label for the reported paths, and the sealed chunks that have too few shards.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn repair_labelled(
    drafts: &mut [Draft<'_>],
    volumes: &[(String, Volume)],
    lost_blocks: &BTreeSet<ChunkName>,
    seed: u64,
) -> Result<Repairs, KvError> {
    let (mut repairs, mut decided, mut gaps) = (Repairs::default(), BTreeMap::new(), Vec::new());
    for Draft { region, state } in drafts.iter() {
        decided.extend(super::decisions(state, region.places)?);
        let clock: Option<Timestamp> = record::read(state, "clock", &key::clock())?;
        repairs.last_change = repairs.last_change.max(clock.unwrap_or_default());
    }
    for Draft { region, state } in drafts.iter_mut() {
        if state.get(&key::descriptor())?.is_some() {
            super::finish_transactions(state, &decided)?;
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
    repairs.freed_chunks = retire_chunk_names(meta, data)?;
    for Draft { state, .. } in meta.iter_mut() {
        for id in session::alive(state)? {
            crate::old::preserving(state, |state| session::end(state, id, false))?;
        }
    }
    let paths = namespace::repair(meta, volumes, &gaps, Salt(seed), &mut repairs)?;
    repairs
        .incomplete
        .extend(incomplete_files(meta, data, lost_blocks, &paths)?);
    Ok(repairs)
}

/// Keeps the names and fences of surviving chunks from being issued again. Returns how many chunks became garbage.
fn retire_chunk_names(meta: &mut [Draft<'_>], data: &[Draft<'_>]) -> Result<u64, KvError> {
    let (mut fence, mut freed) = (Fence(0), 0);
    for Draft { region, state } in data {
        for kind in [Kind::Chunk, Kind::Tombstone, Kind::OldChunk, Kind::Block] {
            for (key, value) in all(state, kind, region.places)? {
                let (ino, first, version) =
                    (ino_in(&key)?, number_in(&key, 1)?, number_in(&key, 2)?);
                let home = &mut at(meta, ino.place())?.state;
                if !planted!("recovery_reuses_chunk_names") {
                    retire_version(home, ino, polyfs_schema::volume::change_number(version))?;
                }
                if kind != Kind::Chunk {
                    continue;
                }
                fence = fence.max(decode::<data::Chunk>(&value)?.fence);
                let run = Run {
                    first,
                    count: 1,
                    version,
                    written: true,
                };
                if !is_referenced(home, ino, &run)? {
                    garbage::add(home, ino, &[run])?;
                    freed += 1;
                }
            }
        }
    }
    for draft in meta {
        fences::doubt_all_above(&mut draft.state, fence)?;
    }
    Ok(freed)
}

fn retire_version(home: &mut Patch<'_>, ino: Ino, version: u64) -> Result<(), KvError> {
    inode::claim_number(home, ino)?;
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

fn incomplete_files(
    meta: &[Draft<'_>],
    data: &mut [Draft<'_>],
    lost_blocks: &BTreeSet<ChunkName>,
    paths: &Paths,
) -> Result<Vec<Vec<u8>>, KvError> {
    let mut files = BTreeSet::new();
    for Draft { region, state } in meta {
        for (key, value) in all(state, Kind::Run, region.places)? {
            let (ino, run) = (ino_in(&key)?, runs::decode(&key, &value)?);
            for number in
                (run.first..run.first + run.count).take_while(|_| run.written || run.is_borrowed())
            {
                let chunk = ChunkName {
                    ino,
                    version: run.version,
                    number,
                };
                let origin = if run.written {
                    None
                } else {
                    super::origin(state, ino, number)?
                };
                let chunk = origin.map_or(chunk, |it| it.chunk(number));
                let region = &at(data, chunk.place())?.state;
                let is_lost = lost_blocks.contains(&chunk);
                let survives = match origin {
                    Some(it) => {
                        !it.written
                            || crate::old_pages::locate(region, it.snapshot.era, &chunk)?
                                .is_some_and(|pages| {
                                    !is_lost || pages.iter().all(|(_, old)| old.is_some())
                                })
                    }
                    None => !is_lost && super::has_chunk(region, &chunk)?,
                };
                if !survives {
                    files.insert(ino);
                    break;
                }
            }
        }
    }
    Ok(files.into_iter().map(|ino| paths.of(ino)).collect())
}
