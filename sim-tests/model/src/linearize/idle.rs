//! Prunes orders that place a call with an unknown outcome earlier than necessary.
//!
//! Of the orders that differ only in unobserved positions of such calls, the search tries the one in which each is as
//! late as possible. Whether a difference is observable is not guessed from the arguments: both orders are executed.

use crate::history::Event;
use crate::reference::Tree;

/// The suffix of an order that starts at a call which no later event has depended on; `None` if there is no such call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Idle(Option<Since>);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Since {
    /// The state before the suffix.
    start: Tree,
    /// The events of the suffix.
    order: Vec<usize>,
    /// Those of them that no event has depended on.
    unneeded: Vec<usize>,
}

impl Since {
    /// The state after these events, if that order is valid.
    fn after(&self, order: impl Iterator<Item = usize>, events: &[Event]) -> Option<Tree> {
        let mut tree = self.start.clone();
        for number in order {
            tree = tree.after(&events[number])?;
        }
        Some(tree)
    }

    /// Whether `late` could be postponed until just after `next`, which led to `after`.
    fn may_wait(&self, late: usize, next: usize, after: &Tree, events: &[Event]) -> bool {
        let others = self.order.iter().copied().filter(|other| *other != late);
        let order = others.chain([next, late]);
        self.after(order, events).is_some_and(|tree| tree == *after)
    }
}

impl Idle {
    /// Whether another order that the search tries is equivalent to placing `next` here, which leads to `after`.
    pub(super) fn is_stood_for(&self, next: usize, after: &Tree, events: &[Event]) -> bool {
        let Some(since) = &self.0 else {
            return false;
        };
        if events[next].ended.is_some() {
            let mut unneeded = since.unneeded.iter();
            return unneeded.any(|late| since.may_wait(*late, next, after, events));
        }
        // Of two independent events, the one with the lower number comes first.
        let last = since.order.last().copied();
        last.is_some_and(|last| {
            next < last && events[last].ended.is_none() && since.may_wait(last, next, after, events)
        })
    }

    /// Records that `next` was placed, and the states before and after it.
    pub(super) fn place(&mut self, next: usize, (before, after): (&Tree, &Tree), events: &[Event]) {
        let is_unknown = events[next].ended.is_none();
        let Some(since) = &mut self.0 else {
            self.0 = is_unknown.then(|| Since {
                start: before.clone(),
                order: vec![next],
                unneeded: vec![next],
            });
            return;
        };
        if is_unknown {
            since.unneeded.push(next);
        } else {
            let mut unneeded = std::mem::take(&mut since.unneeded);
            unneeded.retain(|late| since.may_wait(*late, next, after, events));
            since.unneeded = unneeded;
        }
        since.order.push(next);
        if since.unneeded.is_empty() {
            self.0 = None;
        }
    }
}
