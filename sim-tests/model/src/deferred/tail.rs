//! The tails that a mount may have lost, and what remains of a history without one.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Reply};

use super::{end, reply, returned};
use crate::history::{Event, History, Kind, TailLoss};
use crate::reference::subject;

/// Of the changes that overlap a tail's first one, this many are tried on both sides of the cut.
const CONCURRENT_MAX: usize = 4;

/// A suffix of one mount's metadata changes.
pub(super) struct Tail {
    loss: TailLoss,
    /// The lost changes, by the step of their invocation.
    changes: BTreeSet<u64>,
    /// The inodes that they created.
    inodes: BTreeSet<Ino>,
    /// When the first of them returned.
    cut: u64,
}

impl Tail {
    /// All tails that the rule allows, from the empty one to the longest.
    pub(super) fn candidates(history: &History, loss: TailLoss) -> Vec<Self> {
        let (changes, creators) = (at_risk(history, loss), creators(history));
        let tail = |lost: &[&Event], cut| {
            let changes: BTreeSet<u64> = lost.iter().map(|event| event.invoked).collect();
            let is_lost = |ino: &Ino| {
                creators
                    .get(ino)
                    .is_some_and(|calls| calls.iter().all(|call| changes.contains(&call.invoked)))
            };
            let inodes = lost
                .iter()
                .filter_map(|event| returned(event))
                .filter(is_lost)
                .collect();
            Self {
                loss,
                changes,
                inodes,
                cut,
            }
        };
        let mut tails = vec![tail(&[], u64::MAX)];
        for first in &changes {
            let cut = end(first);
            let later = changes.iter().copied().filter(|event| end(event) > cut);
            // A call that outlasts the loss may have been carried out after it.
            let (concurrent, following): (Vec<&Event>, Vec<&Event>) =
                later.partition(|event| event.invoked < cut || end(event) > loss.step);
            for subset in 0..1_usize << concurrent.len().min(CONCURRENT_MAX) {
                let chosen = concurrent.iter().enumerate();
                let chosen =
                    chosen.filter(|(bit, _)| *bit >= CONCURRENT_MAX || (subset >> bit) & 1 == 1);
                let mut lost = following.clone();
                lost.extend(chosen.map(|(_, event)| *event).chain([*first]));
                tails.push(tail(&lost, cut));
            }
        }
        tails.retain(|tail| {
            tail.inodes
                .iter()
                .all(|ino| !first_fsync_succeeded(history, *ino))
        });
        tails.sort_by_key(Self::len);
        tails
    }

    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    /// The step from which the mount may have seen lost changes.
    pub(super) fn since(&self) -> u64 {
        self.changes.first().copied().unwrap_or(u64::MAX)
    }

    /// The part of an event that must be linearizable although this tail is lost.
    pub(super) fn remainder(&self, mut event: Event) -> Option<Event> {
        let overlaps = !self.changes.is_empty()
            && end(&event) > self.since()
            && event.invoked < self.loss.step;
        if event.client != self.loss.client || !overlaps || event.kind == Kind::Lost {
            return Some(event);
        }
        let mut inodes = subject(&event.call).into_iter().chain(returned(&event));
        if inodes.any(|ino| self.inodes.contains(&ino)) {
            return None;
        }
        let (is_lost, is_change) = (
            self.changes.contains(&event.invoked),
            is_change(&event.call),
        );
        let Some((_, outcome)) = &mut event.ended else {
            let follows = is_change && self.loss.crashed && event.invoked > self.cut;
            return (!follows).then_some(event);
        };
        // Content and locks are not ordered with metadata. Names and attributes may have shown the tail.
        match (&event.call, &*outcome) {
            (&Call::Create { flags, .. }, Ok(Reply::Created(attr, handle))) if is_lost => {
                (event.kind, event.call) = (
                    Kind::Call,
                    Call::Open {
                        ino: attr.ino,
                        flags,
                    },
                );
                *outcome = Ok(Reply::Opened(*handle));
            }
            _ if is_lost => return None,
            (Call::SetAttr { .. }, Ok(_)) => *outcome = Ok(Reply::Done),
            (
                Call::Lookup { .. }
                | Call::GetAttr { .. }
                | Call::Revalidate { .. }
                | Call::ReadDir { .. }
                | Call::GetXattr { .. }
                | Call::ListXattr { .. },
                _,
            )
            | (_, Err(_)) => return None,
            _ => {}
        }
        Some(event)
    }
}

/// The acknowledged changes of a mount that nothing had made durable at a loss.
pub(super) fn at_risk(history: &History, loss: TailLoss) -> Vec<&Event> {
    let is_before = |event: &Event| event.client == loss.client && event.invoked < loss.step;
    let own = || {
        let own = history.events().iter().filter(|event| is_before(event));
        own.filter(|event| event.kind != Kind::Lost && reply(event).is_some())
    };
    let is_barrier = |event: &&Event| match event.call {
        Call::Sync { .. } => true,
        // Without a lock, an unlock hands nothing over.
        Call::Unlock {
            ino,
            owner,
            start,
            end: last,
        } => {
            let previous = own().rfind(|other| {
                matches!(
                    other.call,
                    Call::SetLock { .. }
                        | Call::Unlock { .. }
                        | Call::Flush { .. }
                        | Call::Release { .. }
                ) && subject(&other.call) == Some(ino)
                    && other.invoked < event.invoked
            });
            previous.is_some_and(|other| {
                matches!(other.call, Call::SetLock { owner: holder, lock, .. } if holder == owner && lock.start <= last && start <= lock.end)
                    && end(other) < event.invoked
            })
        }
        _ => false,
    };
    let barrier = own().rfind(is_barrier).map(|event| event.invoked);
    let earlier = history
        .tail_losses()
        .iter()
        .filter(|other| other.client == loss.client && other.step < loss.step);
    // The search would find this too: an inode that others saw was created, and so was everything before it.
    let seen: BTreeSet<Ino> = history
        .events()
        .iter()
        .filter(|event| event.client != loss.client)
        .filter_map(returned)
        .collect();
    let witnessed = own().filter(|event| creates_for_sure(&event.call) && end(event) < loss.step);
    let witnessed: Vec<u64> = witnessed
        .filter(|event| returned(event).is_some_and(|ino| seen.contains(&ino)))
        .map(|event| event.invoked)
        .collect();
    let durable = earlier
        .map(|other| other.step)
        .chain(barrier)
        .chain(witnessed.last().copied())
        .max()
        .unwrap_or(0);
    own()
        .filter(|event| {
            is_change(&event.call) && end(event) > durable && !witnessed.contains(&event.invoked)
        })
        .collect()
}

/// For each inode, the calls that may have created it.
fn creators(history: &History) -> BTreeMap<Ino, Vec<&Event>> {
    let mut first_seen: BTreeMap<Ino, u64> = BTreeMap::new();
    let mut creators: BTreeMap<Ino, Vec<&Event>> = BTreeMap::new();
    for event in history.events() {
        let Some(ino) = returned(event) else { continue };
        let seen = first_seen.entry(ino).or_insert(u64::MAX);
        if matches!(event.call, Call::Make { .. } | Call::Create { .. }) && event.invoked < *seen {
            creators.entry(ino).or_default().push(event);
        }
        *seen = end(event).min(*seen);
    }
    creators
}

/// A loss is reported once, so only the first fsync of an inode proves that it exists.
fn first_fsync_succeeded(history: &History, of: Ino) -> bool {
    let is_fsync = |event: &&Event| {
        event.kind == Kind::Call && matches!(event.call, Call::Sync { ino, .. } if ino == of)
    };
    history
        .events()
        .iter()
        .find(is_fsync)
        .and_then(reply)
        .is_some()
}

pub(super) const fn creates_for_sure(call: &Call) -> bool {
    match call {
        Call::Create { flags, .. } => flags.exclusive,
        _ => matches!(call, Call::Make { .. }),
    }
}

const fn is_change(call: &Call) -> bool {
    matches!(
        call,
        Call::Make { .. }
            | Call::Create { .. }
            | Call::Link { .. }
            | Call::Unlink { .. }
            | Call::RemoveDir { .. }
            | Call::Rename { .. }
            | Call::SetAttr { size: None, .. }
            | Call::SetXattr { .. }
            | Call::RemoveXattr { .. }
    )
}
