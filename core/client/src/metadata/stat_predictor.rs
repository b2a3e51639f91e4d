//! Predicts that a program will look up more files of a directory, so that a listing is cheaper than their lookups.
//!
//! Each page of the listing must be earned by several lookups that needed a query, which bounds the waste.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::time::Instant;

/// A page costs the leader about as much as this many lookups.
const MISSES_PER_PAGE: u32 = 8;
/// The same for a directory of at most [`SMALL_ENTRIES`].
const MISSES_IF_SMALL: u32 = 4;
const SMALL_ENTRIES: u64 = 128;
/// A directory is listed again only after this long without a miss.
const SCAN_LIFE: Duration = Duration::from_secs(10);
const DIRS_MAX: usize = 256;

#[derive(Debug)]
struct Scan {
    /// Since the last page was requested.
    misses: u32,
    /// Where the next page starts; `None` while one is in flight, and after the last.
    after: Option<Cookie>,
    until: Instant,
}

/// The directories with recent misses.
#[derive(Debug, Default)]
pub(crate) struct StatPredictor(SortedMap<Ino, Scan>);

impl StatPredictor {
    /// Records a lookup that needed a query, in a directory of so many `entries`. Returns the start of a page if one is due.
    pub(crate) fn missed(
        &mut self,
        now: Instant,
        dir: Ino,
        entries: Option<u64>,
    ) -> Option<Cookie> {
        if self.0.get(&dir).is_none_or(|scan| scan.until <= now) {
            if self.0.len() >= DIRS_MAX {
                self.0.clear();
            }
            self.0.insert(
                dir,
                Scan {
                    misses: 0,
                    after: Some(Cookie::DOT_DOT),
                    until: now,
                },
            );
        }
        let scan = self.0.get_mut(&dir)?;
        (scan.misses, scan.until) = (scan.misses.saturating_add(1), now + SCAN_LIFE);
        let is_small = entries.is_some_and(|entries| entries <= SMALL_ENTRIES);
        if scan.misses
            < if is_small {
                MISSES_IF_SMALL
            } else {
                MISSES_PER_PAGE
            }
        {
            return None;
        }
        scan.misses = 0;
        scan.after.take()
    }

    /// A page has arrived, and more entries follow `last`.
    pub(crate) fn continue_after(&mut self, dir: Ino, last: Cookie) {
        if let Some(scan) = self.0.get_mut(&dir) {
            scan.after = Some(last);
        }
    }
}
