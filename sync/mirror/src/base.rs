//! The last agreed state of two trees, and the changes that were in flight.

pub(crate) mod format;

use std::{io, ops::Bound};

use polyfs_collections::SortedMap;

use crate::{
    Attributes, Entry, Hash, Identity, Kind, Side, Stability, TreePath, Version, history::History,
};

/// What a path holds, regardless of side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Content {
    pub kind: Kind,
    pub size: u64,
    pub hash: Hash,
}

impl Content {
    pub(crate) const DIRECTORY: Self = Self {
        kind: Kind::Directory,
        size: 0,
        hash: [0; 32],
    };
    /// A file that was not hashed yet. It equals no real file.
    pub(crate) const UNKNOWN: Self = Self {
        kind: Kind::File,
        ..Self::DIRECTORY
    };

    /// `None` for a file that was not hashed.
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        if entry.is_dir() {
            return Some(Self::DIRECTORY);
        }
        Some(Self {
            kind: entry.kind,
            size: entry.size,
            hash: entry.hash?,
        })
    }
}

/// How one side presented the agreed content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Observed {
    /// `None` for directories, and if the file must be hashed again.
    pub version: Option<Version>,
    /// Kept per side, so that a side that ignores a mode or owner does not send its own back.
    pub attributes: Attributes,
    /// `None` if they have not been read yet.
    pub xattrs: Option<Digests>,
    /// A mount point has hidden the path since, or a backup has replaced it, so what is there now may be another file.
    pub was_covered: bool,
    pub history: Option<History>,
}

/// Hashes of a path's extended attributes, which are zero if it has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digests {
    pub acls: [u8; 8],
    pub others: [u8; 8],
}

/// The counter that a tree had when the base last changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Generation {
    /// Random, so that the mirrors of one tree count separately.
    pub series: u64,
    pub number: u64,
}

/// The agreed state of one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub content: Content,
    pub sides: [Observed; 2],
}

impl Record {
    /// Whether the version of `entry` proves that it still has the agreed content.
    pub(crate) fn matches(&self, side: Side, entry: &Entry) -> bool {
        self.sides[side].version == Some(entry.version)
            && self.content.size == entry.size
            && entry.stability != Stability::Volatile
            && !entry.is_dir()
    }
}

/// A change that was journaled, and may or may not have been made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Intent {
    pub side: Side,
    /// `None` for a removal.
    pub content: Option<Content>,
}

/// One update of the base.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Identity(Side, Identity),
    /// Sets or removes the path's record, and ends its intent.
    Record(TreePath, Option<Record>),
    Intent(TreePath, Intent),
    /// Sets [`Base::withheld_peak`].
    WithheldPeak(Option<u32>),
    /// Replaces the path's record, and keeps its intent.
    Amend(TreePath, Record),
    Generation(Side, Generation),
    /// Sets or removes an entry of [`Base::checked_dirs`].
    Checked(Side, TreePath, Option<Version>),
}

/// The persistent state of a mirror. With an empty base, equal files are adopted and nothing is deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Base {
    identities: [Option<Identity>; 2],
    /// Boxed, because sorted insertion leaves the nodes of a B-tree half empty.
    records: SortedMap<TreePath, Box<Record>>,
    intents: SortedMap<TreePath, Intent>,
    files: usize,
    withheld_peak: Option<u32>,
    root: Option<Record>,
    generations: [Option<Generation>; 2],
    checked_dirs: [SortedMap<TreePath, Version>; 2],
}

impl Base {
    /// The number of files, links and directories.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether no path is recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// The version under which a side's file counts as unchanged.
    #[must_use]
    pub fn version(&self, side: Side, path: &TreePath) -> Option<Version> {
        self.records.get(path)?.sides[side].version
    }

    /// The stored form (docs/reference/format.md).
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let identities = Side::BOTH
            .into_iter()
            .filter_map(|side| Some(Change::Identity(side, self.identities[side]?)));
        let records = self
            .records
            .iter()
            .map(|(path, record)| Change::Record(path.clone(), Some(**record)));
        let intents = self
            .intents
            .iter()
            .map(|(path, intent)| Change::Intent(path.clone(), *intent));
        let peak = self
            .withheld_peak
            .map(|files| Change::WithheldPeak(Some(files)));
        let root = self
            .root
            .map(|it| Change::Record(TreePath::root(), Some(it)));
        let sides = Side::BOTH.into_iter().flat_map(|side| {
            let dirs = self.checked_dirs[side].iter();
            dirs.map(move |(dir, version)| Change::Checked(side, dir.clone(), Some(*version)))
                .chain(self.generations[side].map(|it| Change::Generation(side, it)))
        });
        format::encode(
            identities
                .chain(records)
                .chain(intents)
                .chain(peak)
                .chain(root)
                .chain(sides),
        )
    }

    /// Whether two results of [`Self::encode`] have one format version. If not, a journal should store the new one
    /// whole, so that an older release asks for an upgrade instead of reporting damage.
    #[must_use]
    pub fn is_same_format(old: &[u8], new: &[u8]) -> bool {
        old.get(..format::HEADER_BYTES) == new.get(..format::HEADER_BYTES)
    }

    /// Reads the result of [`Self::encode`], followed by any deltas. Returns `InvalidData` for any damage.
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let (base, length) = format::decode(bytes)?;
        if length == bytes.len() {
            Ok(base)
        } else {
            Err(format::damaged())
        }
    }

    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::Identity(side, identity) => self.identities[side] = Some(identity),
            Change::WithheldPeak(files) => self.withheld_peak = files,
            Change::Intent(path, intent) => {
                self.intents.insert(path, intent);
            }
            Change::Generation(side, generation) => self.generations[side] = Some(generation),
            Change::Checked(side, dir, Some(version)) => {
                self.checked_dirs[side].insert(dir, version);
            }
            Change::Checked(side, dir, None) => {
                self.checked_dirs[side].remove(&dir);
            }
            Change::Amend(path, record) => {
                let intent = self.intent(&path);
                self.apply(Change::Record(path.clone(), Some(record)));
                self.intents.extend(intent.map(|intent| (path, intent)));
            }
            Change::Record(path, new) if path.is_root() => self.root = new,
            Change::Record(path, new) => {
                self.intents.remove(&path);
                let old = match new {
                    Some(record) => self.records.insert(path, Box::new(record)),
                    None => self.records.remove(&path),
                };
                let files = |r: Option<Record>| {
                    usize::from(r.is_some_and(|r| r.content.kind != Kind::Directory))
                };
                self.files = self.files + files(new) - files(old.map(|it| *it));
            }
        }
    }

    pub(crate) fn identity(&self, side: Side) -> Option<Identity> {
        self.identities[side]
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (&TreePath, &Record)> {
        self.records.iter().map(|(path, record)| (path, &**record))
    }

    /// Unlike [`Self::records`], this includes the root.
    pub(crate) fn record(&self, path: &TreePath) -> Option<&Record> {
        if path.is_root() {
            self.root.as_ref()
        } else {
            self.records.get(path).map(Box::as_ref)
        }
    }

    pub(crate) fn generation(&self, side: Side) -> Option<Generation> {
        self.generations[side]
    }

    /// The version of each directory with twins when these were last distrusted.
    pub(crate) fn checked_dirs(&self, side: Side) -> &SortedMap<TreePath, Version> {
        &self.checked_dirs[side]
    }

    /// The changes that note a mount point at `top`.
    pub(crate) fn cover(&self, side: Side, top: &TreePath) -> Vec<Change> {
        let below = self.records.range(top.clone()..top.subtree_end());
        below
            .filter(|(_, record)| !record.sides[side].was_covered)
            .map(|(path, record)| {
                let mut record = **record;
                record.sides[side].was_covered = true;
                Change::Amend(path.clone(), record)
            })
            .collect()
    }

    pub(crate) fn intent(&self, path: &TreePath) -> Option<Intent> {
        self.intents.get(path).copied()
    }

    /// The number of files before a mass deletion whose remainder is withheld.
    pub(crate) fn withheld_peak(&self) -> Option<u32> {
        self.withheld_peak
    }

    /// The number of files and links.
    pub(crate) fn files(&self) -> usize {
        self.files
    }

    /// The children of `dir` with a record or intent at or below them. A child may appear twice.
    pub(crate) fn children(&self, dir: &TreePath) -> impl Iterator<Item = TreePath> {
        children(&self.records, dir).chain(children(&self.intents, dir))
    }
}

/// The children of `dir` with a key at or below them, at one lookup each.
pub(crate) fn children<V>(
    map: &SortedMap<TreePath, V>,
    dir: &TreePath,
) -> impl Iterator<Item = TreePath> {
    let after = move |bound: &TreePath| {
        let mut later = map.range((Bound::Excluded(bound), Bound::Unbounded));
        let (path, _) = later.next().filter(|(path, _)| path.starts_with(dir))?;
        dir.join(path.components().nth(dir.components().count())?)
            .ok()
    };
    std::iter::successors(after(dir), move |child| after(&child.subtree_end()))
}
