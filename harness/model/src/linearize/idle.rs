//! Calls whose end nobody learnt, once they have a place in an order: whether they need it there.
//!
//! Owns the rule by which a search leaves out orders that another one stands for: of those that differ only in when such
//! calls came, without anybody seeing the difference, the one is tried in which each came as late as possible. Whether
//! anybody sees a difference is not guessed from what calls are about: both orders are carried out.

use crate::history::Event;
use crate::reference::Tree;

/// The end of an order since a call came that nothing after it has needed yet. Nothing when there is no such call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Idle(Option<Since>);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Since {
    /// The state before.
    start: Tree,
    /// All events since.
    order: Vec<usize>,
    /// Those of them that nothing has needed.
    unneeded: Vec<usize>,
}

impl Since {
    /// The state after these events, if they may come so.
    fn after(&self, order: impl Iterator<Item = usize>, events: &[Event]) -> Option<Tree> {
        let mut tree = self.start.clone();
        for number in order {
            tree = tree.after(&events[number])?;
        }
        Some(tree)
    }

    /// Whether `late` could as well come right after `next`, which led to `after`.
    fn may_wait(&self, late: usize, next: usize, after: &Tree, events: &[Event]) -> bool {
        let others = self.order.iter().copied().filter(|other| *other != late);
        let order = others.chain([next, late]);
        self.after(order, events).is_some_and(|tree| tree == *after)
    }
}

impl Idle {
    /// Whether another order that is tried stands for all in which this event comes next, and leads to `after`.
    pub(super) fn is_stood_for(&self, next: usize, after: &Tree, events: &[Event]) -> bool {
        let Some(since) = &self.0 else {
            return false;
        };
        if events[next].ended.is_some() {
            let mut unneeded = since.unneeded.iter();
            return unneeded.any(|late| since.may_wait(*late, next, after, events));
        }
        // Of two that don't concern each other the one with the lower number comes first.
        let last = since.order.last().copied();
        last.is_some_and(|last| {
            next < last && events[last].ended.is_none() && since.may_wait(last, next, after, events)
        })
    }

    /// An event came next, and led from one state to another.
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
