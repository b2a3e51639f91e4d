//! Chooses where to split a region, so that its pieces get equal shares of its bytes or requests.
//!
//! A directory is split only as a last resort, because every operation in it costs more from then on (P4).

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::place::{Bucket, Place};
use polyfs_schema::request::Space;

/// The bytes or requests of each place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlaceLoads(SortedMap<Place, u64>);

impl PlaceLoads {
    /// Adds to a place's load.
    pub fn add(&mut self, place: Place, amount: u64) {
        *self.0.entry(place).or_default() += amount;
    }

    /// The sum over all places.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// Whether a split could leave some load on both sides.
    #[must_use]
    pub fn is_divisible(&self) -> bool {
        self.0.len() > 1
    }

    /// The first place of each piece but the first, in rising order. There are at most `pieces` pieces, and none is empty.
    #[must_use]
    pub fn cuts(&self, space: Space, pieces: usize) -> Vec<Place> {
        let (total, pieces) = (u128::from(self.total()), pieces as u128);
        let (mut cuts, mut before, mut next) = (Vec::new(), 0, 1);
        let units = self.units(space);
        for (place, amount) in units.iter().map(|(at, amount)| (*at, u128::from(*amount))) {
            // A unit goes to the side on which its middle lies.
            let middle = (2 * before + amount) * pieces;
            if before > 0 && next < pieces && middle >= 2 * total * next {
                cuts.push(place);
                next = middle / (2 * total) + 1;
            }
            before += amount;
        }
        cuts
    }

    /// The loads of the units that stay together, by their first place. In a metadata region a unit is a whole bucket,
    /// unless that bucket has most of the load.
    fn units(&self, space: Space) -> SortedMap<Place, u64> {
        let mut buckets: SortedMap<Bucket, u64> = SortedMap::new();
        for (place, amount) in &self.0 {
            *buckets.entry(place.bucket()).or_default() += amount;
        }
        let (total, mut units, mut last) = (self.total(), SortedMap::new(), None);
        for (place, amount) in &self.0 {
            let bucket = place.bucket();
            let is_first = last.replace(bucket) != Some(bucket);
            let is_most = buckets[&bucket] > total / 2;
            let stays_whole = space == Space::Meta && (is_first || !is_most);
            let at = if stays_whole {
                Place::new(bucket, 0)
            } else {
                *place
            };
            *units.entry(at).or_default() += amount;
        }
        units
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loads(all: impl IntoIterator<Item = (u32, u8, u64)>) -> PlaceLoads {
        let mut loads = PlaceLoads::default();
        for (bucket, cell, amount) in all {
            loads.add(Place::new(Bucket(bucket), cell), amount);
        }
        loads
    }

    #[test]
    fn an_even_load_is_split_evenly() {
        let even = loads((0..100).map(|bucket| (bucket, 7, 10)));
        let at = |bucket| Place::new(Bucket(bucket), 7);
        assert_eq!(even.cuts(Space::Data, 2), [at(50)]);
        assert_eq!(even.cuts(Space::Data, 4), [at(25), at(50), at(75)]);
    }

    #[test]
    fn a_directory_stays_whole_unless_it_is_most_of_its_region() {
        let cells = |bucket, amount| (0..=255).map(move |cell| (bucket, cell, amount));
        let three = loads(cells(1, 10).chain(cells(2, 11)).chain(cells(3, 10)));
        let cuts = three.cuts(Space::Meta, 8);
        assert_eq!(cuts, [2, 3].map(|bucket| Place::new(Bucket(bucket), 0)));
        let huge = loads(cells(1, 0).chain(cells(2, 100)));
        assert_eq!(huge.cuts(Space::Meta, 2), [Place::new(Bucket(2), 128)]);
    }

    #[test]
    fn every_divisible_load_is_split() {
        for space in [Space::Meta, Space::Data] {
            for (left, right) in [(1, 1), (1, 1000), (1000, 1)] {
                for other in [(1, 9), (2, 0)] {
                    let two = loads([(1, 3, left), (other.0, other.1, right)]);
                    assert_eq!(two.cuts(space, 2).len(), 1, "{two:?}");
                }
            }
            assert_eq!(loads([(1, 3, 5)]).cuts(space, 4), []);
            assert_eq!(PlaceLoads::default().cuts(space, 4), []);
        }
    }
}
