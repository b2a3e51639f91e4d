//! Records the random choices of a run, and replays them with some steps removed.
//!
//! All randomness comes from one stream, so removing a step would change everything after it and hide the failure.
//! Therefore the stream position at which each event began is recorded under the event's name: in a replay, the same
//! event draws the same numbers, whatever else is removed. This module defines the removable steps, and maps a replayed
//! call's inodes and handles to those of the new run. The shrinker decides which steps to remove.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::rc::Rc;

use polyfs_client::port::CallId;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, LockOwner, Outcome, Reply};
use rand_chacha::ChaCha8Rng;

use super::events::{Event, Name, Own};
use super::trace::{Party, kind_of};
use super::world::World;
use crate::history::ClientId;

/// The stream position at which each event began.
pub(super) type Draws = BTreeMap<Name, u128>;

/// A step that a replay may omit.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) name: Name,
    /// Its time, in simulated nanoseconds.
    pub(super) at: u64,
    pub(super) what: What,
}

/// The kind of a step.
#[derive(Clone, Debug)]
pub(super) enum What {
    Call(Box<Made>),
    /// A fault. A replay draws its kind again.
    Fault,
    /// A region is split.
    Split,
    /// A message is lost.
    Loss(Box<Sent>),
    /// A request is delayed.
    Late(Box<Sent>),
}

/// Identifies a message in a replay in which it has a different cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sent {
    pub(super) from: Party,
    pub(super) to: Option<Party>,
    pub(super) what: String,
}

/// A call of a mount's thread.
#[derive(Clone, Debug)]
pub(super) struct Made {
    pub(super) client: ClientId,
    pub(super) thread: u32,
    pub(super) call: Call,
    /// Its event number in the history.
    pub(super) event: usize,
    /// Its outcome, if known.
    pub(super) outcome: Option<Outcome>,
}

/// Whether a run is random, recorded or replayed.
#[derive(Default)]
pub(super) enum Course {
    /// Random.
    #[default]
    Free,
    /// Random, and recorded.
    Noted(Noted),
    /// Replayed from a recording.
    Again(Again),
}

#[derive(Default)]
pub(super) struct Noted {
    pub(super) draws: Draws,
    pub(super) steps: Vec<Step>,
}

/// How a replay recognises the messages to lose or delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MatchBy {
    /// By name, which requires the same chain of causes.
    Name,
    /// As the first message of that kind between the same two participants at about that time.
    Kind,
}

/// How much earlier than the recorded message a matching one may be, in nanoseconds.
const EARLIER: u64 = 50_000_000;

/// The state of a replay.
pub(super) struct Again {
    draws: Rc<Draws>,
    /// The remaining calls of each thread of each mount.
    calls: BTreeMap<(ClientId, u32), VecDeque<Step>>,
    faults: VecDeque<Step>,
    splits: VecDeque<Step>,
    /// The messages to lose or delay.
    messages: Vec<Step>,
    match_by: MatchBy,
    /// The time of the last step.
    ends: u64,
    /// The recorded outcomes of the calls in progress.
    before: BTreeMap<(ClientId, CallId), Option<Outcome>>,
    known: BTreeMap<ClientId, Known>,
}

/// Maps a mount's recorded inodes and handles to those of the replay.
#[derive(Default)]
struct Known {
    inos: BTreeMap<Ino, Ino>,
    /// The open files, each with its new handle and inode.
    files: BTreeMap<Handle, (Handle, Ino)>,
}

impl Course {
    /// Records or restores the stream position for the event with this name.
    pub(super) fn draw_for(&mut self, name: Name, random: &mut ChaCha8Rng) {
        match self {
            Self::Free => {}
            Self::Noted(noted) => {
                noted.draws.insert(name, random.get_word_pos());
            }
            Self::Again(again) => match again.draws.get(&name) {
                Some(place) => {
                    random.set_stream(0);
                    random.set_word_pos(*place);
                }
                // An event that the recording lacks gets its own stream.
                None => {
                    random.set_stream(name.0 | 1);
                    random.set_word_pos(0);
                }
            },
        }
    }

    /// Whether to lose or delay a message, given the random draw.
    pub(super) fn goes_wrong(
        &mut self,
        drawn: bool,
        what: impl Fn() -> What,
        name: Name,
        at: u64,
    ) -> bool {
        match self {
            Self::Free => drawn,
            Self::Noted(noted) => {
                if drawn {
                    let what = what();
                    noted.steps.push(Step { name, at, what });
                }
                drawn
            }
            Self::Again(again) => match again.match_by {
                MatchBy::Name => again.messages.iter().any(|step| step.name == name),
                MatchBy::Kind => again.takes(what, at),
            },
        }
    }

    /// Notes a fault or a split, and returns its name if it needs one.
    pub(super) fn comes(&mut self, what: What, at: u64) -> Option<Name> {
        match self {
            Self::Free => None,
            Self::Noted(noted) => {
                let name = noted.next_name();
                noted.steps.push(Step { name, at, what });
                Some(name)
            }
            Self::Again(again) => {
                let steps = match what {
                    What::Split => &mut again.splits,
                    _ => &mut again.faults,
                };
                steps.pop_front().map(|step| step.name)
            }
        }
    }

    /// In a replay: the steps that the world itself must schedule.
    pub(super) fn planned(&self) -> Option<Vec<(u64, Event)>> {
        let Self::Again(again) = self else {
            return None;
        };
        let faults = again.faults.iter().map(|step| (step.at, Event::Fault));
        let splits = again.splits.iter().map(|step| (step.at, Event::NextSplit));
        Some(faults.chain(splits).collect())
    }

    pub(super) const fn is_again(&self) -> bool {
        matches!(self, Self::Again(_))
    }

    /// Whether one of the initial mounts is needed.
    pub(super) fn wants(&self, client: ClientId) -> bool {
        match self {
            Self::Free | Self::Noted(_) => true,
            Self::Again(again) => again.has_calls(client),
        }
    }

    /// In a replay: whether all steps that these mounts can make have been made.
    pub(super) fn is_over(
        &self,
        now: u64,
        mut live: impl Iterator<Item = ClientId>,
    ) -> Option<bool> {
        let Self::Again(again) = self else {
            return None;
        };
        Some(now >= again.ends && !live.any(|client| again.has_calls(client)))
    }

    /// In a replay: the number of remaining calls.
    pub(super) fn calls_left(&self) -> Option<usize> {
        let Self::Again(again) = self else {
            return None;
        };
        Some(again.calls.values().map(VecDeque::len).sum())
    }

    pub(super) const fn again(&mut self) -> Option<&mut Again> {
        match self {
            Self::Again(again) => Some(again),
            Self::Free | Self::Noted(_) => None,
        }
    }

    /// Notes a generated call, and returns its name if it needs one.
    pub(super) fn made(&mut self, made: impl FnOnce() -> Made, at: u64) -> Option<Name> {
        let Self::Noted(noted) = self else {
            return None;
        };
        let name = noted.next_name();
        let what = What::Call(Box::new(made()));
        noted.steps.push(Step { name, at, what });
        Some(name)
    }
}

impl Noted {
    /// Steps are named by their number.
    fn next_name(&self) -> Name {
        Name::of(&Own::Step(self.steps.len()))
    }
}

impl World {
    pub(super) fn next_event(&mut self) -> Event {
        let event = self.schedule.next().expect("there is a next event");
        let cause = self.schedule.cause();
        self.course.draw_for(cause, &mut self.random);
        event
    }

    /// Names the current event, identically in every run.
    pub(super) fn call_it(&mut self, name: Name) {
        self.schedule.call_it(name);
        self.course.draw_for(name, &mut self.random);
    }

    pub(super) fn has_made_all(&self) -> bool {
        let live = self.clients.keys().copied();
        let live = live.filter(|mount| !self.dead.contains(mount));
        let now = self.schedule.now();
        let again = self.course.is_over(now, live);
        again.unwrap_or(self.calls_left == 0)
    }

    /// The number of remaining calls.
    pub(super) fn calls_left(&self) -> usize {
        let again = self.course.calls_left();
        again.unwrap_or_else(|| usize::try_from(self.calls_left).unwrap_or(usize::MAX))
    }

    /// Consumes one of the remaining calls; false if there is none.
    pub(super) fn take_call(&mut self) -> bool {
        let left = self.calls_left.checked_sub(1);
        self.calls_left = left.unwrap_or(0);
        left.is_some()
    }

    /// Whether to lose or delay a message, given the random draw.
    pub(super) fn goes_wrong(
        &mut self,
        drawn: bool,
        how: fn(Box<Sent>) -> What,
        (from, to): (Party, Option<Party>),
        what: &dyn Debug,
    ) -> bool {
        let (name, now) = (self.schedule.effect(), self.schedule.now());
        let what = || {
            let what = kind_of(what);
            how(Box::new(Sent { from, to, what }))
        };
        self.course.goes_wrong(drawn, what, name, now)
    }

    /// Starts a fault or a split under its own name.
    pub(super) fn step(&mut self, what: What) {
        let now = self.schedule.now();
        if let Some(name) = self.course.comes(what, now) {
            self.call_it(name);
        }
    }
}

/// The next action of a thread.
pub(super) enum Next {
    /// It has no calls left.
    Nothing,
    /// It waits until this time.
    Wait(u64),
    /// It makes this call.
    Call(Name, Box<Made>),
}

impl Again {
    pub(super) fn new(draws: Rc<Draws>, steps: &[Step], match_by: MatchBy) -> Self {
        let mut again = Self {
            draws,
            calls: BTreeMap::new(),
            faults: VecDeque::new(),
            splits: VecDeque::new(),
            messages: Vec::new(),
            match_by,
            ends: 0,
            before: BTreeMap::new(),
            known: BTreeMap::new(),
        };
        for step in steps {
            match &step.what {
                What::Call(made) => {
                    let thread = again.calls.entry((made.client, made.thread));
                    thread.or_default().push_back(step.clone());
                }
                What::Fault => again.faults.push_back(step.clone()),
                What::Split => again.splits.push_back(step.clone()),
                What::Loss(_) | What::Late(_) => {
                    again.messages.push(step.clone());
                    continue;
                }
            }
            again.ends = again.ends.max(step.at);
        }
        again
    }

    /// Whether a message matches a recorded loss or delay, which is then consumed.
    fn takes(&mut self, what: impl Fn() -> What, at: u64) -> bool {
        let is_due = |step: &Step| at + EARLIER >= step.at;
        if !self.messages.iter().any(is_due) {
            return false;
        }
        let is_alike = |step: &Step, what: &What| match (&step.what, what) {
            (What::Loss(one), What::Loss(other)) | (What::Late(one), What::Late(other)) => {
                one == other
            }
            _ => false,
        };
        let what = what();
        let mut messages = self.messages.iter();
        let found = messages.position(|step| is_due(step) && is_alike(step, &what));
        found.map(|at| self.messages.remove(at)).is_some()
    }

    /// Whether a mount has calls left.
    fn has_calls(&self, client: ClientId) -> bool {
        let mut threads = self.calls.range((client, 0)..=(client, u32::MAX));
        threads.any(|(_, calls)| !calls.is_empty())
    }

    /// The next action of a thread. Calls on an inode or handle that the mount has not seen in this run are skipped.
    pub(super) fn next(&mut self, (client, thread): (ClientId, u32), now: u64) -> Next {
        let Some(calls) = self.calls.get_mut(&(client, thread)) else {
            return Next::Nothing;
        };
        let known = self.known.entry(client).or_default();
        while let Some(step) = calls.pop_front() {
            if step.at > now {
                let at = step.at;
                calls.push_front(step);
                return Next::Wait(at);
            }
            if let What::Call(mut made) = step.what
                && known.translate(&mut made.call)
            {
                return Next::Call(step.name, made);
            }
        }
        Next::Nothing
    }

    /// Records a mount's root.
    pub(super) fn mounted(&mut self, client: ClientId, root: Ino) {
        let known = self.known.entry(client).or_default();
        known.inos.insert(root, root);
    }

    /// Records the start of a call, and its outcome in the recording.
    pub(super) fn begins(&mut self, client: ClientId, id: CallId, before: Option<Outcome>) {
        self.before.insert((client, id), before);
    }

    /// Maps the inodes and handles of a call's recorded outcome to those of its new one.
    pub(super) fn ends(&mut self, client: ClientId, id: CallId, call: &Call, outcome: &Outcome) {
        let before = self.before.remove(&(client, id)).flatten();
        let known = self.known.entry(client).or_default();
        match (before, outcome, call) {
            (Some(Ok(Reply::Created(was, opened))), Ok(Reply::Created(is, handle)), _) => {
                let is_same = known.meet(&was, is);
                if is_same && is.kind == FileKind::Regular {
                    known.files.insert(opened, (*handle, is.ino));
                }
            }
            (Some(Ok(Reply::Attr(was))), Ok(Reply::Attr(is)), _) => {
                known.meet(&was, is);
            }
            (Some(Ok(Reply::Opened(was))), Ok(Reply::Opened(is)), Call::Open { ino, .. }) => {
                known.files.insert(was, (*is, *ino));
            }
            _ => {}
        }
    }
}

impl Known {
    /// Maps a recorded inode to a new one of the same type. The kernel makes only the calls that suit an inode's type.
    fn meet(&mut self, was: &Attr, is: &Attr) -> bool {
        let same = was.kind == is.kind;
        if same {
            self.inos.insert(was.ino, is.ino);
        }
        same
    }

    fn ino(&self, ino: &mut Ino) -> bool {
        self.inos.get(ino).map(|is| *ino = *is).is_some()
    }

    /// Translates an open file.
    fn file(&self, ino: &mut Ino, handle: &mut Handle) -> bool {
        let file = self.files.get(handle).copied();
        file.map(|file| (*handle, *ino) = file).is_some()
    }

    /// Translates a lock owner, which the workload derives from its handle.
    fn owned(&self, ino: &mut Ino, owner: &mut LockOwner) -> bool {
        let mut handle = Handle(owner.0);
        let known = self.file(ino, &mut handle);
        owner.0 = handle.0;
        known
    }

    /// Translates a call's inodes and handles; false if the mount has not seen one of them.
    fn translate(&mut self, call: &mut Call) -> bool {
        match call {
            Call::Lookup { dir, .. }
            | Call::Make { dir, .. }
            | Call::Unlink { dir, .. }
            | Call::RemoveDir { dir, .. }
            | Call::Create { dir, .. } => self.ino(dir),
            Call::Rename { dir, to_dir, .. } => self.ino(dir) && self.ino(to_dir),
            Call::Link { ino, to_dir, .. } => self.ino(ino) && self.ino(to_dir),
            Call::GetAttr { ino }
            | Call::ReadLink { ino }
            | Call::Open { ino, .. }
            | Call::OpenDir { ino }
            | Call::ReadDir { ino, .. }
            | Call::GetXattr { ino, .. }
            | Call::ListXattr { ino }
            | Call::SetXattr { ino, .. }
            | Call::RemoveXattr { ino, .. } => self.ino(ino),
            Call::Read { ino, handle, .. }
            | Call::Write { ino, handle, .. }
            | Call::Revalidate { ino, handle }
            | Call::Allocate { ino, handle, .. }
            | Call::Seek { ino, handle, .. } => self.file(ino, handle),
            Call::SetAttr { ino, handle, .. } | Call::Sync { ino, handle, .. } => match handle {
                Some(handle) => self.file(ino, handle),
                None => self.ino(ino),
            },
            Call::Flush { ino, handle, owner } => self.owned(ino, owner) && self.file(ino, handle),
            Call::Release { ino, handle, owner } => {
                let owned = owner.as_mut().is_none_or(|owner| self.owned(ino, owner));
                let was = *handle;
                let known = owned && self.file(ino, handle);
                self.files.remove(&was);
                known
            }
            Call::TestLock { ino, owner, .. }
            | Call::SetLock { ino, owner, .. }
            | Call::Unlock { ino, owner, .. } => self.owned(ino, owner),
            // The workload opens no directories.
            Call::ReleaseDir { .. } | Call::StatFs => true,
        }
    }
}
