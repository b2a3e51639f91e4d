//! This mount's own changes: what they concern is unknown from before they are sent until they are answered.
//!
//! Owns which items an operation concerns. The region recalls their views from everybody else, and from this mount what is
//! not named here: the inode under a name may be another one than this mount thinks.

use alloc::vec::Vec;

use super::{Item, Views, What};
use crate::attr::{FileKind, Name};
use crate::client::Client;
use crate::client::port::MessageId;
use crate::place::{Ino, NameHash, Salt};
use crate::request::{Aside, MetaOp};

impl Views {
    /// A change begins: what it concerns is known no more.
    pub(in super::super) fn set_aside(&mut self, whats: &[What]) {
        for what in whats {
            *self.aside.entry(what.clone()).or_default() += 1;
            match what {
                What::Attr(ino) => {
                    self.kept.drop(*ino);
                    if let Some(item) = self.attrs.get_mut(ino) {
                        item.value = None;
                    }
                }
                What::Part(dir, cells) => self.set_parts_aside(*dir, *cells),
                What::Name(dir, name) => {
                    if let Some(item) = self.names.get_mut(&(*dir, name.clone())) {
                        item.value = None;
                    }
                }
            }
        }
    }

    /// A change has ended: what its own answer shows may be learnt now ...
    pub(in super::super) fn take_back(&mut self, whats: &[What]) {
        for what in whats {
            if let Some(count) = self.aside.get_mut(what) {
                *count -= 1;
                if *count == 0 {
                    self.aside.remove(what);
                }
            }
        }
    }

    /// ... and then nothing that was asked before, up to this message.
    pub(in super::super) fn changed(&mut self, whats: &[What], last: MessageId) {
        for what in whats {
            let is_new = match what {
                What::Attr(ino) => {
                    let is_new = !self.attrs.contains_key(ino);
                    let item = self.attrs.entry(*ino).or_insert(Item::unknown(last));
                    item.after = item.after.max(last);
                    is_new
                }
                What::Part(dir, cells) => {
                    let item = self.part_item(*dir, *cells);
                    item.after = item.after.max(last);
                    false
                }
                What::Name(dir, name) => {
                    let key = (*dir, name.clone());
                    let is_new = !self.names.contains_key(&key);
                    let item = self.names.entry(key).or_insert(Item::unknown(last));
                    item.after = item.after.max(last);
                    is_new
                }
            };
            if is_new {
                self.order.push_back(what.clone());
            }
        }
        self.bound();
    }

    /// What a request says of this mount's views; `whats` is what its own change concerns.
    pub(in super::super) fn aside(&self, whats: &[What]) -> Aside {
        let inos = whats.iter().filter_map(|what| match what {
            What::Attr(ino) | What::Part(ino, _) => Some(*ino),
            What::Name(..) => None,
        });
        let mut inos: Vec<Ino> = inos.collect();
        inos.sort_unstable();
        inos.dedup();
        Aside {
            generation: self.generation,
            inos,
        }
    }
}

impl Client {
    /// What an operation concerns, as far as this mount can tell.
    pub(in super::super) fn concerns(&self, op: &MetaOp) -> Vec<What> {
        let mut whats = match op {
            MetaOp::Make {
                dir,
                salt,
                name,
                new,
                ..
            } => self.of_name((*dir, *salt, name), new.kind == FileKind::Directory),
            MetaOp::Unlink { dir, salt, name }
            | MetaOp::RemoveDir {
                dir, salt, name, ..
            } => {
                let seen = self.views.name(*dir, name, self.now.mono);
                let seen = seen.or_else(|| self.caches.name(*dir, name)).flatten();
                let counts = matches!(op, MetaOp::RemoveDir { .. });
                let mut whats = self.of_name((*dir, *salt, name), counts);
                whats.extend(seen.map(|seen| What::Attr(seen.ino)));
                whats
            }
            MetaOp::Rename {
                dir,
                salt,
                name,
                source,
                to_dir,
                to_salt,
                to_name,
                target,
                ..
            } => {
                let moved = target.iter().chain([source]);
                let counts = moved.clone().any(|seen| seen.kind == FileKind::Directory);
                let mut whats = self.of_name((*dir, *salt, name), counts);
                whats.extend(self.of_name((*to_dir, *to_salt, to_name), counts));
                whats.extend(moved.map(|seen| What::Attr(seen.ino)));
                whats
            }
            MetaOp::Link {
                dir,
                salt,
                name,
                target,
            } => {
                let mut whats = self.of_name((*dir, *salt, name), false);
                whats.push(What::Attr(target.ino));
                whats
            }
            // Of a directory the fragment beside its inode changes with it.
            MetaOp::SetAttr { ino, .. }
                if self
                    .caches
                    .kind(*ino)
                    .is_none_or(|kind| kind == FileKind::Directory) =>
            {
                let cells = self.regions.part_at(ino.place());
                alloc::vec![What::Attr(*ino), What::Part(*ino, cells)]
            }
            MetaOp::SetAttr { ino, .. }
            | MetaOp::SetXattr { ino, .. }
            | MetaOp::RemoveXattr { ino, .. }
            | MetaOp::Content { ino, .. } => alloc::vec![What::Attr(*ino)],
            MetaOp::Reserve { .. }
            | MetaOp::SetLock { .. }
            | MetaOp::Unlock { .. }
            | MetaOp::ReturnLocks { .. }
            | MetaOp::NotOpen { .. }
            | MetaOp::Reclaimed { .. }
            | MetaOp::Takeover { .. }
            | MetaOp::AdmitSession { .. }
            | MetaOp::EndSession { .. } => Vec::new(),
        };
        whats.sort_unstable();
        whats.dedup();
        whats
    }

    /// What the change of a name concerns of its directory. The attributes that the inode's region shows stay as they are when
    /// the name is in another, unless the change `counts` subdirectories.
    fn of_name(&self, (dir, salt, name): (Ino, Salt, &Name), counts: bool) -> Vec<What> {
        let cells = self.regions.part_at(NameHash::of(salt, name).place(dir));
        let mut whats = alloc::vec![What::Name(dir, name.clone()), What::Part(dir, cells)];
        if counts || cells.contains(dir.place()) {
            whats.push(What::Attr(dir));
        }
        whats
    }
}
