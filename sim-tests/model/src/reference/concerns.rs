//! The read and write sets of events, with which the search skips calls that cannot affect any other.
//!
//! The sets are over-approximated. Names are resolved in the current tree. An earlier call may have put another inode
//! there, so each inode's set includes the entries that point to it: any rename of the inode changes one of them.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Outcome, Reply};

use super::Tree;
use crate::history::Event;

/// A part of a tree.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// The target of a name in a directory.
    Entry(Ino, Name),
    /// All names of a directory.
    Names(Ino),
    /// An inode's link count, as far as its entries do not determine it.
    Links(Ino),
    /// The rest of an inode.
    Inode(Ino),
}

/// The parts that an event reads and changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Concerns {
    pub(crate) looks_at: BTreeSet<Part>,
    pub(crate) changes: BTreeSet<Part>,
}

/// A tree, with an index of the entries that point to each inode.
pub(crate) struct Places<'a> {
    tree: &'a Tree,
    holders: BTreeMap<Ino, Vec<Part>>,
}

impl<'a> Places<'a> {
    pub(crate) fn of(tree: &'a Tree) -> Self {
        let mut holders: BTreeMap<Ino, Vec<Part>> = BTreeMap::new();
        for dir in tree.nodes.those(|node| !node.entries.is_empty()) {
            for (name, ino) in &tree.nodes[&dir].entries {
                let entry = Part::Entry(dir, name.clone());
                holders.entry(*ino).or_default().push(entry);
            }
        }
        Self { tree, holders }
    }

    pub(crate) fn concerns(&self, event: &Event) -> Concerns {
        let mut found = Concerns::default();
        match &event.call {
            Call::GetAttr { ino }
            | Call::Revalidate { ino, .. }
            | Call::ReadLink { ino }
            | Call::OpenDir { ino }
            | Call::Read { ino, .. }
            | Call::Sync { ino, .. }
            | Call::GetXattr { ino, .. }
            | Call::ListXattr { ino }
            | Call::TestLock { ino, .. }
            | Call::Seek { ino, .. } => self.look_at(*ino, &mut found),
            Call::SetAttr { ino, .. }
            | Call::SetXattr { ino, .. }
            | Call::RemoveXattr { ino, .. } => {
                self.look_at(*ino, &mut found);
                found.changes.insert(Part::Inode(*ino));
                // A new inode inherits different attributes before and after this change.
                found.looks_at.insert(Part::Names(*ino));
            }
            Call::Open { ino, .. }
            | Call::Write { ino, .. }
            | Call::Allocate { ino, .. }
            | Call::Flush { ino, .. }
            | Call::Release { ino, .. }
            | Call::SetLock { ino, .. }
            | Call::Unlock { ino, .. } => {
                self.look_at(*ino, &mut found);
                found.changes.insert(Part::Inode(*ino));
            }
            Call::ReadDir {
                ino, cookie, limit, ..
            } => {
                self.look_at(*ino, &mut found);
                let shown = shown(event.ended.as_ref().map(|(_, outcome)| outcome));
                let is_part = shown.len() >= *limit as usize || *cookie != Cookie::START;
                match is_part {
                    true => found
                        .looks_at
                        .extend(shown.into_iter().map(|name| Part::Entry(*ino, name))),
                    false => drop(found.looks_at.insert(Part::Names(*ino))),
                }
            }
            Call::ReleaseDir { .. } | Call::StatFs => {}
            Call::Lookup { dir, name } => self.find(*dir, name, &mut found),
            Call::Unlink { dir, name } => self.change(*dir, name, &mut found),
            Call::Make { dir, name, .. } | Call::RemoveDir { dir, name, .. } => {
                self.change(*dir, name, &mut found);
                found.changes.insert(Part::Links(*dir));
            }
            Call::Create {
                dir, name, flags, ..
            } => {
                self.change(*dir, name, &mut found);
                if let Some(ino) = self.tree.named(*dir, name).filter(|_| flags.truncate) {
                    found.changes.insert(Part::Inode(ino));
                }
            }
            Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                ..
            } => {
                self.change(*dir, name, &mut found);
                self.change(*to_dir, to_name, &mut found);
                // The source may be a directory.
                found
                    .changes
                    .extend([Part::Links(*dir), Part::Links(*to_dir)]);
                // A directory cannot be moved below itself.
                self.look_above(*dir, &mut found);
                self.look_above(*to_dir, &mut found);
            }
            Call::Link {
                ino,
                to_dir,
                to_name,
            } => {
                self.change(*to_dir, to_name, &mut found);
                self.look_at(*ino, &mut found);
                found.changes.insert(Part::Links(*ino));
            }
        }
        if let Some((_, Ok(Reply::Attr(attr) | Reply::Created(attr, _)))) = &event.ended {
            self.look_at(attr.ino, &mut found);
        }
        found
    }

    /// Whether an event may see or change an inode.
    pub(crate) fn may_see(&self, event: &Event, ino: Ino) -> bool {
        matches!(event.call, Call::ReadDir { plus: true, .. })
            || self.concerns(event).looks_at.contains(&Part::Inode(ino))
    }

    fn look_at(&self, ino: Ino, found: &mut Concerns) {
        let inode = [Part::Inode(ino), Part::Links(ino)];
        found.looks_at.extend(inode);
        self.hold(ino, found);
    }

    /// Adds a dependency on an inode's existence and location.
    fn hold(&self, ino: Ino, found: &mut Concerns) {
        let holders = self.holders.get(&ino).into_iter().flatten();
        found.looks_at.extend(holders.cloned());
    }

    fn find(&self, dir: Ino, name: &Name, found: &mut Concerns) {
        self.hold(dir, found);
        found.looks_at.insert(Part::Entry(dir, name.clone()));
        if let Some(ino) = self.tree.named(dir, name) {
            self.look_at(ino, found);
            // The result may depend on whether the directory is empty.
            if self.tree.nodes[&ino].kind == FileKind::Directory {
                found.looks_at.insert(Part::Names(ino));
            }
        }
    }

    fn change(&self, dir: Ino, name: &Name, found: &mut Concerns) {
        self.find(dir, name, found);
        // A new inode inherits from its directory.
        found.looks_at.insert(Part::Inode(dir));
        let entry = Part::Entry(dir, name.clone());
        found.changes.extend([entry, Part::Names(dir)]);
    }

    fn look_above(&self, dir: Ino, found: &mut Concerns) {
        let mut at = dir;
        while let Some(node) = self.tree.nodes.get(&at) {
            self.hold(at, found);
            if node.parent == at {
                return;
            }
            at = node.parent;
        }
    }
}

fn shown(outcome: Option<&Outcome>) -> Vec<Name> {
    match outcome {
        Some(Ok(Reply::Entries(entries))) => {
            entries.iter().map(|entry| entry.name.clone()).collect()
        }
        _ => Vec::new(),
    }
}
