//! What was fetched of a listing and did not fit the kernel's buffer: the next READDIR of that handle goes on with it.
//!
//! Owns the rest of one batch for each open directory. Names that come and go meanwhile may be shown or not, as
//! readdir(3) leaves open (and as the C library's own buffer does). Attributes are not kept: the kernel takes a size that
//! it is told for what the file has now, and drops pages beyond it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use fuser::FileHandle;
use polyfs_schema::place::Cookie;
use polyfs_schema::vfs::DirEntry;

/// Entries fetched for one READDIR: about what the kernel's buffer holds.
pub(crate) const ENTRIES_PER_READ: u32 = 256;

/// What was fetched and is not shown yet.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) entries: VecDeque<DirEntry>,
    /// Whether the directory ends with these.
    pub(crate) ends: bool,
}

/// The rest of a batch. An empty one saves the question that would find nothing more: the kernel asks until it is told so.
#[derive(Debug)]
struct Rest {
    /// The cookie after which it goes on.
    after: Cookie,
    /// Whether attributes were fetched.
    plus: bool,
    batch: Batch,
}

/// The rests of all open directories.
#[derive(Debug, Default)]
pub(crate) struct Listings(Mutex<HashMap<u64, Rest>>);

impl Listings {
    /// The entries of a handle after a cookie, if they were fetched, with attributes if those are wanted.
    pub(crate) fn take(&self, handle: FileHandle, after: Cookie, plus: bool) -> Option<Batch> {
        let rest = self.lock().remove(&handle.0)?;
        let fits = rest.after == after && (rest.plus || !plus || rest.batch.entries.is_empty());
        fits.then_some(rest.batch)
    }

    /// Puts entries into a buffer until `add` says that it is full, and keeps the others.
    pub(crate) fn fill(
        &self,
        handle: FileHandle,
        (mut after, plus): (Cookie, bool),
        mut batch: Batch,
        mut add: impl FnMut(&DirEntry) -> bool,
    ) {
        let before = after;
        while let Some(entry) = batch.entries.front() {
            if add(entry) {
                break;
            }
            after = entry.cookie;
            batch.entries.pop_front();
        }
        for entry in &mut batch.entries {
            entry.attr = None;
        }
        // Who reads on behind the end is shown what is new there.
        if !batch.entries.is_empty() || (batch.ends && after != before) {
            let rest = Rest { after, plus, batch };
            self.lock().insert(handle.0, rest);
        }
    }

    /// The directory is closed.
    pub(crate) fn closed(&self, handle: FileHandle) {
        self.lock().remove(&handle.0);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Rest>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::attr::FileKind;
    use polyfs_schema::place::{Ino, Place};

    const HANDLE: FileHandle = FileHandle(4);

    fn entry(cookie: u64) -> DirEntry {
        DirEntry {
            cookie: Cookie(cookie),
            name: vec![b'a'],
            ino: Ino::new(Place(1), u32::try_from(cookie).unwrap()),
            kind: FileKind::Regular,
            attr: None,
        }
    }

    /// Fills a buffer with room for two.
    fn fill(listings: &Listings, after: Cookie, batch: Batch) -> Vec<u64> {
        let mut buffer = Vec::new();
        listings.fill(HANDLE, (after, true), batch, |entry| {
            if buffer.len() == 2 {
                return true;
            }
            buffer.push(entry.cookie.0);
            false
        });
        buffer
    }

    fn five(ends: bool) -> Batch {
        let entries = (1..=5).map(entry).collect();
        Batch { entries, ends }
    }

    #[test]
    fn the_end_is_told_once_without_a_question() {
        let listings = Listings::default();
        fill(&listings, Cookie(0), five(true));
        let rest = listings.take(HANDLE, Cookie(2), true).unwrap();
        fill(&listings, Cookie(2), rest);
        let rest = listings.take(HANDLE, Cookie(4), true).unwrap();
        assert_eq!(fill(&listings, Cookie(4), rest), [5]);
        let end = listings.take(HANDLE, Cookie(5), true).unwrap();
        assert!(fill(&listings, Cookie(5), end).is_empty());
        assert!(listings.take(HANDLE, Cookie(5), true).is_none());
    }

    #[test]
    fn what_does_not_fit_comes_next_and_nothing_twice() {
        let listings = Listings::default();
        let all = five(false);
        assert_eq!(fill(&listings, Cookie(0), all), [1, 2]);
        let rest = listings.take(HANDLE, Cookie(2), true).unwrap();
        assert_eq!(fill(&listings, Cookie(2), rest), [3, 4]);
        let rest = listings.take(HANDLE, Cookie(4), false).unwrap();
        assert_eq!(fill(&listings, Cookie(4), rest), [5]);
        assert!(listings.take(HANDLE, Cookie(5), true).is_none());
    }

    #[test]
    fn who_goes_elsewhere_is_not_shown_the_rest() {
        let listings = Listings::default();
        fill(&listings, Cookie(0), five(false));
        assert!(
            listings.take(HANDLE, Cookie(0), true).is_none(),
            "rewinddir"
        );
        assert!(
            listings.take(HANDLE, Cookie(2), true).is_none(),
            "it is gone"
        );
        fill(&listings, Cookie(0), five(false));
        listings.closed(HANDLE);
        assert!(listings.take(HANDLE, Cookie(2), true).is_none());
    }
}
