//! A workload that builds small trees and walks them as `rm -r` does, so that mounts lease and list directories ahead.

use std::collections::VecDeque;

use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, DirEntry, Outcome, Reply};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::calls;

/// One sequential program that never ends. Give each call's outcome to [`Sweep::learn`] before asking for the next.
#[derive(Debug)]
pub(crate) struct Sweep {
    root: Ino,
    random: ChaCha8Rng,
    planned: VecDeque<Call>,
    /// The top of the tree that it built last.
    top: Option<Ino>,
    /// The current walk changes the directories that it enters.
    changes: bool,
}

impl Sweep {
    pub(crate) fn new(root: Ino, seed: u64) -> Self {
        Self {
            root,
            random: ChaCha8Rng::seed_from_u64(seed),
            planned: VecDeque::new(),
            top: None,
            changes: false,
        }
    }

    pub(crate) fn next_call(&mut self) -> Call {
        if let Some(call) = self.planned.pop_front() {
            return call;
        }
        self.changes = self.random.random_ratio(4, 5);
        match (self.top, self.random.random_range(0..8)) {
            (None, _) | (_, 0) => self.make(self.root, FileKind::Directory),
            (_, 1..4) => calls::list(self.root),
            (Some(top), _) => calls::list(top),
        }
    }

    fn make(&mut self, dir: Ino, kind: FileKind) -> Call {
        let name: Name = format!("{:010x}", self.random.random::<u64>() >> 24).into_bytes();
        Call::Make {
            dir,
            name,
            new: calls::inode(kind),
        }
    }

    /// Plans the calls that follow from an outcome. They precede those planned earlier.
    pub(crate) fn learn(&mut self, call: &Call, outcome: &Outcome) {
        let next = match (call, outcome) {
            (Call::Make { dir, .. }, Ok(Reply::Attr(attr))) if *dir == self.root => {
                self.top = Some(attr.ino);
                let kinds = [FileKind::Directory, FileKind::Symlink].repeat(7);
                kinds
                    .into_iter()
                    .map(|kind| self.make(attr.ino, kind))
                    .collect()
            }
            (Call::Make { .. }, Ok(Reply::Attr(attr))) if attr.kind == FileKind::Directory => {
                vec![self.make(attr.ino, FileKind::Symlink)]
            }
            (&Call::ReadDir { ino, .. }, Ok(Reply::Entries(entries))) => {
                let named = entries.partition_point(|it| it.cookie <= Cookie::DOT_DOT);
                self.visit(ino, &entries[named..])
            }
            (Call::ReadDir { .. }, Err(_)) => {
                self.top = None;
                Vec::new()
            }
            _ => Vec::new(),
        };
        for call in next.into_iter().rev() {
            self.planned.push_front(call);
        }
    }

    fn visit(&mut self, dir: Ino, entries: &[DirEntry]) -> Vec<Call> {
        if dir == self.root {
            return Vec::from_iter(
                entries
                    .choose(&mut self.random)
                    .map(|it| calls::list(it.ino)),
            );
        }
        let is_leaf = entries.iter().all(|it| it.kind != FileKind::Directory);
        let mut next = Vec::new();
        for DirEntry {
            name, ino, kind, ..
        } in entries.iter().cloned()
        {
            if kind == FileKind::Directory {
                next.push(calls::list(ino));
                continue;
            }
            next.push(Call::Lookup {
                dir,
                name: name.clone(),
            });
            if self.changes && is_leaf {
                next.push(Call::Unlink { dir, name });
            }
        }
        if self.changes && is_leaf && (entries.is_empty() || self.random.random()) {
            next.push(self.make(dir, FileKind::Symlink));
        }
        next
    }
}
