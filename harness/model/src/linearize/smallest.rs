//! The fewest events of a history that still fit into no order.
//!
//! Owns what may be left out without making a right history look wrong: the end of time, and calls that only asked. What
//! somebody changed stays: without it others would have seen what nobody wrote.

use super::{Verdict, asks_only, check};
use crate::history::{Event, History, Kind};
use crate::reference::Tree;

/// Searches that are made at most.
const TRIES_MAX: usize = 400;

/// A part of a history that is violated as the whole is. Returns the whole when that is not.
#[must_use]
pub fn of(start: &Tree, history: &History) -> History {
    let is_wrong = |history: &History| matches!(check(start, history), Verdict::Violated { .. });
    // If there is no order up to some time, there is none later: look for the first.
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

/// A lookup may be the first to tell which inode a name stands for; without it later answers could not be understood.
fn is_question(event: &Event) -> bool {
    asks_only(event) && event.kind != Kind::Named
}

/// Leaves out questions, many at once and then fewer, as long as the rest is wrong.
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
