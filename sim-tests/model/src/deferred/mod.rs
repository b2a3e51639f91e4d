//! Checks histories of volumes with deferred metadata.
//!
//! At each [`TailLoss`] a mount may lose a *tail*: a suffix of its metadata changes that no fsync or unlock covered.
//! The checker searches for tails without which the history is linearizable. A change that another mount saw therefore
//! cannot be lost, and a history without losses gets the ordinary check.

mod files;
mod tail;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Reply};

pub use self::files::incomplete_files;
use self::tail::Tail;
use crate::history::{Event, History, TailLoss};
use crate::linearize::{self, Verdict};
use crate::reference::Tree;

/// Combinations of tails to try before the history counts as wrong.
const ATTEMPTS_MAX: usize = 500;

/// The best explanation of a history.
#[derive(Debug)]
pub struct Surviving {
    /// The history without the lost tails.
    pub history: History,
    /// How many acknowledged changes were in those tails.
    pub lost_changes: usize,
    /// The verdict on `history`.
    pub verdict: Verdict,
}

impl Surviving {
    /// The step that no order gets past.
    fn progress(&self) -> u64 {
        let (Verdict::Violated { stuck, .. } | Verdict::TooHard { stuck, .. }) = &self.verdict
        else {
            return u64::MAX;
        };
        let ordered = self.history.in_order();
        let ends = stuck.iter().map(|(at, _)| end(&ordered.events()[*at]));
        ends.min().unwrap_or(0)
    }
}

/// Whether a call got EBADF because its handle was released while it waited for a flush. It then has no effect. The
/// simulated programs may close a file that another thread uses, while a kernel delays the release.
fn lost_race_with_release(history: &History, event: &Event) -> bool {
    let (Call::Allocate { handle, .. } | Call::Write { handle, .. } | Call::Read { handle, .. }) =
        event.call
    else {
        return false;
    };
    let releases = |other: &Event| {
        other.client == event.client
            && (event.invoked..end(event)).contains(&other.invoked)
            && matches!(other.call, Call::Release { handle: released, .. } if released == handle)
    };
    matches!(event.ended, Some((_, Err(FsError::BadHandle))))
        && history.events().iter().any(releases)
}

/// Finds the tails that make a history linearizable, or else those that explain most of it.
#[must_use]
pub fn check(start: &Tree, history: &History) -> Surviving {
    let losses = history.tail_losses();
    let candidates: Vec<Vec<Tail>> = losses
        .iter()
        .map(|loss| Tail::candidates(history, *loss))
        .collect();
    let history = &match losses.is_empty() {
        true => history.clone(),
        false => files::pin_lost_writes(history),
    };
    let attempt = |choice: &[usize]| {
        let tails: Vec<&Tail> = candidates
            .iter()
            .zip(choice)
            .map(|(all, at)| &all[*at])
            .collect();
        let events = history.events().iter();
        let events = events.filter(|event| !lost_race_with_release(history, event));
        let kept = events.filter_map(|event| {
            tails
                .iter()
                .try_fold(event.clone(), |event, tail| tail.remainder(event))
        });
        let history = history.with(kept.collect());
        Surviving {
            verdict: linearize::check(start, &history),
            lost_changes: tails.iter().map(|tail| tail.len()).sum(),
            history,
        }
    };
    // Best-first: vary one tail of the choice that got furthest, preferring fewer variations since the last gain.
    let mut choice = vec![0; losses.len()];
    let mut best = attempt(&choice);
    let (mut progress, mut distance) = (best.progress(), 0);
    let mut furthest = progress;
    let longest: Vec<usize> = candidates.iter().map(|all| all.len() - 1).collect();
    let mut open = BinaryHeap::from([(progress, Reverse((0, 0)), longest)]);
    let mut tried = BTreeSet::from([choice.clone()]);
    while matches!(best.verdict, Verdict::Violated { .. }) && tried.len() < ATTEMPTS_MAX {
        for (loss, tails) in candidates.iter().enumerate() {
            if tails.iter().all(|tail| tail.since() > progress) {
                continue;
            }
            for at in 0..tails.len() {
                let mut next = choice.clone();
                next[loss] = at;
                open.push((
                    progress,
                    Reverse((distance + 1, at.abs_diff(choice[loss]))),
                    next,
                ));
            }
        }
        let untried =
            std::iter::from_fn(|| open.pop()).find(|(.., next)| tried.insert(next.clone()));
        let Some((before, Reverse((variations, _)), next)) = untried else {
            break;
        };
        let result = attempt(&next);
        (choice, progress) = (next, result.progress());
        distance = if progress > before { 0 } else { variations };
        if progress > furthest {
            (best, furthest) = (result, progress);
        }
    }
    best
}

/// The history in which every change that may be lost has an unknown outcome, for checkers that search no order.
#[must_use]
pub fn with_uncertain_tails(history: &History) -> History {
    let at_risk = |loss: &TailLoss| tail::at_risk(history, *loss);
    let uncertain: BTreeSet<u64> = history
        .tail_losses()
        .iter()
        .flat_map(at_risk)
        .map(|event| event.invoked)
        .collect();
    let mut events = history.events().to_vec();
    for event in events
        .iter_mut()
        .filter(|event| uncertain.contains(&event.invoked))
    {
        event.ended = None;
    }
    history.with(events)
}

/// The step at which an event ended; `u64::MAX` if its outcome is unknown.
fn end(event: &Event) -> u64 {
    event.ended.as_ref().map_or(u64::MAX, |(at, _)| *at)
}

fn reply(event: &Event) -> Option<&Reply> {
    event.ended.as_ref()?.1.as_ref().ok()
}

/// The inode whose attributes an event returned.
fn returned(event: &Event) -> Option<Ino> {
    match reply(event)? {
        Reply::Attr(attr) | Reply::Created(attr, _) => Some(attr.ino),
        _ => None,
    }
}
