//! Simulated time and the event queue.
//!
//! Events are ordered by time, then by the order in which they were scheduled. Each has a name, which is the same in
//! every run in which it has the same chain of causes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{CallId, MessageId};
use polyfs_region::leader::port::{Asker, Token};
use polyfs_schema::ids::{GroupId, NodeId, Renewal, SessionId};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, Assertion, Recall, Renewed, Request};
use polyfs_schema::txn::TxnReply;
use polyfs_schema::vfs::Outcome;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::consensus::{Proposal, Reign};
use super::snapshots::SnapshotEvent;
use crate::history::ClientId;

/// The sender that waits for the response to a request at a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// A client, with its ID for the message.
    Client(ClientId, MessageId),
    /// A leader's request to another region.
    Router(u64),
    /// A request of the change feed's consumer.
    Watcher(u64),
    /// A request of the master, or a leader's read of another region.
    Cluster(u64),
    /// A client's lease frame, one group's part of it.
    Lease(ClientId, MessageId),
}

/// A simulation event.
#[derive(Debug)]
pub(super) enum Event {
    /// A request reaches a node.
    Request {
        node: NodeId,
        origin: Origin,
        request: Request,
        payload: Bytes,
    },
    /// A response reaches the requester.
    Answer {
        node: NodeId,
        origin: Origin,
        answer: Answer,
        payload: Bytes,
    },
    /// A message of a client could not be delivered.
    Undelivered {
        client: ClientId,
        message: MessageId,
    },
    /// A client's lease frame reaches a node.
    LeaseFrame {
        node: NodeId,
        client: ClientId,
        message: MessageId,
        session: SessionId,
        renewal: Renewal,
        assertions: Vec<Assertion>,
    },
    /// A node has confirmed a lease frame.
    LeasesRenewed {
        client: ClientId,
        message: MessageId,
        node: NodeId,
        by: Vec<Renewed>,
    },
    /// A recall reaches a client.
    Recall {
        client: ClientId,
        node: NodeId,
        recall: Recall,
    },
    /// A question about orphans reaches a client.
    AskOpen { client: ClientId, inos: Vec<Ino> },
    /// A client's request reaches the master.
    Master {
        client: ClientId,
        message: MessageId,
        request: MasterRequest,
    },
    /// The master's response reaches a client; `None` if the master could not be found.
    MasterAnswer {
        client: ClientId,
        message: MessageId,
        reply: Option<MasterReply>,
    },
    /// A client's kernel has dropped an inode.
    Invalidated { client: ClientId, ino: Ino },
    /// A proposal reaches the consensus.
    Proposed {
        group: GroupId,
        node: NodeId,
        reign: Reign,
        token: Token,
        proposal: Proposal,
    },
    /// A leader's read index request reaches the other replicas.
    ReadIndex {
        group: GroupId,
        node: NodeId,
        reign: Reign,
        token: Token,
    },
    /// A replica applies what is committed.
    Apply { group: GroupId, node: NodeId },
    /// A replica learns who leads.
    LearnTerm { group: GroupId, node: NodeId },
    /// A leader's transaction request to another region completed or failed.
    TxnAnswer {
        group: GroupId,
        node: NodeId,
        reign: Reign,
        token: Token,
        answer: Option<TxnReply>,
    },
    /// As `TxnAnswer`, for a query.
    QueryAnswer {
        group: GroupId,
        node: NodeId,
        reign: Reign,
        token: Token,
        answer: Option<Answer>,
    },
    /// The router tries again.
    RouterRetry { question: u64 },
    /// A leader's timer.
    LeaderTick { group: GroupId, node: NodeId },
    /// A client's timer.
    ClientTick { client: ClientId },
    /// The next call of a client's thread.
    NextCall { client: ClientId, thread: u32 },
    /// A call ended.
    Ended {
        client: ClientId,
        id: CallId,
        outcome: Outcome,
    },
    /// The master checks for expired sessions.
    MasterTick,
    /// The change feed's consumer polls.
    WatcherTick,
    /// An event of the snapshot workload.
    Snapshot(SnapshotEvent),
    /// The next fault.
    Fault,
    /// Some region is split.
    NextSplit,
    /// The master, and the routers that use its map, learn of the first `count` splits.
    LearnSplits { count: usize },
}

impl Event {
    /// The mount on whose machine the event happens, if any.
    pub(super) const fn at_mount(&self) -> Option<ClientId> {
        match self {
            Self::Undelivered { client, .. }
            | Self::LeasesRenewed { client, .. }
            | Self::Recall { client, .. }
            | Self::AskOpen { client, .. }
            | Self::Invalidated { client, .. }
            | Self::MasterAnswer { client, .. }
            | Self::ClientTick { client }
            | Self::Snapshot(SnapshotEvent::Notice(client, ..))
            | Self::NextCall { client, .. }
            | Self::Ended { client, .. }
            | Self::Answer {
                origin: Origin::Client(client, _),
                ..
            } => Some(*client),
            Self::Answer { .. }
            | Self::Request { .. }
            | Self::LeaseFrame { .. }
            | Self::Proposed { .. }
            | Self::ReadIndex { .. }
            | Self::Apply { .. }
            | Self::LearnTerm { .. }
            | Self::LeaderTick { .. }
            | Self::TxnAnswer { .. }
            | Self::QueryAnswer { .. }
            | Self::RouterRetry { .. }
            | Self::Master { .. }
            | Self::MasterTick
            | Self::NextSplit
            | Self::WatcherTick
            | Self::Snapshot(_)
            | Self::LearnSplits { .. }
            | Self::Fault => None,
        }
    }
}

/// The name of an event. It is the same in every run in which the event has the same chain of causes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name(pub(super) u64);

/// The events whose names do not depend on their causes.
pub(super) enum Own {
    /// The first election of a group.
    Election(GroupId),
    /// The start of a mount.
    Mount(ClientId),
    /// The step with this number in the recorded run.
    Step(usize),
    /// A periodic event, named by its time.
    MasterTick(u64),
    LeaderTick(u64, GroupId, NodeId),
    ClientTick(u64, ClientId),
}

impl Name {
    pub(super) fn of(own: &Own) -> Self {
        let parts = match own {
            Own::Election(group) => [1, group.0, 0, 0],
            Own::Mount(client) => [2, client.0.into(), 0, 0],
            Own::Step(number) => [3, *number as u64, 0, 0],
            Own::MasterTick(at) => [4, *at, 0, 0],
            Own::LeaderTick(at, group, node) => [5, *at, group.0, node.0],
            Own::ClientTick(at, client) => [6, *at, client.0.into(), 0],
        };
        parts.into_iter().fold(Self(0), Self::then)
    }

    /// The name of this event's effect with the given number.
    fn then(self, number: u64) -> Self {
        Self(SplitMix64::seed_from_u64(self.0 ^ number).next_u64())
    }
}

/// A scheduled event.
struct Planned {
    name: Name,
    /// When it was scheduled; for a message, when it was sent.
    since: u64,
    event: Event,
}

/// The clock, in simulated nanoseconds, and the scheduled events.
#[derive(Default)]
pub(super) struct Schedule {
    now: u64,
    planned: u64,
    queue: BTreeMap<(u64, u64), Planned>,
    /// The current event: its name, when it was scheduled, and the number of its effects so far.
    cause: Name,
    since: u64,
    effects: u64,
    /// The timers that have fired at the current time.
    ticked: Vec<Name>,
    /// The earliest requested deadline of each state machine.
    timers: BTreeMap<Timer, u64>,
}

/// The owner of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Leader(GroupId, NodeId),
    Client(ClientId),
}

impl Schedule {
    pub(super) fn now(&self) -> u64 {
        self.now
    }

    pub(super) fn after(&mut self, delay: Duration, event: Event) {
        let at = self.now + u64::try_from(delay.as_nanos()).expect("simulations are short");
        self.at(at, event);
    }

    pub(super) fn at(&mut self, at: u64, event: Event) {
        self.planned += 1;
        let at = at.max(self.now);
        let name = match &event {
            Event::MasterTick => Name::of(&Own::MasterTick(at)),
            Event::LeaderTick { group, node } => Name::of(&Own::LeaderTick(at, *group, *node)),
            Event::ClientTick { client } => Name::of(&Own::ClientTick(at, *client)),
            _ => self.effect(),
        };
        let since = self.now;
        let planned = Planned { name, since, event };
        self.queue.insert((at, self.planned), planned);
    }

    /// The name of the current event's next effect.
    pub(super) fn effect(&mut self) -> Name {
        self.effects += 1;
        self.cause.then(self.effects)
    }

    /// Renames the current event.
    pub(super) fn call_it(&mut self, name: Name) {
        self.cause = name;
        self.effects = 0;
    }

    /// The name of the current event.
    pub(super) const fn cause(&self) -> Name {
        self.cause
    }

    /// When the current event was scheduled.
    pub(super) const fn since(&self) -> u64 {
        self.since
    }

    /// Arms a timer for `at`, unless it is armed for an earlier time.
    pub(super) fn arm(&mut self, timer: Timer, at: u64) {
        let at = at.max(self.now);
        if self.timers.get(&timer).is_none_or(|planned| at < *planned) {
            self.timers.insert(timer, at);
            let event = match timer {
                Timer::Leader(group, node) => Event::LeaderTick { group, node },
                Timer::Client(client) => Event::ClientTick { client },
            };
            self.at(at, event);
        }
    }

    /// Records that a timer has fired.
    pub(super) fn fired(&mut self, timer: Timer) {
        if self
            .timers
            .get(&timer)
            .is_some_and(|planned| *planned <= self.now)
        {
            self.timers.remove(&timer);
        }
    }

    pub(super) fn next(&mut self) -> Option<Event> {
        let ((at, _), planned) = self.queue.pop_first()?;
        if at > self.now {
            self.ticked.clear();
        }
        self.now = at;
        self.since = planned.since;
        let mut name = planned.name;
        if let Event::LeaderTick { .. } | Event::ClientTick { .. } = planned.event {
            // A timer may fire twice at the same time.
            let before = self.ticked.iter().filter(|ticked| **ticked == name);
            let before = before.count() as u64;
            self.ticked.push(name);
            if before > 0 {
                name = name.then(before);
            }
        }
        self.call_it(name);
        Some(planned.event)
    }

    pub(super) fn next_at(&self) -> Option<u64> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }
}

/// Maps the IDs by which leaders know their requesters to origins.
#[derive(Default, Debug)]
pub(super) struct Askers {
    next: u64,
    waiting: BTreeMap<Asker, Origin>,
}

impl Askers {
    pub(super) fn add(&mut self, origin: Origin) -> Asker {
        self.next += 1;
        self.waiting.insert(Asker(self.next), origin);
        Asker(self.next)
    }

    pub(super) fn take(&mut self, asker: Asker) -> Option<Origin> {
        self.waiting.remove(&asker)
    }

    pub(super) fn take_all(&mut self) -> Vec<Origin> {
        std::mem::take(&mut self.waiting).into_values().collect()
    }
}
