//! Reads ranges of a volume's directory entries, a page at a time and each page once.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::place::Places;
use polyfs_schema::records::key::{self, Kind};

/// The keys from the first up to the second.
pub(super) type Keys = (Vec<u8>, Vec<u8>);

/// The keys of the entries at these places.
pub(super) fn entries_in(places: Places) -> Keys {
    key::kind_in(Kind::Entry, places)
}

/// The ranges that remain to be read, by their first keys.
#[derive(Debug, Default)]
pub(super) struct Scan(SortedMap<Vec<u8>, Vec<u8>>);

impl Scan {
    pub(super) fn add(&mut self, (from, to): Keys) {
        let end = self.0.entry(from).or_default();
        if *end < to {
            *end = to;
        }
    }

    /// The first key of the next page.
    pub(super) fn next(&self) -> Option<&Vec<u8>> {
        self.0.first_key_value().map(|(from, _)| from)
    }

    /// That page has ended before `end`, or with the volume. Returns its keys.
    pub(super) fn advance(&mut self, end: Option<Vec<u8>>) -> Keys {
        let from = self.next().cloned().unwrap_or_default();
        let end = end.unwrap_or_else(|| entries_in(Places::ALL).1);
        let mut last = Vec::new();
        while self.next().is_some_and(|it| *it < end)
            && let Some((_, to)) = self.0.pop_first()
        {
            last = last.max(to);
        }
        if last > end {
            self.add((end.clone(), last));
        }
        (from, end)
    }
}
