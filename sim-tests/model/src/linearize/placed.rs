//! The set of events that an order has placed.
//!
//! It is compact, because every state of a search has a copy, and calls with unknown outcomes may stay unplaced to the
//! end.

use std::collections::BTreeSet;

use super::only_asks;
use crate::history::Event;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Placed {
    count: usize,
    /// All events below this number are placed, except for `left_out` and read-only calls with unknown outcomes.
    below: usize,
    /// The unplaced events with unknown outcomes below `below`. Read-only ones are omitted: they never need a place.
    left_out: Vec<usize>,
    /// The placed events beyond `below`.
    ahead: BTreeSet<usize>,
}

/// The events that may come next: those that began before any unplaced one ended.
#[derive(Debug, Default)]
pub(super) struct Open {
    /// Those with a known outcome.
    pub(super) known: Vec<usize>,
    /// The others, except read-only ones.
    pub(super) unknown: Vec<usize>,
}

impl Placed {
    pub(super) fn nothing(events: &[Event]) -> Self {
        let mut nothing = Self::default();
        nothing.advance(events);
        nothing
    }

    /// The number of placed events.
    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// Whether every event with a known outcome is placed. The others need not have taken effect.
    pub(super) const fn is_complete(&self, events: &[Event]) -> bool {
        self.below == events.len()
    }

    pub(super) fn insert(&mut self, number: usize, events: &[Event]) {
        self.count += 1;
        match self.left_out.binary_search(&number) {
            Ok(at) => drop(self.left_out.remove(at)),
            Err(_) => drop(self.ahead.insert(number)),
        }
        self.advance(events);
    }

    fn advance(&mut self, events: &[Event]) {
        while let Some(event) = events.get(self.below) {
            if !self.ahead.remove(&self.below) {
                if event.ended.is_some() {
                    return;
                }
                if !only_asks(&event.call) {
                    self.left_out.push(self.below);
                }
            }
            self.below += 1;
        }
    }

    pub(super) fn candidates(&self, events: &[Event]) -> Open {
        let mut open = Open {
            unknown: self.left_out.clone(),
            known: Vec::new(),
        };
        let mut first_end = u64::MAX;
        for (number, event) in events.iter().enumerate().skip(self.below) {
            if event.invoked > first_end {
                break;
            }
            if self.ahead.contains(&number) {
                continue;
            }
            match &event.ended {
                Some((end, _)) => {
                    first_end = first_end.min(*end);
                    open.known.push(number);
                }
                None if only_asks(&event.call) => {}
                None => open.unknown.push(number),
            }
        }
        let may_come = |number: &usize| events[*number].invoked < first_end;
        open.known.retain(may_come);
        open.unknown.retain(may_come);
        open
    }
}
