//! A set of chunk keys in bounded memory. Beyond its limit it also contains keys that were not added.

use std::collections::BTreeMap;

use polyfs_schema::ids::Lineage;

/// Further keys widen a neighbour's range.
const RANGES_MAX: usize = 4096;

/// The last key of each range, by lineage and first key.
#[derive(Debug, Default)]
pub(super) struct KeyRanges(BTreeMap<(Lineage, Vec<u8>), Vec<u8>>);

impl KeyRanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, lineage: Lineage, first: Vec<u8>, last: &[u8]) {
        let (mut start, is_full) = ((lineage, first), self.0.len() >= RANGES_MAX);
        match self.0.range(..=&start).next_back() {
            Some((before, end)) if before.0 == lineage && (is_full || *end >= start.1) => {
                start = before.clone();
            }
            _ if is_full => start.1.clear(),
            _ => {}
        }
        let end = self.0.entry(start).or_default();
        if end.as_slice() < last {
            *end = last.to_vec();
        }
    }

    /// Moves all ranges of `other` here.
    pub(super) fn absorb(&mut self, other: &mut Self) {
        while let Some((lineage, first, last)) = other.pop_first() {
            self.add(lineage, first, &last);
        }
    }

    /// Whether the range that begins last at or before `key` reaches it.
    pub(super) fn contains(&self, lineage: Lineage, key: &[u8]) -> bool {
        let before = self.0.range(..=(lineage, key.to_vec())).next_back();
        before.is_some_and(|((of, _), last)| *of == lineage && last.as_slice() >= key)
    }

    /// Removes a range, and returns its lineage and its first and last keys.
    pub(super) fn pop_first(&mut self) -> Option<(Lineage, Vec<u8>, Vec<u8>)> {
        let ((lineage, first), last) = self.0.pop_first()?;
        Some((lineage, first, last))
    }

    pub(super) fn remove_lineages(&mut self, lineages: &[Lineage]) {
        self.0.retain(|(of, _), _| !lineages.contains(of));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_no_key_is_dropped() {
        let mut ranges = KeyRanges::default();
        let keys =
            (0..2 * RANGES_MAX).map(|number| (number * 7919 % 10_007).to_be_bytes().to_vec());
        for key in keys.clone() {
            ranges.add(Lineage(1), key.clone(), &key);
        }
        assert!(ranges.0.len() <= RANGES_MAX + 1);
        for key in keys {
            assert!(ranges.contains(Lineage(1), &key) && !ranges.contains(Lineage(2), &key));
        }
    }
}
