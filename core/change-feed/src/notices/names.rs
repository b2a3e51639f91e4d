//! The names of a volume's inodes, in bounded memory.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::feed::Link;
use polyfs_schema::place::Ino;

/// Beyond this many names, only directories are added, up to twice as many.
pub const NAMES_MAX: usize = 1_000_000;
/// A longer chain of parents is a cycle, from a move that is half logged.
const DEPTH_MAX: usize = 4096;

/// Each inode's directory entries.
#[derive(Debug, Default)]
pub struct Names {
    /// By inode, directory and name.
    links: SortedMap<(Ino, Ino, Name), FileKind>,
    is_incomplete: bool,
}

fn to_link(((child, dir, name), kind): (&(Ino, Ino, Name), &FileKind)) -> Link {
    Link {
        dir: *dir,
        name: name.clone(),
        child: *child,
        kind: *kind,
    }
}

fn key(link: &Link) -> (Ino, Ino, Name) {
    (link.child, link.dir, link.name.clone())
}

impl Names {
    pub(super) fn insert(&mut self, link: &Link) {
        let limit = NAMES_MAX * (1 + usize::from(link.kind == FileKind::Directory));
        if self.links.len() < limit {
            self.links.insert(key(link), link.kind);
        } else {
            self.is_incomplete = true;
        }
    }

    pub(super) fn remove(&mut self, link: &Link) {
        self.links.remove(&key(link));
    }

    pub(super) fn contains(&self, link: &Link) -> bool {
        self.links.contains_key(&key(link))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Link> {
        self.links.iter().map(to_link)
    }

    /// Whether names were left out, because the volume has too many.
    #[must_use]
    pub const fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// The entries that name an inode.
    pub fn of(&self, ino: Ino) -> impl Iterator<Item = Link> {
        let from = self.links.range((ino, Ino(0), Name::new())..);
        from.take_while(move |(key, _)| key.0 == ino).map(to_link)
    }

    /// The names that lead from `root` to a directory, unless it lies outside.
    #[must_use]
    pub fn path(&self, root: Ino, mut dir: Ino) -> Option<Vec<Name>> {
        let mut path = Vec::new();
        while dir != root {
            let link = self.of(dir).next().filter(|_| path.len() < DEPTH_MAX)?;
            path.push(link.name);
            dir = link.dir;
        }
        path.reverse();
        Some(path)
    }
}
