//! A history: calls, their start and end, and their outcomes.
//!
//! This module only records it; the checkers are elsewhere.

mod cuts;
mod parts;
mod steps;

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::attr::FileKind;
use polyfs_schema::place::{Ino, Place, Salt};
use polyfs_schema::vfs::{AllocateMode, Call, Handle, LockOwner, Outcome, Reply};
use serde::{Deserialize, Serialize};

use crate::calls;

/// One mount of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientId(pub u32);

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A call.
    Call,
    /// A call that a program made through the kernel. Only the number and type of the inode in its reply are known; a
    /// separate call fetches the attributes.
    Named,
    /// The part of a content change with an unknown outcome that lies within the file's size at that time. Data is
    /// committed before the size (P9), so a mount that crashes between the two has done this much.
    WithinSize,
    /// The mount's lease expired with uncommitted changes of the call's inode, which can no longer be saved. All, some
    /// or none of them took effect (P8), at some time between the first of them and now.
    Lost,
    /// The truncation by an open with O_TRUNC, at some time during the call. open(2) does not promise that its lookup
    /// and its truncation are atomic.
    Cut,
}

/// One call, or one step or effect of a call.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The kind of event.
    pub kind: Kind,
    /// The calling mount.
    pub client: ClientId,
    /// The call.
    pub call: Call,
    /// The step of the history at which it began.
    pub invoked: u64,
    /// Its last step and its outcome. `None` if the outcome is unknown: the call may have taken effect at any time
    /// since, or never.
    pub ended: Option<(u64, Outcome)>,
}

/// A moment at which a mount of a deferred volume may have lost its last metadata changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TailLoss {
    /// The mount.
    pub client: ClientId,
    /// When, in the history's steps.
    pub step: u64,
    /// The mount crashed; otherwise it reported the loss and went on.
    pub crashed: bool,
}

/// Calls in the order in which they were made.
#[derive(Clone, Debug, Default)]
pub struct History {
    events: Vec<Event>,
    steps: u64,
    cuts: cuts::Cuts,
    tail_losses: Vec<TailLoss>,
}

impl History {
    /// Records the start of a call, and returns its event number.
    pub fn invoke(&mut self, client: ClientId, call: Call) -> usize {
        self.invoke_as(Kind::Call, client, call)
    }

    /// Like [`Self::invoke`], for an event of a given kind.
    pub fn invoke_as(&mut self, kind: Kind, client: ClientId, call: Call) -> usize {
        self.steps += 1;
        self.events.push(Event {
            kind,
            client,
            call,
            invoked: self.steps,
            ended: None,
        });
        self.events.len() - 1
    }

    /// Records the outcome of a call.
    ///
    /// # Panics
    /// If it has already ended: each call has one outcome.
    pub fn end(&mut self, event: usize, outcome: Outcome) {
        self.steps += 1;
        let event = &mut self.events[event];
        assert!(
            event.ended.is_none(),
            "a call has one outcome: {event:?} and {outcome:?}"
        );
        event.ended = Some((self.steps, outcome));
    }

    /// Records that a call without an outcome is known to have had no effect, so no linearization needs it.
    pub fn changed_nothing(&mut self, event: usize) {
        self.events[event].call = Call::StatFs;
    }

    /// Records a split: from now on, a directory's names before and after `at` are in different regions (P4).
    pub fn cut(&mut self, dir: Ino, salt: Salt, at: Place) {
        self.cuts.add(dir, salt, at, self.steps);
    }

    /// For callers that do not know the split boundaries: assumes that every directory in a reply may be split
    /// anywhere.
    pub fn cut_everywhere(&mut self) {
        for (dir, salt) in self.directories() {
            for cell in 1..=u8::MAX {
                self.cuts.add(dir, salt, Place::new(dir.bucket(), cell), 0);
            }
        }
    }

    /// The current step, by which a caller can refer to this moment later.
    #[must_use]
    pub const fn step(&self) -> u64 {
        self.steps
    }

    /// As [`Self::cut`], from an earlier step on, for every directory of that bucket whose attributes are in a reply.
    pub fn cut_after(&mut self, step: u64, at: Place) {
        for (dir, salt) in self.directories() {
            if dir.bucket() == at.bucket() {
                self.cuts.add(dir, salt, at, step);
            }
        }
    }

    fn directories(&self) -> BTreeMap<Ino, Salt> {
        let shown = self.events.iter().filter_map(|event| match &event.ended {
            Some((_, Ok(Reply::Attr(attr)))) if attr.kind == FileKind::Directory => {
                Some((attr.ino, attr.salt))
            }
            _ => None,
        });
        shown.collect()
    }

    /// A history with other events and the same directory splits.
    pub(crate) fn with(&self, events: Vec<Event>) -> Self {
        Self {
            events,
            steps: self.steps,
            cuts: self.cuts.clone(),
            tail_losses: self.tail_losses.clone(),
        }
    }

    /// Records a [`TailLoss`]. Only [`crate::deferred`] takes it into account.
    pub fn may_lose_tail(&mut self, client: ClientId, crashed: bool) {
        self.steps += 1;
        self.tail_losses.push(TailLoss {
            client,
            step: self.steps,
            crashed,
        });
    }

    /// The recorded losses, oldest first.
    #[must_use]
    pub fn tail_losses(&self) -> &[TailLoss] {
        &self.tail_losses
    }

    /// The same events with these losses.
    #[must_use]
    pub fn with_tail_losses(self, tail_losses: Vec<TailLoss>) -> Self {
        Self {
            tail_losses,
            ..self
        }
    }

    /// Records that a mount has lost uncommitted changes of an inode. Its open handles will return EIO.
    pub fn lost(&mut self, client: ClientId, ino: Ino) {
        self.lost_since(client, ino, self.unsynced_since(client, ino, false));
    }

    fn lost_since(&mut self, client: ClientId, ino: Ino, since: Option<u64>) {
        // The event spans a step even if nothing was unsynced: the search would never place one of zero length.
        self.steps += 2;
        self.events.push(Event {
            kind: Kind::Lost,
            client,
            call: calls::fdatasync(ino, None),
            invoked: since.unwrap_or(self.steps - 1),
            ended: Some((self.steps, Ok(Reply::Done))),
        });
    }

    fn is_writable(&self, client: ClientId, handle: Handle) -> bool {
        let mut own = self.events.iter().filter(|event| event.client == client);
        own.any(|event| match (&event.call, &event.ended) {
            (
                Call::Open { flags, .. } | Call::Create { flags, .. },
                Some((_, Ok(Reply::Opened(opened) | Reply::Created(_, opened)))),
            ) => *opened == handle && flags.write,
            _ => false,
        })
    }

    /// The start of the first change of an inode's content that no sync by its mount has covered.
    fn unsynced_since(&self, client: ClientId, ino: Ino, close_syncs: bool) -> Option<u64> {
        let mut since = None;
        for event in self.events.iter().filter(|event| event.client == client) {
            let (synced, changes) = match &event.call {
                Call::Sync { ino: of, .. } if *of == ino => {
                    (matches!(event.ended, Some((_, Ok(_)))), false)
                }
                Call::Flush {
                    ino: of, handle, ..
                } if *of == ino && close_syncs => {
                    let is_closed = matches!(event.ended, Some((_, Ok(_))));
                    (is_closed && self.is_writable(client, *handle), false)
                }
                Call::Write { ino: of, .. } | Call::Allocate { ino: of, .. } => (false, *of == ino),
                Call::SetAttr { ino: of, size, .. } => (false, *of == ino && size.is_some()),
                Call::Open { ino: of, flags } => (false, *of == ino && flags.truncate),
                Call::Create { flags, .. } => {
                    let made = match &event.ended {
                        Some((_, Ok(Reply::Created(attr, _)))) => attr.ino == ino,
                        Some(_) => false,
                        None => true,
                    };
                    (false, flags.truncate && made)
                }
                _ => (false, false),
            };
            // Threads overlap, so a write during a sync counts from the start of that sync.
            if synced {
                since = since.map(|_| event.invoked);
            } else if changes {
                since.get_or_insert(event.invoked);
            }
        }
        since
    }

    /// Records a mount's crash. All, some or none of its unsynced writes took effect.
    pub fn died(&mut self, client: ClientId) {
        self.died_with(client, false);
    }

    /// As [`Self::died`]. With `close_syncs`, the successful close of a writable handle counts as an fsync.
    pub fn died_with(&mut self, client: ClientId, close_syncs: bool) {
        let mut written = BTreeSet::new();
        for event in self.events.iter().filter(|event| event.client == client) {
            match (&event.call, &event.ended) {
                (
                    Call::Write { ino, .. }
                    | Call::Allocate { ino, .. }
                    | Call::SetAttr { ino, .. }
                    | Call::Open { ino, .. },
                    _,
                ) => drop(written.insert(*ino)),
                (Call::Create { .. }, Some((_, Ok(Reply::Created(attr, _))))) => {
                    written.insert(attr.ino);
                }
                _ => {}
            }
        }
        for ino in written {
            if let since @ Some(_) = self.unsynced_since(client, ino, close_syncs) {
                self.lost_since(client, ino, since);
            }
        }
        // The loss covers the possible effects of its last writes, because the next lease holder fences them.
        let last = self.events.iter_mut();
        for event in last.filter(|event| event.client == client && event.ended.is_none()) {
            if event.kind == Kind::Call && may_grow(&event.call) {
                event.call = Call::StatFs;
            }
        }
    }

    /// Records the end of a mount's session. Its locks may be released at any time from now on.
    pub fn locks_gone(&mut self, client: ClientId) {
        let own = || self.events.iter().filter(|event| event.client == client);
        let closed_after = |file: (Ino, LockOwner), at: u64| {
            own().any(|event| match &event.call {
                Call::Release {
                    ino,
                    owner: Some(owner),
                    ..
                } => {
                    let done = matches!(event.ended, Some((_, Ok(_))));
                    done && (*ino, *owner) == file && event.invoked > at
                }
                _ => false,
            })
        };
        let mut locked = BTreeSet::new();
        for event in own() {
            let Call::SetLock { ino, owner, .. } = &event.call else {
                continue;
            };
            // A lock call that ended while the file was being closed may have taken effect after the close.
            let held = match event.ended {
                Some((_, Err(_))) => false,
                Some((at, Ok(_))) => !closed_after((*ino, *owner), at),
                None => true,
            };
            if held {
                locked.insert((*ino, *owner));
            }
        }
        for (ino, owner) in locked {
            let (start, end) = (0, u64::MAX);
            self.invoke(client, calls::unlock(ino, owner, start, end));
        }
    }

    /// Adds, for each content change with an unknown outcome, the part of it that may have taken effect alone.
    #[must_use]
    pub fn with_parts_of_unknown_ends(&self) -> Self {
        let mut events = Vec::with_capacity(self.events.len());
        for event in &self.events {
            events.push(event.clone());
            if event.kind == Kind::Call && event.ended.is_none() && may_grow(&event.call) {
                events.push(Event {
                    kind: Kind::WithinSize,
                    ..event.clone()
                });
            }
        }
        self.with(events)
    }

    /// The history to check, sorted by start. Calls that a local filesystem executes in several steps are split into
    /// those, each of which happened at some time within the call.
    #[must_use]
    pub fn in_order(&self) -> Self {
        let cut = |event: &Event| {
            let steps = match &event.ended {
                Some((at, outcome)) if event.kind == Kind::Call => {
                    let step = |step: steps::Step| Event {
                        kind: step.kind,
                        call: step.call,
                        ended: Some((*at, step.outcome)),
                        ..event.clone()
                    };
                    steps::of(&event.call, outcome, &self.cuts.at(*at, &self.events))
                        .into_iter()
                        .map(step)
                        .collect()
                }
                _ => Vec::new(),
            };
            if steps.is_empty() {
                vec![event.clone()]
            } else {
                steps
            }
        };
        let mut events: Vec<Event> = self.events.iter().flat_map(cut).collect();
        events.sort_by_key(|event| event.invoked);
        self.with(events)
    }

    /// Rebuilds a history from the result of [`Self::events`].
    #[must_use]
    pub fn of(events: Vec<Event>) -> Self {
        let last = |event: &Event| event.ended.as_ref().map_or(event.invoked, |(at, _)| *at);
        let steps = events.iter().map(last).max().unwrap_or_default();
        Self {
            events,
            steps,
            ..Self::default()
        }
    }

    /// Keeps only the events that the predicate accepts; another checker covers the rest.
    #[must_use]
    pub fn only(&self, mut judged: impl FnMut(&Event) -> bool) -> Self {
        let events = self.events.iter().filter(|event| judged(event));
        self.with(events.cloned().collect())
    }

    /// The last step of the history.
    #[must_use]
    pub const fn last_step(&self) -> u64 {
        self.steps
    }

    /// The history as of a step. Calls that were in progress have no outcome.
    #[must_use]
    pub fn until(&self, step: u64) -> Self {
        let begun = self.events.iter().filter(|event| event.invoked <= step);
        let known = |event: &Event| Event {
            ended: event.ended.clone().filter(|(at, _)| *at <= step),
            ..event.clone()
        };
        Self {
            steps: step,
            ..self.with(begun.map(known).collect())
        }
    }

    /// All calls.
    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }
}

fn may_grow(call: &Call) -> bool {
    match call {
        Call::Write { .. } => true,
        Call::Allocate { mode, .. } => *mode == AllocateMode::Zero,
        _ => false,
    }
}
