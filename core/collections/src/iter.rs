//! The iterators of [`SortedMap`](crate::SortedMap) and [`SortedSet`](crate::SortedSet).

use crate::leaves::{Muts, Owned, Refs};

/// The rest of one leaf, then whole leaves, then the start of another.
#[derive(Clone)]
pub(crate) struct Items<L, I> {
    front: I,
    middle: L,
    back: I,
}

impl<L, I> Items<L, I>
where
    L: DoubleEndedIterator<Item: IntoIterator<IntoIter = I>>,
    I: DoubleEndedIterator + ExactSizeIterator,
{
    pub(crate) const fn new(front: I, middle: L, back: I) -> Self {
        Self {
            front,
            middle,
            back,
        }
    }

    pub(crate) fn next(&mut self) -> Option<I::Item> {
        loop {
            if let Some(item) = self.front.next() {
                return Some(item);
            }
            match self.middle.next() {
                Some(leaf) => self.front = leaf.into_iter(),
                None => return self.back.next(),
            }
        }
    }

    fn next_back(&mut self) -> Option<I::Item> {
        loop {
            if let Some(item) = self.back.next_back() {
                return Some(item);
            }
            match self.middle.next_back() {
                Some(leaf) => self.back = leaf.into_iter(),
                None => return self.front.next_back(),
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.front.len() + self.back.len(), None)
    }
}

macro_rules! iterator {
    ($(#[$attribute:meta])* $name:ident<$($a:lifetime,)? K, V>($items:ty) -> $item:ty, |$pair:pat_param| $value:expr) => {
        $(#[$attribute])*
        pub struct $name<$($a,)? K, V>(pub(crate) $items);

        impl<$($a,)? K, V> Iterator for $name<$($a,)? K, V> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                let $pair = self.0.next()?;
                Some($value)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                self.0.size_hint()
            }

            fn last(mut self) -> Option<$item> {
                self.next_back()
            }
        }

        impl<$($a,)? K, V> DoubleEndedIterator for $name<$($a,)? K, V> {
            fn next_back(&mut self) -> Option<$item> {
                let $pair = self.0.next_back()?;
                Some($value)
            }
        }
    };
}

iterator!(
    /// Keys and values.
    Iter<'a, K, V>(Refs<'a, (K, V)>) -> (&'a K, &'a V), |(key, value)| (key, value)
);
iterator!(
    /// Keys and mutable values.
    IterMut<'a, K, V>(Muts<'a, (K, V)>) -> (&'a K, &'a mut V), |(key, value)| (key, value)
);
iterator!(
    /// Keys.
    Keys<'a, K, V>(Refs<'a, (K, V)>) -> &'a K, |(key, _)| key
);
iterator!(
    /// Values.
    Values<'a, K, V>(Refs<'a, (K, V)>) -> &'a V, |(_, value)| value
);
iterator!(
    /// Mutable values.
    ValuesMut<'a, K, V>(Muts<'a, (K, V)>) -> &'a mut V, |(_, value)| value
);
iterator!(
    /// Owned keys and values.
    IntoIter<K, V>(Owned<(K, V)>) -> (K, V), |pair| pair
);
iterator!(
    /// Owned keys.
    IntoKeys<K, V>(Owned<(K, V)>) -> K, |(key, _)| key
);
iterator!(
    /// Owned values.
    IntoValues<K, V>(Owned<(K, V)>) -> V, |(_, value)| value
);

macro_rules! clone {
    ($($name:ident),*) => {$(
        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                Self(self.0.clone())
            }
        }
    )*};
}

clone!(Iter, Keys, Values);
