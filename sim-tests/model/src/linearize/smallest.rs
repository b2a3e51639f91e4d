//! Shrinks a history that is not linearizable to a small counterexample.
//!
//! Only a suffix and read-only calls can be removed without making a correct history look wrong. Changes must stay, or
//! other calls would appear to read data that was never written.

use super::{Verdict, asks_only, check};
use crate::history::{Event, History, Kind};
use crate::reference::Tree;

/// The most searches in one shrink.
const TRIES_MAX: usize = 400;

/// A subhistory that is still not linearizable. Returns the whole history if that shows no violation.
#[must_use]
pub fn of(start: &Tree, history: &History) -> History {
    let is_wrong = |history: &History| matches!(check(start, history), Verdict::Violated { .. });
    // If a prefix has no valid order, no longer one has: bisect for the shortest.
    let (mut right, mut wrong) = (0, history.last_step());
    while right + 1 < wrong {
        let middle = right.midpoint(wrong);
        if is_wrong(&history.until(middle)) {
            wrong = middle;
        } else {
            right = middle;
        }
    }
    without_questions(history.until(wrong), is_wrong)
}

/// A lookup may be the first to reveal a name's inode, and later replies would make no sense without it.
fn is_question(event: &Event) -> bool {
    asks_only(event) && event.kind != Kind::Named
}

/// Removes read-only calls in ever smaller groups, as long as the violation remains.
fn without_questions(mut small: History, is_wrong: impl Fn(&History) -> bool) -> History {
    let (mut span, mut tries) = (small.events().len().div_ceil(2).max(1), 0);
    loop {
        let mut from = 0;
        while from < small.events().len() && tries < TRIES_MAX {
            let mut number = 0;
            let without = small.only(|event| {
                number += 1;
                !((from + 1..=from + span).contains(&number) && is_question(event))
            });
            let is_shorter = without.events().len() < small.events().len();
            if is_shorter {
                tries += 1;
            }
            if is_shorter && is_wrong(&without) {
                small = without;
            } else {
                from += span;
            }
        }
        if span == 1 || tries >= TRIES_MAX {
            return small;
        }
        span = span.div_ceil(2);
    }
}
