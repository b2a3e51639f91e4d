//! Turns inode numbers into paths, for reports.

use alloc::format;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::place::Ino;

use crate::entry::Entry;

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

    pub(super) fn insert(&mut self, dir: Ino, entry: &Entry) {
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

    pub(super) fn of_entry(&self, dir: Ino, name: &[u8]) -> Vec<u8> {
        [&self.prefix(dir)[..], b"/", name].concat()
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
