//! The directory tree in memory, and which of its entries are uncommitted.

use std::io::{self, ErrorKind};

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_mirror::TreePath;

use crate::record::{Kind, Node, Record};

#[derive(Default)]
pub(crate) struct Tree {
    /// Sorted by depth first, so that the entries of a directory are adjacent.
    nodes: SortedMap<(usize, TreePath), Node>,
    changed: SortedSet<TreePath>,
    encoded_bytes: u64,
}

fn key(path: &TreePath) -> (usize, TreePath) {
    (path.components().count(), path.clone())
}

/// An upper estimate of an entry's size in a manifest, with its share of one base.
fn encoded_bytes(path: &TreePath, node: &Node) -> u64 {
    (400 + 3 * path.as_bytes().len() + 60 * node.chunks.len()) as u64
}

/// The path that `path`, which is at or below `from`, has after `from` is renamed to `to`.
pub(crate) fn rebase(path: &TreePath, from: &TreePath, to: &TreePath) -> io::Result<TreePath> {
    TreePath::new([to.as_bytes(), &path.as_bytes()[from.as_bytes().len()..]].concat())
}

impl Tree {
    pub(crate) fn get(&self, path: &TreePath) -> io::Result<&Node> {
        self.nodes.get(&key(path)).ok_or(ErrorKind::NotFound.into())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&TreePath, &Node)> {
        self.nodes.iter().map(|((_, path), node)| (path, node))
    }

    pub(crate) fn children(&self, dir: &TreePath) -> impl Iterator<Item = (&TreePath, &Node)> {
        let depth = dir.components().count() + 1;
        self.nodes
            .range((depth, dir.clone())..)
            .take_while(move |(key, _)| key.0 == depth && key.1.starts_with(dir))
            .map(|((_, path), node)| (path, node))
    }

    /// Sets or removes an entry without any check, and returns the old one.
    pub(crate) fn set(&mut self, path: &TreePath, node: Option<Node>) -> Option<Node> {
        self.changed.insert(path.clone());
        let old = match node {
            Some(node) => {
                self.encoded_bytes += encoded_bytes(path, &node);
                self.nodes.insert(key(path), node)
            }
            None => self.nodes.remove(&key(path)),
        };
        old.inspect(|old| self.encoded_bytes -= encoded_bytes(path, old))
    }

    pub(crate) fn update(
        &mut self,
        path: &TreePath,
        change: impl FnOnce(&mut Node),
    ) -> io::Result<()> {
        let mut node = self.get(path)?.clone();
        change(&mut node);
        self.set(path, Some(node));
        Ok(())
    }

    pub(crate) fn check_directory(&self, path: &TreePath) -> io::Result<()> {
        match self.get(path)?.kind {
            Kind::Directory => Ok(()),
            _ => Err(ErrorKind::NotADirectory.into()),
        }
    }

    /// Checks that an entry of this kind can be put at `path`, by the rules of rename(2).
    pub(crate) fn check_target(
        &self,
        path: &TreePath,
        kind: Kind,
        replace: bool,
    ) -> io::Result<()> {
        self.check_directory(&path.parent().ok_or(ErrorKind::AlreadyExists)?)?;
        match self.get(path) {
            Err(_) => Ok(()),
            Ok(_) if replace => self.check_removal(path, kind == Kind::Directory),
            Ok(_) => Err(ErrorKind::AlreadyExists.into()),
        }
    }

    fn check_removal(&self, path: &TreePath, directory: bool) -> io::Result<()> {
        let error = match (self.get(path)?.kind == Kind::Directory, directory) {
            (true, false) => ErrorKind::IsADirectory,
            (false, true) => ErrorKind::NotADirectory,
            _ if path.is_root() => ErrorKind::InvalidInput,
            _ if self.children(path).next().is_some() => ErrorKind::DirectoryNotEmpty,
            _ => return Ok(()),
        };
        Err(error.into())
    }

    pub(crate) fn remove(&mut self, path: &TreePath, directory: bool) -> io::Result<Option<Node>> {
        self.check_removal(path, directory)?;
        Ok(self.set(path, None))
    }

    /// Moves an entry with its descendants, and returns the entry that it replaces.
    pub(crate) fn rename(
        &mut self,
        from: &TreePath,
        to: &TreePath,
        replace: bool,
    ) -> io::Result<Option<Node>> {
        if to.starts_with(from) {
            return Err(ErrorKind::InvalidInput.into());
        }
        self.check_target(to, self.get(from)?.kind, replace)?;
        let (mut moves, mut unvisited) = (Vec::new(), vec![from]);
        while let Some(path) = unvisited.pop() {
            moves.push((path.clone(), rebase(path, from, to)?));
            unvisited.extend(self.children(path).map(|(child, _)| child));
        }
        let replaced = self.set(to, None);
        for (old, new) in moves {
            let node = self.set(&old, None);
            self.set(&new, node);
        }
        Ok(replaced)
    }

    pub(crate) fn encoded_bytes(&self) -> u64 {
        self.encoded_bytes
    }

    pub(crate) fn is_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = Record> {
        self.changed
            .iter()
            .map(|path| Record::Entry(path.clone(), self.get(path).ok().cloned()))
    }

    pub(crate) fn committed(&mut self) {
        self.changed.clear();
    }
}
