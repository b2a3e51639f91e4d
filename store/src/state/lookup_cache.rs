//! A cache of recent lookups in a stored table. Each level of a large tree costs a CPU cache miss, and one request
//! looks up the same few keys and empty ranges many times.
//!
//! The cache belongs to the immutable tables of one checkpoint and is dropped with them, so it is never stale.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::extents::PageMap;

/// The most values, and the most gaps. The cache is cleared when it is full.
const COUNT_MAX: usize = 512;
/// Longer values are not cached.
const VALUE_BYTES_MAX: usize = 256;

/// The cache of one table.
#[derive(Debug, Default)]
pub(super) struct LookupCache(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// Values whose checksums are verified.
    values: BTreeMap<Vec<u8>, Arc<[u8]>>,
    /// Decoded page maps, of up to 4 KiB: decoding one costs more than reading a page.
    maps: BTreeMap<Vec<u8>, Arc<PageMap>>,
    /// For a stored key, the start of the empty range before it.
    gaps: BTreeMap<Vec<u8>, Vec<u8>>,
    /// No key exists from here on.
    end: Option<Vec<u8>>,
}

impl LookupCache {
    /// A key's value, if it is cached.
    pub(super) fn value(&self, key: &[u8]) -> Option<Arc<[u8]>> {
        self.0.lock().values.get(key).cloned()
    }

    pub(super) fn note_value(&self, key: &[u8], value: &[u8]) {
        if value.len() <= VALUE_BYTES_MAX {
            let values = &mut self.0.lock().values;
            if values.len() >= COUNT_MAX {
                values.clear();
            }
            values.insert(key.to_vec(), value.into());
        }
    }

    pub(super) fn map(&self, key: &[u8]) -> Option<Arc<PageMap>> {
        self.0.lock().maps.get(key).cloned()
    }

    pub(super) fn note_map(&self, key: Vec<u8>, map: Arc<PageMap>) {
        let maps = &mut self.0.lock().maps;
        if maps.len() >= COUNT_MAX {
            maps.clear();
        }
        maps.insert(key, map);
    }

    /// Whether it is known that `from` is not stored, nor any later key before `to`.
    pub(super) fn is_empty(&self, from: &[u8], to: &[u8]) -> bool {
        let known = self.0.lock();
        let later = (Bound::Excluded(from), Bound::Unbounded);
        match known.gaps.range::<[u8], _>(later).next() {
            Some((next, start)) => start[..] <= *from && *to <= next[..],
            None => known.end.as_ref().is_some_and(|end| end[..] <= *from),
        }
    }

    /// Records that the first stored key from `from` on is `next`, which is greater, or that there is none.
    pub(super) fn note_gap(&self, from: &[u8], next: Option<&[u8]>) {
        let mut known = self.0.lock();
        if known.gaps.len() >= COUNT_MAX {
            known.gaps.clear();
        }
        let start = match next {
            Some(next) => known
                .gaps
                .entry(next.to_vec())
                .or_insert_with(|| from.to_vec()),
            None => known.end.get_or_insert_with(|| from.to_vec()),
        };
        if *from < start[..] {
            *start = from.to_vec();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_spans_from_the_lookup_to_the_next_key() {
        let recent = LookupCache::default();
        recent.note_gap(b"d", Some(b"g"));
        recent.note_gap(b"x", None);
        let is_empty = |from: &str, to: &str| recent.is_empty(from.as_bytes(), to.as_bytes());
        assert!(is_empty("d", "g") && is_empty("e", "e") && is_empty("x", "zz"));
        assert!(!is_empty("c", "e") && !is_empty("d", "ga") && !is_empty("w", "z"));
        assert!(!is_empty("g", "g"), "that one is stored");
        recent.note_gap(b"b", Some(b"g"));
        recent.note_gap(b"f", Some(b"g"));
        assert!(is_empty("c", "e"), "gaps only grow");
    }

    #[test]
    fn the_cache_is_bounded() {
        let recent = LookupCache::default();
        for number in 0..=COUNT_MAX {
            let key = number.to_be_bytes();
            recent.note_value(&key, b"short");
            recent.note_gap(b"", Some(&key));
        }
        recent.note_value(b"long", &[0; VALUE_BYTES_MAX + 1]);
        let known = recent.0.lock();
        assert_eq!((known.values.len(), known.gaps.len()), (1, 1));
    }
}
