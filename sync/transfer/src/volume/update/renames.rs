//! Finds the renames within one directory, as of rotated logs, so that their data is not copied again.

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::clone::EntryImage;

/// How a directory gets from its old names to its new ones, in the order of the fields.
#[derive(Default)]
pub(super) struct Steps {
    pub(super) removed: Vec<EntryImage>,
    /// The old and the new entry, in an order in which each new name is free.
    pub(super) renamed: Vec<(EntryImage, EntryImage)>,
    pub(super) added: Vec<EntryImage>,
}

impl Steps {
    /// Turns removals and additions of the same inode into renames, unless they form a cycle.
    pub(super) fn pair(&mut self) {
        let mut old = SortedMap::new();
        for entry in std::mem::take(&mut self.removed) {
            self.removed.extend(old.insert(entry.child, entry));
        }
        let (mut by_new_name, mut taken) = (SortedMap::new(), SortedSet::new());
        for new in std::mem::take(&mut self.added) {
            match old.remove(&new.child) {
                Some(old) => {
                    taken.insert(old.name.clone());
                    by_new_name.insert(new.name.clone(), (old, new));
                }
                None => self.added.push(new),
            }
        }
        self.removed.extend(old.into_iter().map(|it| it.1));
        let free = by_new_name.keys().filter(|it| !taken.contains(*it));
        let mut free = Vec::from_iter(free.cloned());
        while let Some(name) = free.pop() {
            if let Some((old, new)) = by_new_name.remove(&name) {
                free.push(old.name.clone());
                self.renamed.push((old, new));
            }
        }
        for (_, (old, new)) in by_new_name {
            self.removed.push(old);
            self.added.push(new);
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::attr::FileKind;
    use polyfs_schema::place::{Cookie, Ino};

    use super::*;

    fn entries(all: &[(u8, u64)]) -> Vec<EntryImage> {
        let entry = |&(name, ino): &(u8, u64)| EntryImage {
            cookie: Cookie::START,
            name: vec![name],
            kind: FileKind::Regular,
            child: Ino(ino),
            image: None,
        };
        all.iter().map(entry).collect()
    }

    #[test]
    fn a_rotation_renames_from_its_end_and_an_exchange_is_copied() {
        let mut steps = Steps {
            removed: entries(&[(b'0', 3), (b'1', 2), (b'2', 1), (b'x', 8), (b'y', 9)]),
            renamed: Vec::new(),
            added: entries(&[(b'0', 4), (b'1', 3), (b'2', 2), (b'x', 9), (b'y', 8)]),
        };
        steps.pair();
        let names = |all: &[EntryImage]| Vec::from_iter(all.iter().map(|it| it.name[0]));
        let (from, to): (Vec<_>, Vec<_>) = steps.renamed.into_iter().unzip();
        assert_eq!([names(&from), names(&to)], [b"10", b"21"]);
        assert_eq!(
            [names(&steps.removed), names(&steps.added)],
            [b"2yx", b"0xy"]
        );
    }
}
