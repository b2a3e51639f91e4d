//! Tracks the listings in the kernel's page cache.
//!
//! The kernel validates a listing by mtime alone, which programs can set back, and lets concurrent readers mix entries of
//! different ages. So only one handle of a directory uses the cache at a time, and any change drops the pages. A listing
//! without its first page is never used, and only a read from offset 0 recreates that.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::attr::Attr;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Handle;

use super::DirVersion;

/// A smaller directory takes only a few requests, which also bring its entries' attributes.
pub const ENTRIES_MIN: u64 = 256;
const DIRS_MAX: usize = 4096;

/// An order to drop a directory's pages before replying. [`KernelListings::dropped`] completes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Invalidation {
    /// The directory.
    pub dir: Ino,
    /// Whether its permissions may have changed. An invalidation makes the kernel ignore the attributes in the pending
    /// reply, so it must then not precede the reply to a permission check.
    pub hides_permissions: bool,
    /// The fill that it ends; `None` if the kernel may yet add the first page.
    fill: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pages {
    Absent,
    Current,
    /// Also those that an earlier worker may have left.
    #[default]
    Outdated,
}

#[derive(Debug, Default)]
struct Listing {
    version: Option<DirVersion>,
    permissions: Option<(u16, u32, u32)>,
    /// Since the handle was opened.
    permissions_changed: bool,
    pages: Pages,
    handle: Option<Handle>,
    /// Counts reads from offset 0.
    fill: u64,
    /// The handle's latest request was such a read.
    is_starting: bool,
}

impl Listing {
    fn invalidation(&self, dir: Ino) -> Option<Invalidation> {
        (self.handle.is_some() && self.pages == Pages::Outdated).then_some(Invalidation {
            dir,
            hides_permissions: self.permissions_changed,
            fill: (!self.is_starting).then_some(self.fill),
        })
    }
}

/// How to answer an opendir.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// The handle bypasses the cache.
    Uncached,
    /// It uses the cache.
    Cached,
    /// It uses the cache once that has been emptied.
    After(Invalidation),
}

/// One mount's cached listings.
#[derive(Debug, Default)]
pub struct KernelListings(SortedMap<Ino, Listing>);

impl KernelListings {
    /// A directory's attributes are about to be reported. With an invalidation they must carry no timeout.
    pub fn report(&mut self, attr: &Attr, version: Option<DirVersion>) -> Option<Invalidation> {
        if attr.size < ENTRIES_MIN && !self.0.contains_key(&attr.ino) {
            return None;
        }
        if self.0.len() >= DIRS_MAX && !self.0.contains_key(&attr.ino) {
            self.0.retain(|_, listing| listing.handle.is_some());
        }
        let listing = self.0.entry(attr.ino).or_default();
        if (version.is_none() || listing.version != version) && listing.pages == Pages::Current {
            listing.pages = Pages::Outdated;
        }
        let permissions = Some((attr.mode, attr.uid, attr.gid));
        listing.permissions_changed |= listing.permissions != permissions;
        (listing.version, listing.permissions) = (version, permissions);
        listing.invalidation(attr.ino)
    }

    /// A directory is being opened.
    pub fn open(&mut self, dir: Ino, handle: Handle) -> Opening {
        let listing = self.0.get_mut(&dir);
        let Some(listing) = listing.filter(|it| it.handle.is_none() && it.version.is_some()) else {
            return Opening::Uncached;
        };
        (listing.handle, listing.permissions_changed) = (Some(handle), false);
        listing
            .invalidation(dir)
            .map_or(Opening::Cached, Opening::After)
    }

    /// The kernel requests entries.
    pub fn read(&mut self, dir: Ino, handle: Handle, from_start: bool) {
        let Some(listing) = self.used_by(dir, handle) else {
            return;
        };
        listing.is_starting = from_start;
        listing.fill += u64::from(from_start);
        if from_start && listing.pages == Pages::Absent {
            listing.pages = Pages::Current;
        }
    }

    /// A directory has been closed.
    pub fn close(&mut self, dir: Ino, handle: Handle) {
        if let Some(listing) = self.used_by(dir, handle) {
            (listing.handle, listing.is_starting) = (None, false);
        }
    }

    /// The kernel has dropped the pages.
    pub fn dropped(&mut self, invalidation: Invalidation) {
        if let Some(listing) = self.0.get_mut(&invalidation.dir)
            && invalidation.fill == Some(listing.fill)
        {
            listing.pages = Pages::Absent;
        }
    }

    /// The handles that use the cache, for the next worker.
    #[must_use]
    pub fn export(&self) -> Vec<(Ino, Handle)> {
        let open = |(dir, listing): (&Ino, &Listing)| Some((*dir, listing.handle?));
        self.0.iter().filter_map(open).collect()
    }

    /// Takes over such handles.
    pub fn import(&mut self, handles: &[(Ino, Handle)]) {
        for (dir, handle) in handles {
            self.0.entry(*dir).or_default().handle = Some(*handle);
        }
    }

    fn used_by(&mut self, dir: Ino, handle: Handle) -> Option<&mut Listing> {
        self.0.get_mut(&dir).filter(|it| it.handle == Some(handle))
    }
}
