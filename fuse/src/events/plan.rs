//! Turns a notice into the steps that raise its events, for the inodes that the kernel holds.

use polyfs_change_feed::notices::{Kernel as _, Names, Notice, Touch};
use polyfs_schema::attr::FileKind;
use polyfs_schema::feed::Link;
use polyfs_schema::place::Ino;

use super::Events;
use super::replay::{Entry, Step};

/// The most names of one file that get its events.
const LINKS_MAX: usize = 32;

pub(super) struct Planner<'a> {
    pub(super) events: &'a Events,
    pub(super) names: &'a Names,
}

impl Planner<'_> {
    /// The entry of a link, if its directory is in the mounted tree.
    fn entry(&self, link: &Link) -> Option<Entry> {
        let numbers = self.events.numbers;
        Some(Entry {
            dir: numbers.number(link.dir),
            path: self.names.path(numbers.root, link.dir).ok()?,
            name: link.name.clone(),
        })
    }

    /// Likewise, if a program may watch that directory.
    fn watched(&self, link: &Link) -> Option<Entry> {
        self.events.holds(link.dir).then(|| self.entry(link))?
    }

    pub(super) fn steps(&self, notice: &Notice) -> Vec<Step> {
        let number = |link: &Link| self.events.numbers.number(link.child);
        let if_held = |link: &Link, step| self.events.holds(link.child).then_some(step);
        // Only a directory has one name.
        let current = |link: &Link| {
            let is_directory = link.kind == FileKind::Directory;
            is_directory.then(|| self.names.of(link.child).next())?
        };
        let unlink_self = |link: &Link| match current(link) {
            Some(new) => if_held(
                link,
                Step::Touch(Some(self.entry(&new)?), Touch::Attributes),
            ),
            None => if_held(link, Step::UnlinkSelf(number(link), link.kind)),
        };
        let steps = match notice {
            Notice::Created(link) => [
                self.watched(link).map(|it| Step::Create(it, link.kind)),
                None,
            ],
            Notice::Deleted(link) => [
                self.watched(link).map(|it| Step::Delete(it, link.kind)),
                unlink_self(link),
            ],
            Notice::Displaced(link) => [unlink_self(link), None],
            Notice::Moved(from, to) => {
                if let Some(latest) = current(from)
                    && self.events.holds(from.child)
                    && let Some((old, new)) = self.entry(from).zip(self.entry(&latest))
                {
                    // It goes straight to its latest name. At an earlier one, a lookup would detach the mounts in it.
                    return vec![match latest == *from {
                        true => Step::Touch(Some(new), Touch::Attributes),
                        false => Step::MoveDirectory(old, new, number(from)),
                    }];
                }
                let (old, new) = (self.watched(from), self.watched(to));
                let moved =
                    (old.is_some() || new.is_some()).then_some(Step::Move(old, new, from.kind));
                [
                    moved,
                    if_held(from, Step::MoveSelf(number(from), from.kind))
                        .filter(|_| from.kind != FileKind::Directory),
                ]
            }
            Notice::Touched(ino, kind, how) => return self.touches(*ino, *kind, *how),
        };
        steps.into_iter().flatten().collect()
    }

    fn touches(&self, ino: Ino, kind: FileKind, how: Touch) -> Vec<Step> {
        if ino == self.events.numbers.root {
            return vec![Step::Touch(None, how)];
        }
        let (is_held, is_directory) = (self.events.holds(ino), kind == FileKind::Directory);
        let entries = self
            .names
            .of(ino)
            .filter_map(|link| match is_held && is_directory {
                true => self.entry(&link),
                false => self.watched(&link),
            });
        let touches = entries.map(|it| Step::Touch(Some(it), how));
        let mut steps = Vec::from_iter(touches.take(LINKS_MAX));
        if steps.is_empty() && is_held && !is_directory {
            steps.push(Step::TouchSelf(self.events.numbers.number(ino), kind, how));
        }
        steps
    }
}
