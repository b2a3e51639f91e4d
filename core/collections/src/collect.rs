//! Collecting into a standard B-tree without a sort.

/// `collect` into a `BTreeMap` or `BTreeSet` sorts first, which costs a copy of the standard sort at each call.
pub trait CompactCollect: Iterator + Sized {
    /// As `Iterator::collect`, but inserts the items one by one.
    fn compact_collect<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CompactCollect for I {}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_last_value_of_a_key_wins_as_in_collect() {
        let pairs = [(2, 'a'), (1, 'b'), (2, 'c')];
        let map: BTreeMap<u8, char> = pairs.into_iter().compact_collect();
        assert_eq!(map, BTreeMap::from(pairs));
    }
}
