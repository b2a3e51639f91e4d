//! Finds the names of changed inodes in the directories that the kernel holds, and the paths of those directories.
//!
//! A change of content names only its inode. The first one makes the index list the held directories, and keep a hash of
//! each inode with the page that has its entry. It reads that page again when it needs the name.

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::FileKind;
use polyfs_schema::feed::Link;
use polyfs_schema::place::{Ino, Places};

use super::Kernel;
use super::names::{Names, Source};
use super::scan::{Keys, Scan, entries_in};

/// Between rounds, a cache with more names is emptied.
pub(super) const NAMES_MAX: usize = 8192;
/// Deleted entries stay among the members, which are listed anew when they have doubled and grown by this many.
const GARBAGE_MIN: usize = 32 << 10;
/// How often a round looks for a directory that keeps moving.
const ATTEMPTS_MAX: u32 = 3;

/// Where a member's entry is.
#[derive(Debug)]
enum Location {
    Page(Keys),
    /// It was added to this directory after the listing with this number.
    Added(Ino, u32),
}

/// What a round knows of a directory whose name it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Search {
    AwaitsParent(u32),
    Scans(u32),
    /// It is deleted, or it is the volume's root.
    Nameless,
}

#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) names: Names,
    /// The directories that the kernel may hold, each with the number of its listing if it has one.
    dirs: SortedMap<Ino, Option<u32>>,
    unlisted: SortedSet<Ino>,
    listings: u32,
    /// The kernel may hold further directories, which only a scan of the whole volume finds.
    pub(super) has_unknown_dirs: bool,
    is_discovering: bool,
    /// The hash of each inode in a listed directory, with its index in `locations`.
    members: SortedSet<(u32, u32)>,
    locations: Vec<Location>,
    members_max: usize,
    /// The inodes of which `names` has every entry in the listed directories.
    resolved: SortedSet<Ino>,
    scan: Scan,
    /// The directories that this scan lists.
    listing: SortedSet<Ino>,
    searches: SortedMap<Ino, Search>,
}

fn hash(ino: Ino) -> u32 {
    u32::try_from(ino.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).expect("32 bits remain")
}

impl Index {
    /// The log has a gap, so only the directories are still known.
    pub(super) fn reset(&mut self) {
        let dirs = core::mem::take(&mut self.dirs);
        *self = Self {
            has_unknown_dirs: self.has_unknown_dirs || self.is_discovering,
            ..Self::default()
        };
        dirs.into_keys().for_each(|dir| self.add_dir(dir));
    }

    /// Bounds the memory. Names that an event still needs may go.
    pub(super) fn trim(&mut self, kernel: &dyn Kernel) {
        if self.names.len().max(self.resolved.len()) > NAMES_MAX {
            let mut added = SortedMap::<Ino, u32>::new();
            for (child, dir) in core::mem::take(&mut self.names).unscanned() {
                if let Some(&Some(listing)) = self.dirs.get(&dir) {
                    let locate = || self.locate(Location::Added(dir, listing));
                    let location = *added.entry(dir).or_insert_with(locate);
                    self.members.insert((hash(child), location));
                }
            }
            self.resolved = SortedSet::new();
        }
        if self.members.len().max(self.dirs.len()) > self.members_max + GARBAGE_MIN {
            self.dirs.retain(|dir, _| kernel.holds(*dir));
            self.reset();
            self.members_max = self.dirs.len();
        }
    }

    fn locate(&mut self, location: Location) -> u32 {
        self.locations.push(location);
        u32::try_from(self.locations.len() - 1).expect("there are fewer than members")
    }

    fn add_dir(&mut self, dir: Ino) {
        if !self.dirs.contains_key(&dir) {
            self.dirs.insert(dir, None);
            self.unlisted.insert(dir);
        }
    }

    /// The log has added an entry.
    pub(super) fn on_linked(&mut self, link: &Link) {
        if self.dirs.contains_key(&link.dir) || link.kind == FileKind::Directory {
            self.names.insert(link, Source::Log);
        }
    }

    /// The keys of all held directories.
    pub(super) fn held(&mut self, kernel: &dyn Kernel) -> Scan {
        let mut scan = Scan::default();
        (kernel.take_directories().into_iter()).for_each(|dir| self.add_dir(dir));
        for dir in self.dirs.keys().filter(|dir| kernel.holds(**dir)) {
            scan.add(entries_in(dir.bucket().places()));
        }
        if self.has_unknown_dirs {
            scan.add(entries_in(Places::ALL));
        }
        scan
    }

    /// Begins a round's search for all entries of these inodes in held directories.
    pub(super) fn find(&mut self, inos: &SortedSet<Ino>, kernel: &dyn Kernel) {
        self.searches.clear();
        if inos.is_empty() {
            return;
        }
        (kernel.take_directories().into_iter()).for_each(|dir| self.add_dir(dir));
        let mut locations = SortedSet::<u32>::new();
        for ino in inos.iter().filter(|ino| self.resolved.insert(**ino)) {
            let members = self.members.range((hash(*ino), 0)..=(hash(*ino), u32::MAX));
            locations.extend(members.map(|it| it.1));
        }
        for location in locations {
            match &self.locations[location as usize] {
                Location::Page(keys) => self.scan.add(keys.clone()),
                Location::Added(dir, listing) if self.dirs.get(dir) == Some(&Some(*listing)) => {
                    self.unlisted.insert(*dir);
                }
                Location::Added(..) => {}
            }
        }
        self.listings = self.listings.wrapping_add(1);
        for dir in core::mem::take(&mut self.unlisted) {
            self.scan.add(entries_in(dir.bucket().places()));
            self.begin_listing(dir);
        }
        if core::mem::take(&mut self.has_unknown_dirs) {
            self.is_discovering = true;
            self.scan.add(entries_in(Places::ALL));
        }
    }

    fn begin_listing(&mut self, dir: Ino) {
        self.dirs.insert(dir, Some(self.listings));
        self.listing.insert(dir);
    }

    /// Continues the search for the paths of these directories. Returns whether it is over.
    pub(super) fn find_paths(&mut self, root: Ino, dirs: &SortedSet<Ino>) -> bool {
        let ends = dirs
            .iter()
            .filter_map(|it| self.names.path(root, *it).err());
        let mut is_over = true;
        for end in SortedSet::from_iter(ends) {
            let search = self.searches.entry(end).or_insert(Search::Scans(0));
            *search = match *search {
                Search::Scans(ATTEMPTS_MAX) | Search::Nameless => Search::Nameless,
                Search::Scans(attempts) => Search::AwaitsParent(attempts + 1),
                waiting @ Search::AwaitsParent(_) => waiting,
            };
            is_over &= *search == Search::Nameless;
        }
        is_over
    }

    /// The directories whose parents the search awaits.
    pub(super) fn orphans(&self) -> impl Iterator<Item = Ino> {
        let awaits = |(_, it): &(&Ino, &Search)| matches!(it, Search::AwaitsParent(_));
        self.searches.iter().filter(awaits).map(|(dir, _)| *dir)
    }

    pub(super) fn on_parent(&mut self, dir: Ino, parent: Option<Ino>) {
        if let Some(search) = self.searches.get_mut(&dir)
            && let Search::AwaitsParent(attempts) = *search
        {
            *search = Search::Nameless;
            if let Some(parent) = parent.filter(|it| *it != dir) {
                *search = Search::Scans(attempts);
                self.scan.add(entries_in(parent.bucket().places()));
            }
        }
    }

    /// The first key of the page that the search awaits.
    pub(super) fn next_page(&self) -> Option<&Vec<u8>> {
        self.scan.next()
    }

    pub(super) fn on_page(&mut self, links: &[Link], end: Option<Vec<u8>>, kernel: &dyn Kernel) {
        let (keys, mut location, mut probed) = (self.scan.advance(end), None, None);
        for link in links {
            let is_held_dir = link.kind == FileKind::Directory && kernel.holds(link.child);
            if self.is_discovering && is_held_dir {
                self.begin_listing(link.child);
            }
            if self.is_discovering
                && probed.replace(link.dir) != Some(link.dir)
                && kernel.holds(link.dir)
            {
                self.begin_listing(link.dir);
            }
            if self.listing.contains(&link.dir) {
                let locate = || self.locate(Location::Page(keys.clone()));
                let location = *location.get_or_insert_with(locate);
                self.members.insert((hash(link.child), location));
            }
            let is_searched = self.searches.contains_key(&link.child);
            let is_spare = is_held_dir && self.names.len() < NAMES_MAX / 2;
            if link.kind == FileKind::Directory && self.names.of(link.child).next().is_some() {
                // It has one name, which the log keeps current.
                continue;
            }
            if is_searched || is_spare || self.resolved.contains(&link.child) {
                self.names.insert(link, Source::Scan);
            }
        }
        if self.scan.next().is_none() {
            self.listing.clear();
            // Only the first listing is free of garbage.
            if self.listings == 1 {
                self.members_max = 2 * self.members.len().max(self.dirs.len());
            }
        }
        self.is_discovering &= self.scan.next().is_some();
    }
}
