//! A mount's inode numbers. They are not stored, and never reused.

use std::io::{self, ErrorKind};

use polyfs_collections::SortedMap;
use polyfs_mirror::TreePath;

use crate::tree::rebase;

/// An inode number. The root's is 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ino(pub u64);

#[derive(Default)]
pub(crate) struct Inodes {
    numbers: SortedMap<TreePath, Ino>,
    paths: SortedMap<Ino, TreePath>,
    last: u64,
}

impl Inodes {
    /// The number of an existing entry, assigned at its first use.
    pub(crate) fn number(&mut self, path: &TreePath) -> Ino {
        *self.numbers.entry(path.clone()).or_insert_with(|| {
            self.last += 1;
            self.paths.insert(Ino(self.last), path.clone());
            Ino(self.last)
        })
    }

    pub(crate) fn path(&self, ino: Ino) -> io::Result<&TreePath> {
        self.paths.get(&ino).ok_or(ErrorKind::NotFound.into())
    }

    pub(crate) fn unlink(&mut self, path: &TreePath) -> Option<Ino> {
        self.numbers
            .remove(path)
            .inspect(|ino| drop(self.paths.remove(ino)))
    }

    pub(crate) fn rename(&mut self, from: &TreePath, to: &TreePath) -> io::Result<()> {
        let moved = self
            .numbers
            .range(from..)
            .take_while(|(path, _)| path.starts_with(from));
        for (old, ino) in moved
            .map(|(path, &ino)| (path.clone(), ino))
            .collect::<Vec<_>>()
        {
            let new = rebase(&old, from, to)?;
            self.numbers.remove(&old);
            self.numbers.insert(new.clone(), ino);
            self.paths.insert(ino, new);
        }
        Ok(())
    }
}
