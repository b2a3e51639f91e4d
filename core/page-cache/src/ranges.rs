//! A set of byte ranges.

use alloc::vec::Vec;
use core::ops::Range;

/// Every byte of a file.
pub(crate) const ALL: Range<u64> = 0..u64::MAX;

pub(crate) fn intersection(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}

pub(crate) fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    !intersection(a, b).is_empty()
}

/// Sorted ranges that are not empty and do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ranges(Vec<Range<u64>>);

impl Ranges {
    pub(crate) fn of(range: Range<u64>) -> Self {
        let mut ranges = Self::default();
        ranges.insert(range);
        ranges
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Range<u64>> {
        self.0.iter()
    }

    pub(crate) fn overlaps(&self, range: &Range<u64>) -> bool {
        self.iter().any(|own| overlap(own, range))
    }

    pub(crate) fn insert(&mut self, mut range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let first = self.0.partition_point(|own| own.end < range.start);
        let end = self.0.partition_point(|own| own.start <= range.end);
        for own in self.0.drain(first..end) {
            range = range.start.min(own.start)..range.end.max(own.end);
        }
        self.0.insert(first, range);
    }

    pub(crate) fn remove(&mut self, range: &Range<u64>) {
        let first = self.0.partition_point(|own| own.end <= range.start);
        let end = self.0.partition_point(|own| own.start < range.end);
        if first < end && !range.is_empty() {
            let rest = [
                self.0[first].start..range.start,
                range.end..self.0[end - 1].end,
            ];
            let rest = rest.into_iter().filter(|part| !part.is_empty());
            self.0.splice(first..end, rest);
        }
    }

    /// Fills the smallest gaps until at most `count` ranges remain.
    pub(crate) fn coarsen(&mut self, count: usize) {
        while self.0.len() > count {
            let gaps = self.0.windows(2).map(|pair| pair[0].end..pair[1].start);
            let smallest = gaps.min_by_key(|gap| gap.end - gap.start);
            self.insert(smallest.expect("there are several ranges"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bits(range: &Range<u64>) -> u32 {
        range.clone().map(|at| 1 << at).sum()
    }

    #[test]
    fn every_small_set_behaves_like_a_bitmap() {
        let all_bits = |set: &Ranges| set.iter().map(bits).sum::<u32>();
        for bitmap in 0..128_u32 {
            let mut set = Ranges::default();
            for at in (0..7).filter(|at| bitmap >> at & 1 == 1) {
                set.insert(at..at + 1);
            }
            for range in (0..64).map(|number| number / 8..number % 8) {
                let (mut more, mut less) = (set.clone(), set.clone());
                more.insert(range.clone());
                less.remove(&range);
                assert_eq!(all_bits(&more), bitmap | bits(&range));
                assert_eq!(all_bits(&less), bitmap & !bits(&range));
                assert_eq!(set.overlaps(&range), bitmap & bits(&range) != 0);
            }
            set.coarsen(2);
            assert!(set.iter().count() <= 2 && all_bits(&set) & bitmap == bitmap);
        }
    }
}
