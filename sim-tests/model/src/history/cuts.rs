//! Records which directories were split inside their bucket, where and when (P4).
//!
//! A call is checked as several steps only if several regions may have taken part in it.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::attr::Name;
use polyfs_schema::place::{Ino, NameHash, Place, Salt};
use polyfs_schema::vfs::Call;

use super::Event;

/// Each directory's salt and split boundaries, each with the step after which it appeared.
#[derive(Clone, Debug, Default)]
pub(super) struct Cuts(BTreeMap<Ino, (Salt, Vec<(Place, u64)>)>);

/// The split boundaries of directories when a call ended.
pub(super) struct Layout<'a> {
    cuts: &'a Cuts,
    step: u64,
    events: &'a [Event],
}

impl Cuts {
    pub(super) fn add(&mut self, dir: Ino, salt: Salt, at: Place, step: u64) {
        let (_, cuts) = self.0.entry(dir).or_insert((salt, Vec::new()));
        cuts.push((at, step));
    }

    /// The boundaries at a step of the history that has these events.
    pub(super) const fn at<'a>(&'a self, step: u64, events: &'a [Event]) -> Layout<'a> {
        Layout {
            cuts: self,
            step,
            events,
        }
    }
}

impl Layout<'_> {
    fn cuts_of(&self, dir: Ino) -> impl Iterator<Item = Place> {
        let cuts = self.cuts.0.get(&dir).into_iter().flat_map(|(_, cuts)| cuts);
        cuts.filter(|(_, step)| *step < self.step)
            .map(|(at, _)| *at)
    }

    pub(super) fn is_cut(&self, dir: Ino) -> bool {
        self.cuts_of(dir).next().is_some()
    }

    /// Whether a name's inode may live in another region than the name.
    pub(super) fn is_elsewhere(&self, dir: Ino, name: &Name, ino: Ino) -> bool {
        let apart = |(salt, _): &(Salt, _)| {
            let place = NameHash::of(*salt, name).place(dir);
            self.cuts_of(dir)
                .any(|at| (place < at) != (ino.place() < at))
        };
        dir.bucket() != ino.bucket() || self.cuts.0.get(&dir).is_some_and(apart)
    }

    /// All names that any call has tried to create in a directory.
    pub(super) fn names(&self, of: Ino) -> BTreeSet<&Name> {
        let begun = self.events.iter().filter(|event| event.invoked < self.step);
        let given = begun.filter_map(|event| match &event.call {
            Call::Make { dir, name, .. }
            | Call::Create { dir, name, .. }
            | Call::Link {
                to_dir: dir,
                to_name: name,
                ..
            }
            | Call::Rename {
                to_dir: dir,
                to_name: name,
                ..
            } => (*dir == of).then_some(name),
            _ => None,
        });
        given.collect()
    }
}
