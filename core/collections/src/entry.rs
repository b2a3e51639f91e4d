//! A place in a [`SortedMap`](crate::SortedMap), found once and then read, filled or removed.

use crate::leaves::{Leaves, Position};

/// As `btree_map::Entry`.
pub enum Entry<'a, K, V> {
    /// The key is absent.
    Vacant(VacantEntry<'a, K, V>),
    /// The key is present.
    Occupied(OccupiedEntry<'a, K, V>),
}

/// The place of an absent key.
pub struct VacantEntry<'a, K, V> {
    pub(crate) pairs: &'a mut Leaves<(K, V)>,
    pub(crate) at: Position,
    pub(crate) key: K,
}

/// A key that is present, and its value.
pub struct OccupiedEntry<'a, K, V> {
    pub(crate) pairs: &'a mut Leaves<(K, V)>,
    pub(crate) at: Position,
}

impl<'a, K, V> Entry<'a, K, V> {
    /// The value, which is `value` if the key was absent.
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    /// The value, which `make` creates if the key was absent.
    pub fn or_insert_with(self, make: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Self::Vacant(entry) => entry.insert(make()),
            Self::Occupied(entry) => entry.into_mut(),
        }
    }

    /// The value, which is the default if the key was absent.
    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    /// Changes the value if the key is present.
    #[must_use]
    pub fn and_modify(mut self, change: impl FnOnce(&mut V)) -> Self {
        if let Self::Occupied(entry) = &mut self {
            change(entry.get_mut());
        }
        self
    }
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    /// Inserts the key with this value.
    pub fn insert(self, value: V) -> &'a mut V {
        &mut self.pairs.insert(self.at, (self.key, value)).1
    }
}

impl<'a, K, V> OccupiedEntry<'a, K, V> {
    /// The key.
    #[must_use]
    pub fn key(&self) -> &K {
        &self.pairs.get(self.at).0
    }

    /// The value.
    #[must_use]
    pub fn get(&self) -> &V {
        &self.pairs.get(self.at).1
    }

    /// The value, for as long as the entry is borrowed.
    pub fn get_mut(&mut self) -> &mut V {
        &mut self.pairs.get_mut(self.at).1
    }

    /// The value, for as long as the map is borrowed.
    #[must_use]
    pub fn into_mut(self) -> &'a mut V {
        &mut self.pairs.get_mut(self.at).1
    }

    /// Removes the entry and returns its value.
    pub fn remove(self) -> V {
        self.remove_entry().1
    }

    /// Removes the entry and returns it.
    pub fn remove_entry(self) -> (K, V) {
        self.pairs.remove(self.at)
    }
}
