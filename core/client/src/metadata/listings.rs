//! The entries of complete directories in readdir order, so that a page of a listing needs no scan.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::attr::{Attr, Name};
use polyfs_schema::limits::VIEWS_MAX;
use polyfs_schema::place::{Cookie, Ino, NameHash, Salt};
use polyfs_schema::request::Seen;

use crate::kernel_cache::DirVersion;

pub(super) type Sorted = Vec<(Cookie, Name, Seen)>;

/// Each listing is valid while its directory's view has the same version.
#[derive(Debug, Default)]
pub(super) struct Listings {
    by_dir: SortedMap<Ino, (DirVersion, Sorted)>,
    /// The directories and entries added since it was last emptied.
    added: usize,
}

impl Listings {
    pub(super) fn get(&self, dir: &Attr) -> Option<&Sorted> {
        let (version, sorted) = self.by_dir.get(&dir.ino)?;
        (*version == DirVersion::of(dir)).then_some(sorted)
    }

    pub(super) fn insert(&mut self, dir: &Attr, sorted: Sorted) {
        if self.added + sorted.len() >= 2 * VIEWS_MAX {
            *self = Self::default();
        }
        self.added += 1 + sorted.len();
        self.by_dir.insert(dir.ino, (DirVersion::of(dir), sorted));
    }
}

/// Returns `None` if two hashes are equal: such entries are ordered by creation, which only the region knows.
pub(super) fn sort(salt: Salt, names: Vec<(&Name, Seen)>) -> Option<Sorted> {
    let entry =
        |(name, seen): (&Name, Seen)| (NameHash::of(salt, name).cookie(0), name.clone(), seen);
    let mut sorted: Sorted = names.into_iter().map(entry).collect();
    sorted.sort_unstable_by_key(|(cookie, ..)| *cookie);
    sorted
        .windows(2)
        .all(|two| two[0].0 != two[1].0)
        .then_some(sorted)
}
