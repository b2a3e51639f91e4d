//! What of a tree an event looks at, and what it changes: so that a search tries no calls that can't matter to anybody.
//!
//! Owns the table. Errs to the side of more. What a name stands for is looked up in the tree; that an earlier call may have
//! put something else there is taken care of by naming, with each inode, the entries that hold it: whoever moves it changes
//! one of them.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Outcome, Reply};

use super::Tree;
use crate::history::Event;

/// A part of a tree.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// What a name in a directory stands for.
    Entry(Ino, Name),
    /// All names of a directory.
    Names(Ino),
    /// How many links an inode has, as far as that is not told by the entries that hold it.
    Links(Ino),
    /// The rest of an inode.
    Inode(Ino),
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub(crate) struct Concerns {
    pub(crate) looks_at: BTreeSet<Part>,
    pub(crate) changes: BTreeSet<Part>,
}

/// A tree, and where its inodes are.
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
                // What is made in a directory inherits one thing before this, and another after.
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
                // What is moved may be a directory.
                found
                    .changes
                    .extend([Part::Links(*dir), Part::Links(*to_dir)]);
                // Nothing can be moved below itself.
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

    /// Whether it is there, and where.
    fn hold(&self, ino: Ino, found: &mut Concerns) {
        let holders = self.holders.get(&ino).into_iter().flatten();
        found.looks_at.extend(holders.cloned());
    }

    fn find(&self, dir: Ino, name: &Name, found: &mut Concerns) {
        self.hold(dir, found);
        found.looks_at.insert(Part::Entry(dir, name.clone()));
        if let Some(ino) = self.tree.named(dir, name) {
            self.look_at(ino, found);
            // Whether it is empty.
            if self.tree.nodes[&ino].kind == FileKind::Directory {
                found.looks_at.insert(Part::Names(ino));
            }
        }
    }

    fn change(&self, dir: Ino, name: &Name, found: &mut Concerns) {
        self.find(dir, name, found);
        // What is made inherits of its directory.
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
