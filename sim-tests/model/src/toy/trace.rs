//! The trace of a run, for failure reports: messages, leaderships, faults and the times of calls.
//!
//! It is derived from the world's events and state, and only on request. Tracing does not affect or check the run, and
//! drawing is done elsewhere.

use std::fmt::Debug;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{GroupId, NodeId};

use super::events::{Event, Origin};
use super::world::World;
use crate::history::{ClientId, Kind};

/// How a world traces its events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tell {
    /// No trace.
    #[default]
    Nothing,
    /// Print each event to stderr.
    Print,
    /// Record an [`Account`].
    Keep,
}

/// A participant of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// A mount.
    Mount(ClientId),
    /// The master, which never fails.
    Master,
    /// A node.
    Node(NodeId),
}

/// A temporary state of a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// A node that has crashed and not restarted yet.
    Down,
    /// A partitioned node.
    CutOff,
    /// A mount whose machine is paused.
    Still,
    /// A mount whose machine has crashed.
    Dead,
    /// A node believes that it leads a group, in a term.
    Leads(GroupId, u64),
}

/// A message. All times are simulated nanoseconds.
#[derive(Clone, Debug)]
pub struct Message {
    /// The sender.
    pub from: Party,
    /// The receiver.
    pub to: Party,
    /// When it was sent.
    pub sent: u64,
    /// When it arrived, or would have.
    pub arrives: u64,
    /// Whether it was lost.
    pub lost: bool,
    /// A short label.
    pub what: String,
    /// Its content.
    pub says: String,
}

/// The interval in which a participant was in a state.
#[derive(Clone, Debug)]
pub struct Lasting {
    /// The participant.
    pub party: Party,
    /// The state.
    pub state: State,
    /// The start.
    pub from: u64,
    /// The end; `None` if it lasted until the end of the run.
    pub to: Option<u64>,
}

/// A call of a mount.
#[derive(Clone, Copy, Debug)]
pub struct Timed {
    /// Its event number in the history.
    pub event: usize,
    /// When it was made.
    pub from: u64,
    /// When it ended, if it did.
    pub to: Option<u64>,
}

/// An instantaneous event.
#[derive(Clone, Debug)]
pub struct Moment {
    /// The participant.
    pub party: Party,
    /// The time.
    pub at: u64,
    /// A short label.
    pub what: String,
    /// The details.
    pub says: String,
}

/// The trace of a run.
#[derive(Clone, Debug, Default)]
pub struct Account {
    /// All messages except those between the replicas of a group.
    pub messages: Vec<Message>,
    /// Faults and terms.
    pub states: Vec<Lasting>,
    /// All calls.
    pub calls: Vec<Timed>,
    /// The commits of groups, and the write losses of mounts.
    pub moments: Vec<Moment>,
    /// The indexes of the states that have not ended.
    open: SortedMap<(Party, State), usize>,
    /// The number of history events already traced.
    seen: usize,
}

impl Account {
    fn note_states(&mut self, now: u64, states: &SortedSet<(Party, State)>) {
        self.open.retain(|at, number| {
            let lasts = states.contains(at);
            if !lasts {
                self.states[*number].to = Some(now);
            }
            lasts
        });
        for (party, state) in states {
            self.open.entry((*party, *state)).or_insert_with(|| {
                self.states.push(Lasting {
                    party: *party,
                    state: *state,
                    from: now,
                    to: None,
                });
                self.states.len() - 1
            });
        }
    }
}

impl World {
    /// Handles an event, and traces it if configured.
    pub(super) fn happen_and_tell(&mut self, event: Event) {
        match self.config.tell {
            Tell::Nothing => self.happen(event),
            Tell::Print => {
                eprintln!("{:>14} {event:?}", self.schedule.now());
                self.happen(event);
            }
            Tell::Keep => self.happen_and_keep(event),
        }
    }

    fn happen_and_keep(&mut self, event: Event) {
        let now = self.schedule.now();
        if let Some((from, to, says)) = self.message(&event) {
            let lost = match to {
                Party::Node(node) => !self.reachable(node),
                Party::Mount(mount) => self.dead.contains(&mount),
                Party::Master => false,
            };
            self.account.messages.push(Message {
                from,
                to,
                sent: self.schedule.since(),
                arrives: now,
                lost,
                what: words(&says),
                says,
            });
        }
        let calls = matches!(event, Event::NextCall { .. });
        let ended = match &event {
            Event::Ended { client, id, .. } => self.clients[client].event_of(*id),
            _ => None,
        };
        let proposed = match &event {
            Event::Proposed {
                group,
                node,
                proposal,
                ..
            } => {
                let committed = self.groups[group].committed();
                Some((*group, *node, committed, said(&proposal.command.body)))
            }
            _ => None,
        };
        self.happen(event);
        if let Some(call) = ended {
            let mut open = self.account.calls.iter_mut().rev();
            if let Some(call) = open.find(|timed| timed.event == call) {
                call.to = Some(now);
            }
        }
        if let Some((group, node, committed, says)) = proposed
            && self.groups[&group].committed() > committed
        {
            let what = format!("{group} commits {}", words(&says));
            self.account.moments.push(Moment {
                party: Party::Node(node),
                at: now,
                what,
                says,
            });
        }
        self.look_at_history(calls, now);
        let states = self.states_of_parties(now);
        self.account.note_states(now, &states);
    }

    /// Traces what the last event added to the history.
    fn look_at_history(&mut self, calls: bool, now: u64) {
        let events = self.history.events();
        for (number, event) in events.iter().enumerate().skip(self.account.seen) {
            if event.kind == Kind::Lost {
                self.account.moments.push(Moment {
                    party: Party::Mount(event.client),
                    at: now,
                    what: "loses what was not saved".into(),
                    says: said(&event.call),
                });
            } else if calls {
                self.account.calls.push(Timed {
                    event: number,
                    from: now,
                    to: None,
                });
            }
        }
        self.account.seen = events.len();
    }

    fn states_of_parties(&self, now: u64) -> SortedSet<(Party, State)> {
        let mut states = SortedSet::new();
        states.extend(
            self.down
                .iter()
                .map(|node| (Party::Node(*node), State::Down)),
        );
        let cut_off = self.cut_off.iter();
        states.extend(cut_off.map(|node| (Party::Node(*node), State::CutOff)));
        let still = self.paused.iter().filter(|(_, until)| **until > now);
        states.extend(still.map(|(mount, _)| (Party::Mount(*mount), State::Still)));
        let dead = self.dead.iter();
        states.extend(dead.map(|mount| (Party::Mount(*mount), State::Dead)));
        for (id, group) in &self.groups {
            for (node, replica) in &group.replicas {
                if replica.leader.is_some() {
                    states.insert((Party::Node(*node), State::Leads(*id, replica.term)));
                }
            }
        }
        states
    }

    /// Traces a lost message.
    pub(super) fn tell_of_loss(&mut self, from: Party, to: Option<Party>, what: &dyn Debug) {
        let now = self.schedule.now();
        match self.config.tell {
            Tell::Nothing => {}
            Tell::Print => eprintln!("{now:>14} lost from {from:?} to {to:?}: {what:?}"),
            Tell::Keep => {
                // The receiver no longer exists.
                let Some(to) = to else {
                    return;
                };
                let says = said(what);
                self.account.messages.push(Message {
                    from,
                    to,
                    sent: now,
                    arrives: now + super::world::nanos(self.config.delay_max) / 2,
                    lost: true,
                    what: words(&says),
                    says,
                });
            }
        }
    }

    /// The sender, receiver and content of an event that is a message's arrival.
    fn message(&self, event: &Event) -> Option<(Party, Party, String)> {
        let message = match event {
            Event::Request {
                node,
                origin,
                request,
                ..
            } => (
                self.party(*origin)?,
                Party::Node(*node),
                said(&request.body),
            ),
            Event::Answer {
                node,
                origin,
                answer,
                ..
            } => (Party::Node(*node), self.party(*origin)?, said(answer)),
            Event::LeaseFrame {
                node,
                client,
                assertions,
                ..
            } => {
                let (from, to) = (Party::Mount(*client), Party::Node(*node));
                (from, to, format!("Renew {assertions:?}"))
            }
            Event::LeasesRenewed {
                client, node, by, ..
            } => {
                let (from, to) = (Party::Node(*node), Party::Mount(*client));
                (from, to, format!("Renewed {by:?}"))
            }
            Event::Recall {
                client,
                node,
                recall,
            } => {
                let (from, to) = (Party::Node(*node), Party::Mount(*client));
                (from, to, format!("Recall {:?}: {recall:?}", recall.want))
            }
            Event::Master {
                client, request, ..
            } => (Party::Mount(*client), Party::Master, said(request)),
            Event::MasterAnswer {
                client,
                reply: Some(reply),
                ..
            } => (Party::Master, Party::Mount(*client), said(reply)),
            _ => return None,
        };
        Some(message)
    }

    /// The participant that waits for a response.
    pub(super) fn party(&self, origin: Origin) -> Option<Party> {
        match origin {
            Origin::Client(client, _) | Origin::Lease(client, _) => Some(Party::Mount(client)),
            Origin::Watcher(_) => None,
            Origin::Cluster(_) => Some(Party::Master),
            Origin::Router(question) => {
                let question = self.router.questions.get(&question)?;
                Some(Party::Node(question.from.node))
            }
        }
    }
}

/// Formats a value, truncating long content.
fn said(what: &(impl Debug + ?Sized)) -> String {
    const LONG: usize = 300;
    let text = format!("{what:?}");
    match text.char_indices().nth(LONG) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// A short label for a message.
pub(super) fn kind_of(what: &dyn Debug) -> String {
    words(&said(what))
}

/// The leading variant names of a formatted message, without those that only wrap another.
fn words(says: &str) -> String {
    const PLACES: [&str; 10] = [
        "MetaQuery",
        "MetaOp",
        "DataQuery",
        "DataOp",
        "Meta",
        "Data",
        "Ok",
        "Txn",
        "LeaseDone",
        "Some",
    ];
    let head = says.split(['{', '[', ',', ':']).next().unwrap_or_default();
    let words = head.split(|character: char| !character.is_ascii_alphabetic());
    let mut words: Vec<&str> = words
        .filter(|word| word.starts_with(|first: char| first.is_ascii_uppercase()))
        .filter(|word| !PLACES.contains(word))
        .collect();
    words.dedup();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_named_by_its_variants() {
        let words = [
            "MetaOp(Unlink { dir: Ino(1), name: [110] })",
            "Viewed(Meta(Ok(Attr(Attr { ino: 3 }))), Views)",
            "Refused(NotLeader { leader: None })",
            "LeaseDone(Forgot(ab.0#1, LeaseSerial { term: 1 }))",
            "Meta(Err(NotFound))",
            "Recall View: Recall { ino: 3 }",
        ]
        .map(words);
        assert_eq!(
            words,
            [
                "Unlink",
                "Viewed Attr",
                "Refused NotLeader",
                "Forgot",
                "Err NotFound",
                "Recall View"
            ]
        );
    }
}
