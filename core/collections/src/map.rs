//! An ordered map over sorted vectors.

use core::borrow::Borrow;
use core::ops::{Bound, Index, RangeBounds};
use core::{fmt, mem};

use crate::entry::{Entry, OccupiedEntry, VacantEntry};
use crate::iter::{IntoIter, IntoKeys, IntoValues, Iter, IterMut, Keys, Values, ValuesMut};
use crate::leaves::{Leaves, Position};

/// An ordered map whose methods behave as those of `BTreeMap`, except that an inverted range is empty.
///
/// A lookup takes O(log n) comparisons. An insertion or removal also moves part of one leaf, which has at most 32
/// entries in a map of 30,000, and about 200 in a map of a million.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    pairs: Leaves<(K, V)>,
}

impl<K, V> SortedMap<K, V> {
    /// An empty map. It does not allocate.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            pairs: Leaves::new(),
        }
    }

    /// The number of entries.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.pairs.len()
    }

    /// Whether there is no entry.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = Self::new();
    }

    /// The entries in ascending order.
    #[must_use]
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter(self.pairs.iter())
    }

    /// The entries in ascending order, with mutable values.
    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut(self.pairs.iter_mut())
    }

    /// The keys in ascending order.
    #[must_use]
    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.pairs.iter())
    }

    /// The values in the order of their keys.
    #[must_use]
    pub fn values(&self) -> Values<'_, K, V> {
        Values(self.pairs.iter())
    }

    /// The mutable values in the order of their keys.
    pub fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.pairs.iter_mut())
    }

    /// Consumes the map and yields its keys.
    #[must_use]
    pub fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.pairs.into_items())
    }

    /// Consumes the map and yields its values.
    #[must_use]
    pub fn into_values(self) -> IntoValues<K, V> {
        IntoValues(self.pairs.into_items())
    }

    /// The entry with the lowest key.
    #[must_use]
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    /// The entry with the highest key.
    #[must_use]
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    /// The entry with the lowest key, to change or remove it.
    pub fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        let at = self.pairs.first()?;
        Some(OccupiedEntry {
            pairs: &mut self.pairs,
            at,
        })
    }

    /// Removes the entry with the lowest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let at = self.pairs.first()?;
        Some(self.pairs.remove(at))
    }

    /// Removes the entry with the highest key.
    pub fn pop_last(&mut self) -> Option<(K, V)> {
        let at = self.pairs.last()?;
        Some(self.pairs.remove(at))
    }

    /// Removes the entries for which `keep` returns false. It visits them in ascending order.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.pairs.retain(&mut |(key, value)| keep(key, value));
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        self.pairs.search(|pair| pair.0.borrow().cmp(key))
    }

    /// The value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(&self.pairs.get(self.search(key).ok()?).1)
    }

    /// The mutable value of a key.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let at = self.search(key).ok()?;
        Some(&mut self.pairs.get_mut(at).1)
    }

    /// Whether the key is present.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    /// Sets the value of a key, and returns its former value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(at) => Some(mem::replace(&mut self.pairs.get_mut(at).1, value)),
            Err(at) => {
                self.pairs.insert(at, (key, value));
                None
            }
        }
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let at = self.search(key).ok()?;
        Some(self.pairs.remove(at).1)
    }

    /// The place of a key.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        let found = self.search(&key);
        let pairs = &mut self.pairs;
        match found {
            Ok(at) => Entry::Occupied(OccupiedEntry { pairs, at }),
            Err(at) => Entry::Vacant(VacantEntry { pairs, at, key }),
        }
    }

    /// Removes and returns the entries from `key` on.
    #[must_use]
    pub fn split_off<Q: Ord + ?Sized>(&mut self, key: &Q) -> Self
    where
        K: Borrow<Q>,
    {
        let (Ok(at) | Err(at)) = self.search(key);
        Self {
            pairs: self.pairs.split_off(at),
        }
    }

    /// Moves all entries of `other` into this map. Their values replace those of equal keys.
    pub fn append(&mut self, other: &mut Self) {
        self.extend(mem::take(other));
    }

    fn positions<Q: Ord + ?Sized>(&self, start: Bound<&Q>, end: Bound<&Q>) -> (Position, Position)
    where
        K: Borrow<Q>,
    {
        let gap = |key, is_after| match self.search(key) {
            Ok(at) if is_after => at.after(),
            Ok(at) | Err(at) => at,
        };
        let from = match start {
            Bound::Included(key) => gap(key, false),
            Bound::Excluded(key) => gap(key, true),
            Bound::Unbounded => Position::default(),
        };
        let to = match end {
            Bound::Included(key) => gap(key, true),
            Bound::Excluded(key) => gap(key, false),
            Bound::Unbounded => self.pairs.end(),
        };
        (from, to)
    }

    /// The entries in a range of keys, in ascending order.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let (from, to) = self.positions(range.start_bound(), range.end_bound());
        Iter(self.pairs.range(from, to))
    }

    /// Removes the entries of a range that `select` returns true for, and yields them in ascending order. Unlike
    /// `BTreeMap::extract_if`, it removes them at once.
    pub fn remove_if<R: RangeBounds<K>>(
        &mut self,
        range: R,
        mut select: impl FnMut(&K, &mut V) -> bool,
    ) -> alloc::vec::IntoIter<(K, V)> {
        let (from, to) = self.positions(range.start_bound(), range.end_bound());
        let removed = self
            .pairs
            .remove_if(from, to, &mut |(key, value)| select(key, value));
        removed.into_iter()
    }

    /// The entries in a range of keys, with mutable values.
    pub fn range_mut<Q: Ord + ?Sized, R: RangeBounds<Q>>(&mut self, range: R) -> IterMut<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let (from, to) = self.positions(range.start_bound(), range.end_bound());
        IterMut(self.pairs.range_mut(from, to))
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map contains the key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, pairs: I) {
        for (key, value) in pairs {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        let mut map = Self::new();
        map.extend(pairs);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(pairs: [(K, V); N]) -> Self {
        Self::from_iter(pairs)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        IntoIter(self.pairs.into_items())
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}
