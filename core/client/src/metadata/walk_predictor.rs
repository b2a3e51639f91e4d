//! Predicts the files and directories that a depth-first walk opens next, in the order of listings or of names.
//!
//! Each prediction costs a credit. Only opens that follow such an order earn credits, which bounds wasted prefetches.
//! The remembered listings may be stale: they are never shown to a caller.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::limits::PREFETCH_FILES_MAX;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::DirEntry;

/// The most remembered entries. Each listing counts as one more.
const ENTRIES_MAX: usize = 32_768;
/// An open, a prediction and a listing count this long, which is the life of an idle lease.
const RECENT: Duration = Duration::from_secs(10);
/// A walk may skip this many entries between two opens.
const GAP_MAX: usize = 3;
/// The most entries that one prediction examines.
const SCAN_MAX: usize = 96;
/// The same for a prediction of directory leases.
const LEASE_SCAN_MAX: usize = 1024;
/// The next batch starts when at most this many of the upcoming files have been predicted.
const FILES_AHEAD_MIN: usize = 24;
const DIRS_AHEAD: usize = 8;
/// Credits for an open that follows its predecessor, and for one that was predicted.
const IN_ORDER_CREDITS: usize = 6;
const HIT_CREDITS: usize = 3;

#[derive(Debug)]
struct Entry {
    ino: Ino,
    cookie: Cookie,
    name: Name,
    is_dir: bool,
    predicted_until: Instant,
    opened_until: Instant,
    /// Its directory lease has been requested ahead.
    leased_until: Instant,
}

impl Entry {
    fn is_due(&self, now: Instant) -> bool {
        self.predicted_until.max(self.opened_until) <= now
    }

    fn compare(&self, other: &Self, by_name: bool) -> Ordering {
        if by_name {
            self.name.cmp(&other.name)
        } else {
            self.cookie.cmp(&other.cookie)
        }
    }
}

#[derive(Debug, Default)]
struct Listing {
    entries: Vec<Entry>,
    is_by_name: bool,
    last_cookie: Option<Cookie>,
    fresh_until: Instant,
    /// The index of the entry that was opened last.
    cursor: Option<usize>,
}

impl Listing {
    /// Whether entry `to` closely follows `from` in the order that is not in use.
    fn follows_in_other_order(&self, from: usize, to: usize) -> bool {
        let (from, to) = (&self.entries[from], &self.entries[to]);
        let precedes = |one: &Entry, other: &Entry| one.compare(other, !self.is_by_name).is_lt();
        precedes(from, to)
            && !self
                .entries
                .iter()
                .any(|it| precedes(from, it) && precedes(it, to))
    }
}

/// What to prefetch, in the expected order of use.
#[derive(Debug, Default)]
pub(crate) struct Prediction {
    pub(crate) files: Vec<Ino>,
    pub(crate) dirs: Vec<Ino>,
}

/// Recent listings, and the progress of a walk through them.
#[derive(Debug, Default)]
pub(crate) struct WalkPredictor {
    listings: SortedMap<Ino, Listing>,
    /// The listed directories, oldest first.
    order: VecDeque<Ino>,
    size: usize,
    /// The directory and index of each entry.
    locations: SortedMap<Ino, (Ino, usize)>,
    last_open: Option<Ino>,
    active_until: Instant,
    file_credits: usize,
    dir_credits: usize,
    /// The subdirectories that this walk has entered.
    descents: usize,
}

impl WalkPredictor {
    /// Records the entries that follow `after` in a directory.
    pub(crate) fn listed(&mut self, now: Instant, dir: Ino, after: Cookie, entries: &[DirEntry]) {
        if after <= Cookie::DOT_DOT
            && self
                .listings
                .get(&dir)
                .is_some_and(|it| it.fresh_until <= now)
        {
            self.clear_listing(dir);
        }
        let listing = self.listings.entry(dir).or_insert_with(|| {
            self.order.push_back(dir);
            self.size += 1;
            Listing::default()
        });
        if listing.last_cookie.is_none() {
            listing.fresh_until = now + RECENT;
        }
        let known = entries.partition_point(|it| Some(it.cookie) <= listing.last_cookie);
        // Of a huge directory only the start is kept.
        for entry in entries[known..]
            .iter()
            .take(ENTRIES_MAX - 1 - listing.entries.len())
        {
            listing.last_cookie = Some(entry.cookie);
            if matches!(entry.kind, FileKind::Regular | FileKind::Directory) {
                self.locations
                    .insert(entry.ino, (dir, listing.entries.len()));
                self.size += 1;
                listing.entries.push(Entry {
                    ino: entry.ino,
                    cookie: entry.cookie,
                    name: entry.name.clone(),
                    is_dir: entry.kind == FileKind::Directory,
                    predicted_until: Instant(0),
                    opened_until: Instant(0),
                    leased_until: Instant(0),
                });
            }
        }
        while self.size > ENTRIES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.clear_listing(oldest);
            self.listings.remove(&oldest);
            self.size -= 1;
        }
    }

    fn clear_listing(&mut self, dir: Ino) {
        let listing = self.listings.get_mut(&dir).map(core::mem::take);
        for entry in listing.unwrap_or_default().entries {
            self.size -= 1;
            if self
                .locations
                .get(&entry.ino)
                .is_some_and(|(of, _)| *of == dir)
            {
                self.locations.remove(&entry.ino);
            }
        }
    }

    /// Records an open for reading. Returns whether it may have advanced a walk.
    pub(crate) fn opened(&mut self, now: Instant, ino: Ino) -> bool {
        let Some(&(dir, mut index)) = self.locations.get(&ino) else {
            return false;
        };
        let listing = self
            .listings
            .get_mut(&dir)
            .expect("a location has its listing");
        let entry = &mut listing.entries[index];
        if now < core::mem::replace(&mut entry.opened_until, now + RECENT) {
            return false;
        }
        if core::mem::replace(&mut self.active_until, now + RECENT) <= now {
            (self.file_credits, self.dir_credits, self.descents) = (0, 0, 0);
        }
        let (is_dir, is_hit) = (entry.is_dir, now < entry.predicted_until);
        let previous = listing
            .cursor
            .filter(|at| now < listing.entries[*at].opened_until);
        let mut is_in_order = match previous {
            Some(previous) => previous < index && index - previous <= GAP_MAX + 1,
            None => self.descents > 1 && index == 0,
        };
        if !is_in_order && previous.is_some_and(|at| listing.follows_in_other_order(at, index)) {
            let by_name = !listing.is_by_name;
            listing.is_by_name = by_name;
            listing
                .entries
                .sort_unstable_by(|one, other| one.compare(other, by_name));
            for (at, entry) in listing.entries.iter().enumerate() {
                self.locations.insert(entry.ino, (dir, at));
            }
            (index, is_in_order) = (self.locations[&ino].1, true);
        }
        listing.cursor = Some(index);
        self.last_open = Some(ino);
        if is_dir {
            self.descents += 1;
            let earned = if is_hit { HIT_CREDITS } else { 1 };
            self.dir_credits = (self.dir_credits + earned).min(DIRS_AHEAD);
        } else if is_hit || is_in_order {
            let earned = if is_hit {
                HIT_CREDITS
            } else {
                IN_ORDER_CREDITS
            };
            self.file_credits = (self.file_credits + earned).min(2 * PREFETCH_FILES_MAX);
        }
        true
    }

    /// The next entries in depth-first order, with their locations.
    fn upcoming(&self, scan_max: usize) -> Vec<(Ino, usize, &Entry)> {
        let is_recursive = self.descents > 1;
        let mut found = Vec::new();
        let mut at = self.last_open.map(|ino| (ino, 0));
        // Stale listings may form a cycle.
        for _ in 0..scan_max {
            let Some((dir, index)) = at else { break };
            at = match self.listings.get(&dir).and_then(|it| it.entries.get(index)) {
                Some(entry) => {
                    found.push((dir, index, entry));
                    Some(if entry.is_dir && is_recursive {
                        (entry.ino, 0)
                    } else {
                        (dir, index + 1)
                    })
                }
                None if is_recursive || index == 0 => self
                    .locations
                    .get(&dir)
                    .map(|(parent, index)| (*parent, index + 1)),
                None => None,
            };
        }
        found
    }

    /// Whether a walk has recently entered this directory from its parent's listing.
    pub(crate) fn has_entered(&self, now: Instant, dir: Ino) -> bool {
        let location = self.locations.get(&dir);
        location
            .is_some_and(|(parent, index)| now < self.listings[parent].entries[*index].opened_until)
    }

    /// The directories that the walk enters next, except those whose leases were requested.
    pub(crate) fn unleased_dirs(&self, now: Instant) -> Vec<Ino> {
        let entries = self
            .upcoming(LEASE_SCAN_MAX)
            .into_iter()
            .map(|(_, _, entry)| entry);
        let due = entries.filter(|it| it.is_dir && it.leased_until.max(it.opened_until) <= now);
        due.map(|it| it.ino).collect()
    }

    /// A directory's lease has been requested ahead. Its listing comes with it.
    pub(crate) fn note_lease_request(&mut self, now: Instant, dir: Ino) {
        if let Some((parent, index)) = self.locations.get(&dir)
            && let Some(listing) = self.listings.get_mut(parent)
        {
            let entry = &mut listing.entries[*index];
            (entry.leased_until, entry.predicted_until) = (now + RECENT, now + RECENT);
        }
    }

    /// Spends credits on at most so many upcoming files and directories.
    pub(crate) fn predict(
        &mut self,
        now: Instant,
        files_max: usize,
        dirs_max: usize,
    ) -> Prediction {
        let files_max = files_max.min(self.file_credits).min(PREFETCH_FILES_MAX);
        let dirs_max = if self.descents > 1 {
            dirs_max.min(self.dir_credits)
        } else {
            0
        };
        let mut prediction = Prediction::default();
        if files_max + dirs_max == 0 {
            return prediction;
        }
        let (dirs, files): (Vec<_>, Vec<_>) = self
            .upcoming(SCAN_MAX)
            .into_iter()
            .partition(|it| it.2.is_dir);
        let ahead = files.iter().take_while(|it| !it.2.is_due(now)).count();
        let batch = if ahead <= FILES_AHEAD_MIN.min(files_max) {
            files_max
        } else {
            0
        };
        let files = files.iter().filter(|it| it.2.is_due(now)).take(batch);
        let dirs = dirs.iter().take(DIRS_AHEAD).filter(|it| it.2.is_due(now));
        let chosen: Vec<_> = files
            .chain(dirs.take(dirs_max))
            .map(|it| (it.0, it.1))
            .collect();
        for (dir, index) in chosen {
            let entry = &mut self
                .listings
                .get_mut(&dir)
                .expect("it was just scanned")
                .entries[index];
            entry.predicted_until = now + RECENT;
            if entry.is_dir {
                prediction.dirs.push(entry.ino);
            } else {
                prediction.files.push(entry.ino);
            }
        }
        self.file_credits -= prediction.files.len();
        self.dir_credits -= prediction.dirs.len();
        prediction
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(1);

    /// Files whose names are in the reverse order of the listing.
    fn files(numbers: core::ops::Range<u64>) -> Vec<DirEntry> {
        let entry = |number: u64| DirEntry {
            cookie: Cookie(number + 10),
            name: (!number).to_be_bytes().to_vec(),
            ino: Ino(number),
            kind: FileKind::Regular,
            attr: None,
        };
        numbers.map(entry).collect()
    }

    /// How many of 1,000 listed files are predicted during these opens.
    fn predicted(opens: impl Iterator<Item = u64>) -> usize {
        let mut predictor = WalkPredictor::default();
        predictor.listed(NOW, Ino(u64::MAX), Cookie::DOT_DOT, &files(0..1000));
        let open = |number| {
            predictor.opened(NOW, Ino(number));
            predictor.predict(NOW, 99, 99).files.len()
        };
        opens.map(open).sum()
    }

    #[test]
    fn only_opens_in_order_are_predicted() {
        assert_eq!(predicted(0..1000), 998);
        assert_eq!(predicted((0..1000).rev()), 998);
        assert_eq!(predicted((0..1000).map(|it| it * 377 % 1000)), 0);
        assert_eq!(predicted(0..1), 0);
        assert!(predicted(0..100) <= 100 + FILES_AHEAD_MIN + PREFETCH_FILES_MAX);
    }

    #[test]
    fn remembered_listings_are_bounded() {
        let mut predictor = WalkPredictor::default();
        for (dir, numbers) in [(1, 10..20), (2, 15..40_000), (3, 50_000..50_005)] {
            predictor.listed(NOW, Ino(dir), Cookie::DOT_DOT, &files(numbers));
            assert!(predictor.locations.len() < ENTRIES_MAX);
        }
        assert_eq!((predictor.size, predictor.locations.len()), (6, 5));
    }
}
