//! Checks the invariants that span a cluster's metadata regions, for fsck and at the end of every simulation.
//!
//! Every entry has its inode, link counts match, fragments count their entries, parents are correct and lead to a root,
//! runs do not overlap, and every per-inode record has an inode. The checks take stored records in any order, and do not
//! know whether those were read at one instant: on a live cluster, the caller rereads whatever looks wrong.

mod beyond_eof;
mod spilled;
#[cfg(test)]
mod tests;

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::attr::FileKind;
use polyfs_schema::clone::{Base, Origin};
#[cfg(test)]
use polyfs_schema::codec;
pub use polyfs_schema::finding::Finding;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{CONTENT_RESERVED, ChunkName, Run};
use polyfs_schema::stored::Stored;
use polyfs_schema::txn::Step;

use super::entry::{Entry, Fragment};
use super::inode::Inode;
use super::intent::Intent;
use super::{garbage, runs};
pub use beyond_eof::beyond_ends;
pub use spilled::{Batch, SpilledAudit};

/// The kinds of records that an [`Auditor`] needs.
pub const AUDITED_KINDS: &[Kind] = &[
    Kind::Inode,
    Kind::Entry,
    Kind::Fragment,
    Kind::Xattr,
    Kind::Inline,
    Kind::Run,
    Kind::Base,
    Kind::Locks,
    Kind::Blocks,
    Kind::Orphan,
    Kind::Garbage,
    Kind::Intent,
    Kind::Txn,
];
/// The kinds among [`AUDITED_KINDS`] whose values it ignores.
pub const KEY_ONLY_KINDS: &[Kind] = &[
    Kind::Xattr,
    Kind::Inline,
    Kind::Locks,
    Kind::Blocks,
    Kind::Orphan,
    Kind::Txn,
];

/// The fields of an inode that the checks need.
#[derive(Clone, Copy)]
struct Counted {
    kind: FileKind,
    nlink: u32,
    size: u64,
    mapped: u64,
    has_reservation: bool,
    parent: Ino,
    volume: VolumeId,
}

/// Collects the records of one or more regions, and checks them.
#[derive(Default)]
pub struct Auditor {
    /// The inodes to consider, or `None` for all.
    only: Option<BTreeSet<Ino>>,
    inodes: SortedMap<Ino, Counted>,
    /// The volumes of directories that another auditor checks.
    other_volumes: SortedMap<Ino, VolumeId>,
    /// For each inode, the directories with an entry for it and the kind in that entry.
    named: SortedMap<Ino, Vec<(Ino, FileKind)>>,
    subdirs: SortedMap<Ino, u32>,
    entries: SortedMap<Ino, u64>,
    counted: SortedMap<Ino, u64>,
    orphans: SortedSet<Ino>,
    runs: SortedMap<Ino, Vec<Run>>,
    /// By file and first chunk.
    bases: SortedMap<(Ino, u64), Base>,
    garbage: SortedMap<Ino, Vec<Run>>,
    kept: SortedMap<Ino, SortedSet<&'static str>>,
    /// Inodes in an unfinished transaction. Findings about them may be spurious.
    moving: BTreeSet<Ino>,
    unfinished: Vec<Vec<u8>>,
    damaged: Vec<Finding>,
}

/// Audits the metadata regions of an idle cluster, and describes each problem.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn meta(regions: &[&dyn KvRead]) -> Result<Vec<String>, KvError> {
    let auditor = Auditor::at_rest(regions)?;
    let mut problems: Vec<String> = auditor
        .check()
        .iter()
        .map(|found| format!("{found}"))
        .collect();
    let left = auditor.unfinished.iter();
    problems.extend(left.map(|key| format!("a transaction left {key:?} behind")));
    if regions.len() > 1 {
        for state in regions {
            problems.extend(fragments(*state, &auditor)?);
        }
    }
    Ok(problems)
}

/// A region has a fragment of exactly those live directories whose bucket overlaps its range. Each fragment counts its
/// local entries (P4).
fn fragments(state: &dyn KvRead, all: &Auditor) -> Result<Vec<String>, KvError> {
    let places = super::descriptor(state)?.places;
    let here = Auditor::at_rest(&[state])?;
    let lives = |dir: &Ino| {
        let inode = all.inodes.get(dir);
        inode.is_some_and(|inode| inode.kind == FileKind::Directory && inode.nlink > 0)
            && places.overlap(dir.bucket().places()).is_some()
    };
    let dirs: SortedSet<&Ino> = all.inodes.keys().chain(here.counted.keys()).collect();
    let wrong = dirs.into_iter().filter_map(|dir| {
        let entries = lives(dir).then(|| here.entries.get(dir).copied().unwrap_or(0));
        let counted = here.counted.get(dir).copied();
        (counted != entries).then(|| {
            format!("the fragment of {dir:?} in {places:?} counts {counted:?}, not {entries:?}")
        })
    });
    Ok(wrong.collect())
}

impl Auditor {
    /// An auditor with all records in these metadata regions, which must be idle.
    ///
    /// # Errors
    /// If the state cannot be accessed or is corrupt.
    pub fn at_rest(regions: &[&dyn KvRead]) -> Result<Self, KvError> {
        let mut auditor = Self::default();
        for state in regions {
            for kind in AUDITED_KINDS {
                let (from, to) = key::all_of(*kind);
                for (key, value) in state.scan(&from, &to, usize::MAX)? {
                    auditor.take(&key, &value);
                }
            }
        }
        Ok(auditor)
    }

    /// An empty auditor that considers only these inodes: their records, their entries, and the entries that name them.
    #[must_use]
    pub fn of(subjects: BTreeSet<Ino>) -> Self {
        Self {
            only: Some(subjects),
            ..Self::default()
        }
    }

    /// Counts one record.
    pub fn take(&mut self, key: &[u8], value: &[u8]) {
        if let Err(error) = self.count(key, value) {
            self.damaged.push(Finding::Undecodable {
                key: key.to_vec(),
                what: error.to_string(),
            });
        }
    }

    fn concerns(&self, ino: Ino) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(&ino))
    }

    fn count(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        let Some(kind) = AUDITED_KINDS
            .iter()
            .find(|kind| key.first() == Some(&(**kind as u8)))
        else {
            return Ok(());
        };
        let ino = key::number(key, 0).map(Ino);
        let ino = ino.ok_or_else(|| KvError::Corrupt("its key is short".into()))?;
        if *kind == Kind::Entry {
            let entry = Entry::from_stored(value)?;
            self.count_entry(ino, &entry);
            return Ok(());
        }
        if *kind == Kind::Intent {
            let intent = Intent::from_stored(value)?;
            self.moving.extend(concerned(&intent.step));
            self.unfinished.push(key.to_vec());
            return Ok(());
        }
        if *kind == Kind::Txn {
            self.unfinished.push(key.to_vec());
            return Ok(());
        }
        if !self.concerns(ino) {
            return Ok(());
        }
        match kind {
            Kind::Inode => {
                let inode = Inode::from_stored(value)?;
                let counted = Counted {
                    kind: inode.kind,
                    nlink: inode.nlink,
                    size: inode.size,
                    mapped: inode.mapped,
                    has_reservation: inode.content == CONTENT_RESERVED,
                    parent: inode.parent,
                    volume: inode.volume,
                };
                self.inodes.insert(ino, counted);
            }
            Kind::Fragment => {
                let fragment = Fragment::from_stored(value)?;
                *self.counted.entry(ino).or_default() += fragment.entries;
            }
            Kind::Run => {
                let run = runs::decode(key, value)?;
                self.runs.entry(ino).or_default().push(run);
                self.keep(ino, "a chunk map");
            }
            Kind::Base => {
                let base = Base::from_stored(value)?;
                self.bases.insert((ino, base.first), base);
                self.keep(ino, "the origin of borrowed chunks");
            }
            Kind::Garbage => {
                let (ino, run) = garbage::decode(key, value)?;
                self.garbage.entry(ino).or_default().push(run);
            }
            Kind::Orphan => {
                self.orphans.insert(ino);
            }
            Kind::Xattr => self.keep(ino, "an extended attribute"),
            Kind::Inline => self.keep(ino, "content"),
            Kind::Blocks => self.keep(ino, "a block bitmap"),
            Kind::Locks => self.keep(ino, "locks"),
            Kind::Entry | Kind::Intent | Kind::Txn => unreachable!("counted above"),
            Kind::Descriptor
            | Kind::Slot
            | Kind::Session
            | Kind::Admitted
            | Kind::Counter
            | Kind::Clock
            | Kind::CarriedOut
            | Kind::Fences
            | Kind::Era
            | Kind::ImportSeal
            | Kind::LastSplit
            | Kind::DirLease
            | Kind::LogHead
            | Kind::Change
            | Kind::Writing
            | Kind::Chunk
            | Kind::OldChunk
            | Kind::Block
            | Kind::SealCounters
            | Kind::TailClears
            | Kind::OpenTail
            | Kind::Courtesy
            | Kind::LostRanges
            | Kind::LastTailClear
            | Kind::TailEnd
            | Kind::NoInline
            | Kind::HeldRanges
            | Kind::Tombstone => {}
        }
        Ok(())
    }

    fn keep(&mut self, ino: Ino, what: &'static str) {
        self.kept.entry(ino).or_default().insert(what);
    }

    fn count_entry(&mut self, dir: Ino, entry: &Entry) {
        if self.concerns(entry.child) {
            let named = self.named.entry(entry.child).or_default();
            named.push((dir, entry.kind));
        }
        if self.concerns(dir) {
            *self.entries.entry(dir).or_default() += 1;
            if entry.kind == FileKind::Directory {
                *self.subdirs.entry(dir).or_default() += 1;
            }
        }
    }

    /// The violated invariants, sorted.
    #[must_use]
    pub fn check(&self) -> Vec<Finding> {
        let mut findings = self.damaged.clone();
        self.check_names(&mut findings);
        self.check_ancestors(&mut findings);
        for (ino, inode) in &self.inodes {
            self.check_inode(*ino, inode, &mut findings);
        }
        for (dir, counted) in &self.counted {
            let (dir, counted) = (*dir, *counted);
            let entries = self.entries.get(&dir).copied().unwrap_or(0);
            if counted != entries {
                findings.push(Finding::EntryCount {
                    dir,
                    entries,
                    counted,
                });
            }
        }
        let without = |dir: &&Ino| !self.counted.contains_key(dir);
        let without = self.entries.keys().filter(without);
        findings.extend(without.map(|dir| Finding::NoFragment { dir: *dir }));
        for (ino, kept) in &self.kept {
            if !self.inodes.contains_key(ino) {
                let stray = |what: &&str| Finding::Stray {
                    ino: *ino,
                    what: what.to_string(),
                };
                findings.extend(kept.iter().map(stray));
            }
        }
        findings.extend(
            self.borrowed()
                .filter(|(_, origin)| origin.is_none())
                .map(|(chunk, _)| Finding::ChunkMissing { chunk }),
        );
        findings.compact_sort();
        findings
    }

    fn check_names(&self, findings: &mut Vec<Finding>) {
        for (child, dirs) in &self.named {
            // Nothing is known about an inode that is not considered.
            if !self.concerns(*child) {
                continue;
            }
            for (dir, entry) in dirs {
                let (dir, child, entry) = (*dir, *child, *entry);
                match self.inodes.get(&child) {
                    None => findings.push(Finding::EntryWithoutInode { dir, child }),
                    Some(inode) if inode.kind != entry => findings.push(Finding::KindDiffers {
                        dir,
                        child,
                        entry,
                        inode: inode.kind,
                    }),
                    Some(inode) if self.volume_of(dir).is_some_and(|it| it != inode.volume) => {
                        findings.push(Finding::WrongVolume { dir, child });
                    }
                    Some(_) => {}
                }
            }
        }
    }

    /// A cycle of directories passes all checks of counts and parents.
    fn check_ancestors(&self, findings: &mut Vec<Finding>) {
        let parent = |ino: Ino| {
            let dir = self.inodes.get(&ino)?;
            let is_named = dir.kind == FileKind::Directory && dir.nlink > 0;
            (is_named && dir.parent != ino).then_some(dir.parent)
        };
        let mut walked = SortedSet::new();
        for first in self.inodes.keys() {
            let (mut at, mut path) = (*first, Vec::new());
            while let Some(above) = parent(at).filter(|_| walked.insert(at)) {
                path.push(at);
                at = above;
            }
            findings.extend(cycle_in(path, at));
        }
    }

    fn check_inode(&self, ino: Ino, inode: &Counted, findings: &mut Vec<Finding>) {
        let dirs = self.named.get(&ino).map_or(&[][..], Vec::as_slice);
        let names = dirs.len() as u64;
        let nlink = inode.nlink;
        if nlink == 0 && !self.orphans.contains(&ino) {
            findings.push(Finding::Forgotten { ino });
        }
        if inode.kind == FileKind::Directory {
            if nlink == 0 {
                return;
            }
            let is_root = inode.parent == ino;
            let subdirs = self.subdirs.get(&ino).copied().unwrap_or(0);
            if nlink != 2 + subdirs {
                findings.push(Finding::SubdirectoryCount {
                    ino,
                    subdirs,
                    nlink,
                });
            }
            if names != u64::from(!is_root) {
                findings.push(Finding::DirectoryNames { ino, names });
            } else if !is_root && !dirs.iter().any(|(dir, _)| *dir == inode.parent) {
                let parent = inode.parent;
                findings.push(Finding::WrongParent { ino, parent });
            }
            return;
        }
        if u64::from(nlink) != names {
            findings.push(Finding::LinkCount { ino, names, nlink });
        }
        self.check_map(ino, inode, findings);
    }

    fn check_map(&self, ino: Ino, inode: &Counted, findings: &mut Vec<Finding>) {
        let mut map = self.runs.get(&ino).cloned().unwrap_or_default();
        map.compact_sort_by_key(|run| run.first);
        for pair in map.windows(2) {
            if pair[0].first + pair[0].count > pair[1].first {
                let number = pair[1].first;
                findings.push(Finding::RunsOverlap { ino, number });
            }
        }
        let (named, counted) = (map.iter().map(|run| run.count).sum(), inode.mapped);
        if named != counted {
            findings.push(Finding::ChunkCount {
                ino,
                named,
                counted,
            });
        }
    }

    /// The inodes in unfinished transactions.
    #[must_use]
    pub const fn moving(&self) -> &BTreeSet<Ino> {
        &self.moving
    }

    /// The volume of a counted inode.
    #[must_use]
    pub fn volume_of(&self, ino: Ino) -> Option<VolumeId> {
        let own = self.inodes.get(&ino).map(|inode| inode.volume);
        own.or_else(|| self.other_volumes.get(&ino).copied())
    }

    /// How many bytes of a chunk lie within its file.
    #[must_use]
    pub fn length_of(&self, chunk: &ChunkName) -> u32 {
        let size = self.inodes.get(&chunk.ino).map_or(0, |inode| inode.size);
        super::lost::length_within(size, chunk.number)
    }

    /// How many inodes were counted.
    #[must_use]
    pub fn inodes(&self) -> usize {
        self.inodes.len()
    }

    /// All chunks whose data was committed, in order of their files.
    pub fn written(&self) -> impl Iterator<Item = ChunkName> + '_ {
        self.chunks_in(|run| run.written)
    }

    /// The chunks before the ends of files that are neither written nor borrowed. They may hold a crashed writer's data.
    pub fn unwritten(&self) -> impl Iterator<Item = ChunkName> + '_ {
        self.chunks_in(|run| !run.written && !run.is_borrowed())
            .filter(|chunk| self.length_of(chunk) > 0)
    }

    fn chunks_in(&self, is_wanted: fn(&Run) -> bool) -> impl Iterator<Item = ChunkName> + '_ {
        let chunks = move |(ino, runs): (&Ino, &Vec<Run>)| {
            let (ino, runs) = (*ino, runs.clone());
            runs.into_iter().filter(is_wanted).flat_map(move |run| {
                (run.first..run.first + run.count).map(move |number| ChunkName {
                    ino,
                    version: run.version,
                    number,
                })
            })
        };
        self.runs.iter().flat_map(chunks)
    }

    /// All borrowed chunks, each with its origin unless that record is lost.
    pub fn borrowed(&self) -> impl Iterator<Item = (ChunkName, Option<Origin>)> + '_ {
        let runs = self
            .runs
            .iter()
            .flat_map(|(ino, runs)| runs.iter().map(move |run| (*ino, *run)));
        runs.filter(|(_, run)| run.is_borrowed())
            .flat_map(move |(ino, run)| {
                (run.first..run.first + run.count).map(move |number| {
                    let base = self.bases.range((ino, 0)..=(ino, number)).next_back();
                    let origin = base
                        .filter(|(_, it)| number < it.end)
                        .map(|(_, it)| it.origin);
                    (
                        ChunkName {
                            ino,
                            version: run.version,
                            number,
                        },
                        origin,
                    )
                })
            })
    }

    /// Whether a chunk is mapped, reserved or recorded as garbage.
    #[must_use]
    pub fn claims(&self, chunk: &ChunkName) -> bool {
        let reserves = |inode: &Counted| {
            inode.has_reservation
                && holds(&polyfs_schema::volume::reserved_run(inode.volume), chunk)
        };
        let holds = |runs: &SortedMap<Ino, Vec<Run>>| {
            let of_file = runs.get(&chunk.ino).map_or(&[][..], Vec::as_slice);
            of_file.iter().any(|run| holds(run, chunk))
        };
        holds(&self.runs)
            || holds(&self.garbage)
            || self.inodes.get(&chunk.ino).is_some_and(reserves)
    }

    /// Whether a chunk map marks the chunk as written.
    #[must_use]
    pub fn is_written(&self, chunk: &ChunkName) -> bool {
        let of_file = self.runs.get(&chunk.ino).map_or(&[][..], Vec::as_slice);
        of_file.iter().any(|run| run.written && holds(run, chunk))
    }
}

/// The cycle in a walk towards the root, if it has ended at a directory on its own `path`.
fn cycle_in(mut path: Vec<Ino>, end: Ino) -> Option<Finding> {
    let begin = path.iter().position(|dir| *dir == end)?;
    let mut dirs = path.split_off(begin);
    dirs.compact_sort();
    Some(Finding::Cycle { dirs })
}

fn holds(run: &Run, chunk: &ChunkName) -> bool {
    let numbers = run.first..run.first + run.count;
    run.version == chunk.version && numbers.contains(&chunk.number)
}

/// The inodes that a step concerns.
#[expect(clippy::wildcard_enum_match_arm, reason = "others name only their key")]
fn concerned(step: &Step) -> Vec<Ino> {
    match step {
        Step::Insert { dir, child, .. } | Step::Remove { dir, child, .. } => {
            alloc::vec![*dir, *child]
        }
        Step::Replace {
            dir, child, old, ..
        } => alloc::vec![*dir, *child, *old],
        Step::Create { ino, parent, .. } => alloc::vec![*ino, *parent],
        Step::Refuse { .. } => Vec::new(),
        _ => step.key().ino().into_iter().collect(),
    }
}
