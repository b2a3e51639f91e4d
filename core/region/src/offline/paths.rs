//! Turns inode numbers into paths, for reports.

use alloc::format;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::codec;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::Ino;

use crate::entry::Entry;
use crate::spill::{Scratch, SpillMap};

/// One name for each directory, and for each inode of interest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Paths {
    roots: Vec<Ino>,
    labels: SortedMap<Ino, Name>,
    names: SortedMap<Ino, (Ino, Name)>,
}

impl Paths {
    /// Paths start at these directories.
    #[must_use]
    pub const fn new(roots: Vec<Ino>) -> Self {
        let names = SortedMap::new();
        Self {
            roots,
            labels: SortedMap::new(),
            names,
        }
    }

    /// Paths below `root` are shown as `LABEL:/path`.
    pub fn label_root(&mut self, root: Ino, label: &str) {
        self.labels.insert(root, format!("{label}:").into_bytes());
    }

    /// Remembers a stored entry if it names a directory or a `wanted` inode. Returns the inode if it is wanted.
    pub fn take(
        &mut self,
        key: &[u8],
        value: &[u8],
        wanted: impl Fn(Ino, FileKind) -> bool,
    ) -> Option<Ino> {
        let entry: Entry = super::decode(value).ok()?;
        let is_wanted = wanted(entry.child, entry.kind);
        if is_wanted || entry.kind == FileKind::Directory {
            self.insert(super::ino_in(key).ok()?, &entry);
        }
        is_wanted.then_some(entry.child)
    }

    fn insert(&mut self, dir: Ino, entry: &Entry) {
        self.names.insert(entry.child, (dir, entry.name.clone()));
    }

    /// The path of an inode. It starts with `<inode N>` if no name leads up from that ancestor.
    #[must_use]
    pub fn of(&self, ino: Ino) -> Vec<u8> {
        match self.prefix(ino) {
            root if root.is_empty() || self.labels.contains_key(&ino) => [&root[..], b"/"].concat(),
            path => path,
        }
    }

    fn prefix(&self, mut ino: Ino) -> Vec<u8> {
        let (mut parts, mut visited) = (Vec::new(), SortedSet::new());
        while let Some((dir, name)) = self.names.get(&ino).filter(|_| visited.insert(ino)) {
            parts.push(name.clone());
            ino = *dir;
        }
        parts.push(match self.labels.get(&ino) {
            Some(label) => label.clone(),
            None if self.roots.contains(&ino) => Vec::new(),
            None => format!("<inode {}>", ino.0).into_bytes(),
        });
        parts.reverse();
        parts.join(&b'/')
    }
}

/// One name for any number of inodes, in temporary files. Every method that returns a `Result` fails if such a file does.
pub struct PathIndex {
    /// The roots, and the ancestors of the inodes that were looked up.
    loaded: Paths,
    names: SpillMap,
}

impl PathIndex {
    /// Paths start at the roots that `roots` has.
    #[must_use]
    pub fn new(roots: Paths, scratch: &Scratch) -> Self {
        Self {
            loaded: roots,
            names: SpillMap::new(scratch),
        }
    }

    /// Sets the name of an entry's child.
    pub fn insert(&mut self, dir: Ino, entry: &Entry) -> Result<(), KvError> {
        let value = codec::encode(&(dir, &entry.name));
        self.names.insert(&entry.child.0.to_be_bytes(), &value)
    }

    /// The paths of these inodes.
    pub fn into_paths(mut self, inodes: &[Ino]) -> Result<Paths, KvError> {
        self.compact()?;
        inodes.iter().try_for_each(|ino| self.load(*ino))?;
        Ok(self.loaded)
    }

    pub(super) fn compact(&mut self) -> Result<(), KvError> {
        self.names.compact()
    }

    pub(super) fn contains(&self, ino: Ino) -> Result<bool, KvError> {
        self.names.contains(&ino.0.to_be_bytes())
    }

    pub(super) fn of(&mut self, ino: Ino) -> Result<Vec<u8>, KvError> {
        self.loaded.names.clear();
        self.load(ino)?;
        Ok(self.loaded.of(ino))
    }

    pub(super) fn of_entry(&mut self, dir: Ino, name: &[u8]) -> Result<Vec<u8>, KvError> {
        self.loaded.names.clear();
        self.load(dir)?;
        Ok([&self.loaded.prefix(dir)[..], b"/", name].concat())
    }

    fn load(&mut self, mut ino: Ino) -> Result<(), KvError> {
        while !self.loaded.names.contains_key(&ino)
            && let Some(value) = self.names.get(&ino.0.to_be_bytes())?
        {
            let (dir, name): (Ino, Name) = codec::decode("name", &value)?;
            self.loaded.names.insert(ino, (dir, name));
            ino = dir;
        }
        Ok(())
    }
}
