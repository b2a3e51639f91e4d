//! What was fetched of a listing and did not fit the kernel's buffer: the next READDIR of that handle goes on with it.
//!
//! Owns the rest of one batch for each open directory. Names that come and go meanwhile may be shown or not, as
//! readdir(3) leaves open (and as the C library's own buffer does). Attributes are not kept: the kernel takes a size that
//! it is told for what the file has now, and drops pages beyond it.
//!
//! A handle that reads on without attributes fetches ever more pages ahead. They come in one request, because each page
//! starts at the last cookie of the one before.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fuser::FileHandle;
use polyfs_schema::place::Cookie;
use polyfs_schema::vfs::DirEntry;

/// Entries fetched for one READDIR: about what the kernel's buffer holds.
pub(crate) const ENTRIES_PER_READ: u32 = 256;
/// With the longest names and their views, this many entries fill half of a frame's header.
const ENTRIES_AHEAD_MAX: u32 = 8 * ENTRIES_PER_READ;
/// Batches stop growing at this duration, so that on a slow link the client does not resend their requests.
const SLOW_FETCH: Duration = Duration::from_millis(125);

/// What was fetched and is not shown yet.
#[derive(Debug)]
pub(crate) struct Batch {
    entries: VecDeque<DirEntry>,
    /// Whether the directory ends with these.
    ends: bool,
    /// The size of the next batch.
    next_limit: u32,
}

impl Batch {
    /// The result of a call for `limit` entries.
    pub(crate) fn new(entries: Vec<DirEntry>, limit: u32, took: Duration) -> Self {
        let next_limit = if took < SLOW_FETCH {
            limit * 2
        } else if took < SLOW_FETCH * 2 {
            limit
        } else {
            limit / 2
        };
        Self {
            ends: u32::try_from(entries.len()).is_ok_and(|len| len < limit),
            entries: entries.into(),
            next_limit: next_limit.clamp(ENTRIES_PER_READ, ENTRIES_AHEAD_MAX),
        }
    }
}

/// The handle has no suitable entries, and must fetch this many.
#[derive(Debug)]
pub(crate) struct Fetch(pub(crate) u32);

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
    pub(crate) fn take(
        &self,
        handle: FileHandle,
        after: Cookie,
        plus: bool,
    ) -> Result<Batch, Fetch> {
        let rest = self.lock().remove(&handle.0);
        let rest = rest
            .filter(|it| it.after == after)
            .ok_or(Fetch(ENTRIES_PER_READ))?;
        let fits = match rest.batch.entries.is_empty() {
            true => rest.batch.ends,
            false => rest.plus || !plus,
        };
        if fits {
            Ok(rest.batch)
        } else if plus || rest.plus {
            // The next READDIRPLUS would discard entries without attributes.
            Err(Fetch(ENTRIES_PER_READ))
        } else {
            Err(Fetch(rest.batch.next_limit))
        }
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
        if !batch.entries.is_empty() || after != before {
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
        Batch::new(entries, 5 + u32::from(ends), Duration::ZERO)
    }

    /// Lists 30,000 entries, 100 per READDIR, over a link that takes `entry_time` for each. Returns the calls' limits.
    fn fetches(plus: bool, entry_time: Duration) -> Vec<u32> {
        let (listings, mut limits, mut shown) = (Listings::default(), Vec::new(), 0);
        loop {
            let after = Cookie(shown);
            let batch = listings
                .take(HANDLE, after, plus)
                .unwrap_or_else(|Fetch(limit)| {
                    limits.push(limit);
                    let entries = (shown + 1..=30_000).take(limit as usize).map(entry);
                    Batch::new(entries.collect(), limit, entry_time * limit)
                });
            listings.fill(HANDLE, (after, plus), batch, |entry| {
                assert_eq!(entry.cookie.0, shown + 1);
                let is_full = shown == after.0 + 100;
                shown += u64::from(!is_full);
                is_full
            });
            if shown == after.0 {
                assert_eq!(shown, 30_000);
                return limits;
            }
        }
    }

    #[test]
    fn a_large_listing_fetches_pages_ahead() {
        let limits = fetches(false, Duration::ZERO);
        assert_eq!(limits[..5], [256, 512, 1024, 2048, 2048]);
        assert_eq!(limits.len(), 17);
    }

    #[test]
    fn nothing_is_fetched_ahead_with_attributes_or_on_a_slow_link() {
        assert_eq!(fetches(true, Duration::ZERO), [256; 118]);
        assert_eq!(fetches(false, Duration::from_millis(1)), [256; 118]);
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
        assert!(listings.take(HANDLE, Cookie(5), true).is_err());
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
        assert!(listings.take(HANDLE, Cookie(5), true).is_err());
    }

    #[test]
    fn who_goes_elsewhere_is_not_shown_the_rest() {
        let listings = Listings::default();
        fill(&listings, Cookie(0), five(false));
        assert!(listings.take(HANDLE, Cookie(0), true).is_err(), "rewinddir");
        assert!(
            listings.take(HANDLE, Cookie(2), true).is_err(),
            "it is gone"
        );
        fill(&listings, Cookie(0), five(false));
        listings.closed(HANDLE);
        assert!(listings.take(HANDLE, Cookie(2), true).is_err());
    }
}
