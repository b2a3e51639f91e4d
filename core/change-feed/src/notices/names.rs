//! A bounded cache of the names that recent events have needed.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::feed::Link;
use polyfs_schema::place::Ino;

/// A longer chain of parents is a cycle, from a move that is half logged.
const DEPTH_MAX: usize = 4096;

/// How a name became known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Log,
    Scan,
}

/// Some directory entries of some inodes.
#[derive(Debug, Default)]
pub struct Names {
    /// By inode, directory and name.
    links: SortedMap<(Ino, Ino, Name), (FileKind, Source)>,
}

fn to_link(((child, dir, name), (kind, _)): (&(Ino, Ino, Name), &(FileKind, Source))) -> Link {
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
    pub(super) fn insert(&mut self, link: &Link, source: Source) {
        if source == Source::Log || !self.links.contains_key(&key(link)) {
            self.links.insert(key(link), (link.kind, source));
        }
    }

    pub(super) fn remove(&mut self, link: &Link) {
        self.links.remove(&key(link));
    }

    pub(super) fn len(&self) -> usize {
        self.links.len()
    }

    /// The inode and directory of each entry that came from the log.
    pub(super) fn unscanned(&self) -> impl Iterator<Item = (Ino, Ino)> {
        let logged = self.links.iter().filter(|(_, it)| it.1 == Source::Log);
        logged.map(|((child, dir, _), _)| (*child, *dir))
    }

    /// The known entries that name an inode.
    pub fn of(&self, ino: Ino) -> impl Iterator<Item = Link> {
        let from = self.links.range((ino, Ino(0), Name::new())..);
        from.take_while(move |(key, _)| key.0 == ino).map(to_link)
    }

    /// The names that lead from `root` to a directory.
    ///
    /// # Errors
    /// The directory at which the known names end, which for a directory outside `root` is the volume's root.
    pub fn path(&self, root: Ino, mut dir: Ino) -> Result<Vec<Name>, Ino> {
        let mut path = Vec::new();
        while dir != root {
            let link = self.of(dir).next().filter(|_| path.len() < DEPTH_MAX);
            let link = link.ok_or(dir)?;
            path.push(link.name);
            dir = link.dir;
        }
        path.reverse();
        Ok(path)
    }
}
