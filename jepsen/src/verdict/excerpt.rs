//! What people are shown of a history that is wrong: the calls without which it would be wrong in another way, or not at all.
//!
//! Owns the leaving out of changes, which the model's own shrinking keeps. That could make a right history look wrong: so this
//! comes after the verdict, and never decides one.

use polyfs_model::history::{Event, History};
use polyfs_model::linearize::{self, Verdict};
use polyfs_model::reference::Tree;
use polyfs_schema::vfs::{Call, Reply};

/// Searches that are made at most.
const TRIES_MAX: usize = 300;
/// So many of the last calls stay: what was seen is mostly explained there.
const CONTEXT: usize = 8;

/// Leaves out calls, many at once and then fewer, as long as the same ones fit nowhere, for the same reasons.
pub(super) fn of(start: &Tree, wrong: &History) -> History {
    let mut small = wrong.in_order();
    let Some(complaint) = complaint_of(start, &small) else {
        return small;
    };
    let earlier = small.events().iter().rev().skip(CONTEXT);
    let earlier = earlier.filter(|event| !is_read(event, wrong));
    let mut spare: Vec<u64> = earlier.map(|event| event.invoked).collect();
    let (mut span, mut from) = (spare.len().div_ceil(2), 0);
    for _ in 0..TRIES_MAX {
        if from >= spare.len() {
            (span, from) = (span / 2, 0);
        }
        let tried = from..spare.len().min(from + span);
        if tried.is_empty() {
            break;
        }
        let without = small.only(|event| !spare[tried.clone()].contains(&event.invoked));
        if complaint_of(start, &without).as_ref() == Some(&complaint) {
            small = without;
            spare.drain(tried);
        } else {
            from += span;
        }
    }
    small
}

/// When the calls were made that fit nowhere, and what was expected of each.
fn complaint_of(start: &Tree, history: &History) -> Option<Vec<(u64, String)>> {
    let Verdict::Violated { stuck, .. } = linearize::check(start, history) else {
        return None;
    };
    let ordered = history.in_order();
    let made = |(at, expected): (usize, String)| (ordered.events()[at].invoked, expected);
    Some(stuck.into_iter().map(made).collect())
}

/// Without such a write a stale read would look like one of bytes that nobody wrote.
fn is_read(write: &Event, history: &History) -> bool {
    let Call::Write { data, .. } = &write.call else {
        return false;
    };
    let mut ends = history.events().iter().map(|event| &event.ended);
    ends.any(|end| matches!(end, Some((_, Ok(Reply::Data(read)))) if read == data))
}
