//! What happened during a run: every call, when it was made and how it ended, and what was done to the cluster meanwhile.
//!
//! Owns the order of things: calls are noted under one lock, before they are made and after they have ended, so what the
//! history calls earlier was earlier. Deliberately judges nothing.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use parking_lot::Mutex;
use polyfs_model::history::{ClientId, History, Kind};
use polyfs_schema::attr::Name;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Outcome, Reply};
use serde::{Deserialize, Serialize};

use crate::errno;

/// Who made a call, when, and what the kernel said; beside the history's event of the same number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Timing {
    /// The client, from 0; several work on one mount.
    pub(crate) client: usize,
    /// Nanoseconds since the run began.
    pub(crate) invoked: u64,
    /// The same; `None` when it never returned.
    pub(crate) returned: Option<u64>,
    /// The error number that it returned, if it did.
    pub(crate) errno: Option<i32>,
    /// A listing is many system calls: from when to when the slowest of them took.
    pub(crate) slowest: Option<(u64, u64)>,
}

/// How far a fault reaches: it says how long clients may have to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Reach {
    /// One node or waypoint at most.
    Node,
    /// Several nodes: a majority may be lost, or the leaders of two regions parted.
    Majority,
    /// A mount, and one node at most: what it had locked is free when its session has run out (P8).
    Mount,
    /// Both of these.
    MajorityAndMount,
}

impl Reach {
    /// For whoever waits for no lock.
    pub(crate) fn without_mount(self) -> Self {
        match self {
            Self::Node | Self::Mount => Self::Node,
            Self::Majority | Self::MajorityAndMount => Self::Majority,
        }
    }

    /// Where it takes a majority too.
    pub(crate) fn with_majority(self) -> Self {
        match self {
            Self::Node | Self::Majority => Self::Majority,
            Self::Mount | Self::MajorityAndMount => Self::MajorityAndMount,
        }
    }
}

/// Something that was done to the cluster, and for how long.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Fault {
    /// What.
    pub(crate) what: String,
    /// See there.
    pub(crate) reach: Reach,
    /// Nanoseconds since the run began.
    pub(crate) from: u64,
    /// The same: the network is whole again, and processes have been started, though they don't serve yet.
    pub(crate) to: u64,
}

/// What was noted.
#[derive(Clone, Default)]
pub(crate) struct Noted {
    /// What is to be judged.
    pub(crate) history: History,
    /// Of each of its events.
    pub(crate) timings: Vec<Timing>,
    /// From when to when clients were told to work.
    pub(crate) work: Range<u64>,
    /// In order.
    pub(crate) faults: Vec<Fault>,
    /// Mounts that were killed.
    pub(crate) dead: BTreeSet<ClientId>,
    /// What was acknowledged outside the history, and when.
    pub(crate) promises: Vec<(u64, String)>,
    /// What has failed outside the history: on which mount, from when to when, in which words.
    pub(crate) failures: Vec<(ClientId, Range<u64>, String)>,
    /// Wrong bytes that clients read outside the history. No fault excuses them.
    pub(crate) violations: Vec<String>,
}

impl Noted {
    /// Whether this mount may have been dead for a part of this time.
    pub(crate) fn met_kill(&self, mount: ClientId, during: &Range<u64>) -> bool {
        let mut kills = self
            .faults
            .iter()
            .filter(|fault| fault.reach >= Reach::Mount);
        self.dead.contains(&mount)
            && kills.any(|kill| during.start <= kill.to && during.end >= kill.from)
    }
}

/// See the module. Clones note into the same log.
#[derive(Clone)]
pub(crate) struct Log {
    /// When the first call was made.
    began: Arc<OnceLock<Instant>>,
    noted: Arc<Mutex<Noted>>,
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

impl Log {
    /// An empty one: the run begins with its first call.
    pub(crate) fn new() -> Self {
        Self {
            began: Arc::default(),
            noted: Arc::default(),
        }
    }

    /// Nanoseconds since the run began.
    pub(crate) fn now(&self) -> u64 {
        nanos(self.began.get_or_init(Instant::now).elapsed())
    }

    /// A client is about to make a call on a mount; the number names it.
    pub(crate) fn begin(&self, client: usize, mount: ClientId, kind: Kind, call: Call) -> usize {
        let mut noted = self.noted.lock();
        let event = noted.history.invoke_as(kind, mount, call);
        let timing = Timing {
            client,
            invoked: self.now(),
            ..Timing::default()
        };
        noted.timings.resize(event, Timing::default());
        noted.timings.push(timing);
        event
    }

    /// It has returned. What may have happened, or may still happen, has no end in the history.
    pub(crate) fn end(&self, event: usize, ended: Result<Reply, Errno>) -> Option<Outcome> {
        let mut noted = self.noted.lock();
        let now = self.now();
        let timing = &mut noted.timings[event];
        timing.returned = Some(now);
        timing.errno = ended.as_ref().err().map(|errno| *errno as i32);
        let outcome = match ended {
            Ok(reply) => Ok(reply),
            Err(errno) => Err(errno::failed(errno)?),
        };
        noted.history.end(event, outcome.clone());
        Some(outcome)
    }

    /// See [`Timing::slowest`].
    pub(crate) fn slowest(&self, event: usize, during: &Range<Instant>) {
        let began = *self.began.get_or_init(Instant::now);
        let span = (nanos(during.start - began), nanos(during.end - began));
        self.noted.lock().timings[event].slowest = Some(span);
    }

    /// A mount has said that changes of a file may be lost.
    pub(crate) fn lost(&self, mount: ClientId, ino: Ino) {
        self.noted.lock().history.lost(mount, ino);
    }

    /// A mount was killed: its locks will be free.
    pub(crate) fn died(&self, mount: ClientId) {
        let mut noted = self.noted.lock();
        noted.dead.insert(mount);
        noted.history.locks_gone(mount);
    }

    /// A killed mount may have lost its last metadata changes.
    pub(crate) fn may_lose_tail(&self, mount: ClientId) {
        self.noted.lock().history.may_lose_tail(mount, true);
    }

    /// What a dead mount had not synced may be gone: the content of those files is not judged any more.
    pub(crate) fn lost_unsynced(&self, mount: ClientId) {
        self.noted.lock().history.died(mount);
    }

    /// Something was done to the cluster from then until now.
    pub(crate) fn fault(&self, what: String, reach: Reach, from: u64) {
        let to = self.now();
        self.noted.lock().faults.push(Fault {
            what,
            reach,
            from,
            to,
        });
    }

    /// Clients have worked from then until now.
    pub(crate) fn worked(&self, from: u64) {
        self.noted.lock().work = from..self.now();
    }

    /// Something was acknowledged that no call of the history tells.
    pub(crate) fn promise(&self, what: String) {
        self.noted.lock().promises.push((self.now(), what));
    }

    /// Something that no call of the history tells has failed on a mount, after so long.
    pub(crate) fn failure(&self, mount: ClientId, took: Duration, words: String) {
        let now = self.now();
        let during = now.saturating_sub(nanos(took))..now;
        self.noted.lock().failures.push((mount, during, words));
    }

    /// See [`Noted::violations`].
    pub(crate) fn violation(&self, what: String) {
        self.noted.lock().violations.push(what);
    }

    /// The names that anybody has tried to give in a directory.
    pub(crate) fn names_given(&self, within: Ino) -> BTreeSet<Name> {
        let noted = self.noted.lock();
        let calls = noted.history.events().iter().map(|event| &event.call);
        let names = calls.filter_map(|call| match call {
            Call::Create { dir, name, .. } | Call::Make { dir, name, .. } if *dir == within => {
                Some(name)
            }
            Call::Link {
                to_dir, to_name, ..
            }
            | Call::Rename {
                to_dir, to_name, ..
            } if *to_dir == within => Some(to_name),
            _ => None,
        });
        names.cloned().collect()
    }

    /// All of it, so far.
    pub(crate) fn noted(&self) -> Noted {
        let mut noted = self.noted.lock().clone();
        let events = noted.history.events().len();
        noted.timings.resize(events, Timing::default());
        noted
    }
}
