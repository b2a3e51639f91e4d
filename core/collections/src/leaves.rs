//! A sequence that is stored in pieces, so that an insertion or removal moves only one piece.

use alloc::vec::Vec;
use core::{mem, slice};

use crate::iter::Items;

/// A leaf is split when it exceeds this length, or a length that grows with the square root of the sequence's.
const LEAF_LEN_MIN: usize = 32;
const LEAVES_PER_LEAF_ITEM: usize = 64;

/// The position of an item, or of the gap at the end of a leaf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    leaf: usize,
    index: usize,
}

pub(crate) type Refs<'a, T> = Items<slice::Iter<'a, Vec<T>>, slice::Iter<'a, T>>;
pub(crate) type Muts<'a, T> = Items<slice::IterMut<'a, Vec<T>>, slice::IterMut<'a, T>>;
pub(crate) type Owned<T> = Items<alloc::vec::IntoIter<Vec<T>>, alloc::vec::IntoIter<T>>;

#[derive(Clone)]
pub(crate) struct Leaves<T> {
    /// No leaf is empty, unless it is the only one.
    leaves: Vec<Vec<T>>,
    len: usize,
}

impl<T> Leaves<T> {
    pub(crate) const fn new() -> Self {
        Self {
            leaves: Vec::new(),
            len: 0,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, at: Position) -> &T {
        &self.leaves[at.leaf][at.index]
    }

    pub(crate) fn get_mut(&mut self, at: Position) -> &mut T {
        &mut self.leaves[at.leaf][at.index]
    }

    pub(crate) fn first(&self) -> Option<Position> {
        (self.len > 0).then_some(Position::default())
    }

    pub(crate) fn last(&self) -> Option<Position> {
        let end = self.end();
        Some(Position {
            leaf: end.leaf,
            index: end.index.checked_sub(1)?,
        })
    }

    pub(crate) fn end(&self) -> Position {
        match self.leaves.last() {
            Some(leaf) => Position {
                leaf: self.leaves.len() - 1,
                index: leaf.len(),
            },
            None => Position::default(),
        }
    }

    /// As `slice::binary_search_by`.
    pub(crate) fn search(
        &self,
        compare: impl Fn(&T) -> core::cmp::Ordering,
    ) -> Result<Position, Position> {
        let (mut leaf, mut end) = (0, self.leaves.len());
        if end == 0 {
            return Err(Position::default());
        }
        while end - leaf > 1 {
            let middle = leaf + (end - leaf) / 2;
            if compare(&self.leaves[middle][0]).is_gt() {
                end = middle;
            } else {
                leaf = middle;
            }
        }
        let items = self.leaves[leaf].as_slice();
        let (mut index, mut end) = (0, items.len());
        while index < end {
            let middle = index + (end - index) / 2;
            match compare(&items[middle]) {
                core::cmp::Ordering::Less => index = middle + 1,
                core::cmp::Ordering::Equal => {
                    return Ok(Position {
                        leaf,
                        index: middle,
                    });
                }
                core::cmp::Ordering::Greater => end = middle,
            }
        }
        Err(Position { leaf, index })
    }

    pub(crate) fn insert(&mut self, mut at: Position, item: T) -> &mut T {
        if self.leaves.is_empty() {
            self.leaves = alloc::vec![Vec::new()];
        }
        let len = self.leaves[at.leaf].len();
        if len >= LEAF_LEN_MIN.max(self.leaves.len() / LEAVES_PER_LEAF_ITEM) {
            // Ascending keys are common, and leave full leaves behind.
            let cut = if at == self.end() { len } else { len / 2 };
            let upper = self.leaves[at.leaf].split_off(cut);
            self.leaves.insert(at.leaf + 1, upper);
            if at.index >= cut {
                at = Position {
                    leaf: at.leaf + 1,
                    index: at.index - cut,
                };
            }
        }
        self.len += 1;
        self.leaves[at.leaf].insert(at.index, item);
        self.get_mut(at)
    }

    pub(crate) fn remove(&mut self, at: Position) -> T {
        let is_only = self.leaves.len() == 1;
        let leaf = &mut self.leaves[at.leaf];
        let item = leaf.remove(at.index);
        self.len -= 1;
        if leaf.is_empty() && !is_only {
            self.leaves.remove(at.leaf);
        } else {
            release_spare_capacity(leaf);
        }
        item
    }

    /// Takes a trait object, so that all callers share one copy.
    pub(crate) fn retain(&mut self, keep: &mut dyn FnMut(&mut T) -> bool) {
        let mut len = 0;
        self.leaves.retain_mut(|leaf| {
            leaf.retain_mut(&mut *keep);
            release_spare_capacity(leaf);
            len += leaf.len();
            !leaf.is_empty()
        });
        self.len = len;
    }

    pub(crate) fn remove_if(
        &mut self,
        from: Position,
        to: Position,
        select: &mut dyn FnMut(&mut T) -> bool,
    ) -> Vec<T> {
        let (mut count, mut items) = (0, self.range(from, to));
        while items.next().is_some() {
            count += 1;
        }
        let (mut at, mut removed) = (from, Vec::new());
        for _ in 0..count {
            if at.index == self.leaves[at.leaf].len() {
                at = Position {
                    leaf: at.leaf + 1,
                    index: 0,
                };
            }
            if select(self.get_mut(at)) {
                removed.push(self.remove(at));
            } else {
                at = at.after();
            }
        }
        removed
    }

    pub(crate) fn split_off(&mut self, at: Position) -> Self {
        if at == Position::default() {
            return mem::replace(self, Self::new());
        }
        let mut leaves = self.leaves.split_off(at.leaf + 1);
        let upper = self.leaves[at.leaf].split_off(at.index);
        if !upper.is_empty() {
            leaves.insert(0, upper);
        }
        if at.index == 0 {
            self.leaves.pop();
        }
        let mut len = 0;
        for leaf in &leaves {
            len += leaf.len();
        }
        self.len -= len;
        Self { leaves, len }
    }

    pub(crate) fn iter(&self) -> Refs<'_, T> {
        Items::new([].iter(), self.leaves.iter(), [].iter())
    }

    pub(crate) fn iter_mut(&mut self) -> Muts<'_, T> {
        Items::new([].iter_mut(), self.leaves.iter_mut(), [].iter_mut())
    }

    pub(crate) fn into_items(self) -> Owned<T> {
        Items::new(
            Default::default(),
            self.leaves.into_iter(),
            Default::default(),
        )
    }

    pub(crate) fn range(&self, from: Position, to: Position) -> Refs<'_, T> {
        let leaves = if from < to {
            &self.leaves[from.leaf..=to.leaf]
        } else {
            &[]
        };
        let (front, middle, back): (&[T], &[Vec<T>], &[T]) = match leaves {
            [] => (&[], &[], &[]),
            [only] => (&only[from.index..to.index], &[], &[]),
            [first, middle @ .., last] => (&first[from.index..], middle, &last[..to.index]),
        };
        Items::new(front.iter(), middle.iter(), back.iter())
    }

    pub(crate) fn range_mut(&mut self, from: Position, to: Position) -> Muts<'_, T> {
        let leaves = if from < to {
            &mut self.leaves[from.leaf..=to.leaf]
        } else {
            &mut []
        };
        let (front, middle, back): (&mut [T], &mut [Vec<T>], &mut [T]) = match leaves {
            [] => (&mut [], &mut [], &mut []),
            [only] => (&mut only[from.index..to.index], &mut [], &mut []),
            [first, middle @ .., last] => (&mut first[from.index..], middle, &mut last[..to.index]),
        };
        Items::new(front.iter_mut(), middle.iter_mut(), back.iter_mut())
    }
}

impl Position {
    /// The gap after the item at this position.
    pub(crate) const fn after(self) -> Self {
        Self {
            leaf: self.leaf,
            index: self.index + 1,
        }
    }
}

/// Keeps the memory proportional to the number of items.
fn release_spare_capacity<T>(leaf: &mut Vec<T>) {
    if leaf.capacity() > 4 * leaf.len().max(2) {
        leaf.shrink_to(2 * leaf.len());
    }
}
