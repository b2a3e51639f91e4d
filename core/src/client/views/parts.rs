//! Views of the parts of a directory that is cut (P4): who fills it is shown one part anew with each answer, and has the
//! others still.
//!
//! Owns which parts a change concerns. This mount's map may be behind, so its changes name cells that *include* those of the
//! region which carries them out, and concern every part that overlaps them.

use alloc::vec::Vec;
use core::ops::RangeInclusive;

use super::{Item, Views, What};
use crate::attr::{Attr, DirPart, FileKind};
use crate::client::Client;
use crate::client::port::MessageId;
use crate::client::questions::Route;
use crate::place::{Ino, Places};
use crate::time::Instant;

/// Before and behind all ranges of cells.
const FIRST: Places = Places { start: 0, end: 0 };
const LAST: Places = Places {
    start: u32::MAX,
    end: u32::MAX,
};

const fn all_of(dir: Ino) -> RangeInclusive<(Ino, Places)> {
    (dir, FIRST)..=(dir, LAST)
}

impl Views {
    /// A directory's part in exactly these cells, if it is known.
    pub(in super::super) fn part(&self, dir: Ino, cells: Places, now: Instant) -> Option<DirPart> {
        self.known(self.parts.get(&(dir, cells))?, now).copied()
    }

    /// An inode's attributes, if they are known; over its parts in these cells, if it is `cut`.
    pub(super) fn over_parts(&self, ino: Ino, cut: &[Places], now: Instant) -> Option<Attr> {
        let attr = self.attr(ino, now)?.clone();
        if cut.is_empty() {
            return Some(attr);
        }
        let parts: Option<Vec<DirPart>> = cut
            .iter()
            .map(|cells| self.part(ino, *cells, now))
            .collect();
        Some(attr.over(&parts?))
    }

    pub(super) fn learn_part(&mut self, part: DirPart, route: &Route, age: u64) {
        let (dir, cells) = (part.dir, part.places);
        let mut aside = self
            .aside
            .range(What::Part(dir, FIRST)..=What::Part(dir, LAST));
        let changes = aside.any(
            |(what, _)| matches!(what, What::Part(_, other) if other.overlap(cells).is_some()),
        );
        if !changes && self.teaches(&What::Part(dir, cells), route.message) {
            self.part_item(dir, cells).learn(part, route, age);
        }
    }

    pub(super) fn part_item(&mut self, dir: Ino, cells: Places) -> &mut Item<DirPart> {
        self.parts.entry((dir, cells)).or_insert_with(|| {
            self.order.push_back(What::Part(dir, cells));
            Item::unknown(MessageId(0))
        })
    }

    /// Up to which message answers teach nothing of these cells.
    pub(super) fn part_changed(&self, dir: Ino, cells: Places) -> Option<MessageId> {
        let parts = self.parts.range(all_of(dir));
        let parts = parts.filter(|((_, other), _)| other.overlap(cells).is_some());
        parts.map(|(_, item)| item.after).max()
    }

    /// A change of this mount's begins in these cells.
    pub(super) fn set_parts_aside(&mut self, dir: Ino, cells: Places) {
        self.kept.drop(dir);
        for ((_, other), item) in self.parts.range_mut(all_of(dir)) {
            if other.overlap(cells).is_some() {
                item.value = None;
            }
        }
    }

    /// Forgets all parts of a directory; up to which message answers taught nothing of one of them.
    pub(super) fn forget_parts(&mut self, dir: Ino) -> Option<MessageId> {
        let gone = self.parts.extract_if(all_of(dir), |_, _| true);
        gone.map(|(_, item)| item.after).max()
    }
}

impl Client {
    /// Whether these attributes tell of no more than a part of their directory.
    pub(in super::super) fn is_partial(&self, attr: &Attr) -> bool {
        attr.kind == FileKind::Directory && attr.nlink > 0 && self.regions.is_cut(attr.ino)
    }
}
