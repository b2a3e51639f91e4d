//! Coverage marks: the rare situations that a run has exercised.
//!
//! Owns their table, and the subscriber that counts the product's typed log events.

use std::fmt::Debug;
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_model::marks::{Marks, Table};
use polyfs_net::log_event::LogEvent;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, Interest};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

use crate::alarms::Alarms;

/// All marks of clusters of whole nodes.
pub const MARKS: &Table = &[
    (
        "P1",
        &[
            "copy of a data directory refused",
            "damaged replica retired",
            "data directory of before refused",
            "dead node came back",
            "lost node replaced",
            "frame for an absent replica refused",
            "replica replaced",
            "rollback detected by a peer",
        ],
    ),
    (
        "P2",
        &[
            "gap under the fault of one node judged",
            "drain refused",
            "group gone quiet",
            "node drained",
            "number of copies changed",
            "quiet group forsaken",
            "shelved follower went on",
            "shelved leader went on",
            "heartbeats without disk",
            "leader changed while a replica was made",
            "leader lease waived",
            "leadership handed over",
            "several faults at a time",
            "two leaders at a time",
            "went on without some nodes",
            "slow syncs",
            "slow data disk",
            "slow reads",
            "starved machine",
            "lossy link",
            "large frames lost",
            "one link cut",
            "all nodes slow",
            "node killed while all were slow",
            "one node full and another down",
            "stuck calls reported",
        ],
    ),
    (
        "P3",
        &["founding conflict resolved", "founding or joining waits"],
    ),
    (
        "P5",
        &[
            "leader changed during a snapshot",
            "power cut during a snapshot",
            "power cut during a split",
            "replica born of a split",
            "split passed over",
            "split while a node lagged",
            "snapshot interrupted and gone on with",
            "unborn replica refused",
        ],
    ),
    (
        "P8",
        &[
            "read served by a follower",
            "writes lost, and their writers told",
            "writes saved after a takeover",
        ],
    ),
    ("P9", &["file copied between nodes"]),
    (
        "P10",
        &[
            "deleted when full",
            "disk full",
            "power cut during a start",
            "replica suspected after a failed sync",
            "sync failed on all nodes at once",
            "torn log",
            "torn logs on several nodes at once",
            "torn logs on all nodes at once",
            "write gone astray",
        ],
    ),
    ("P17", &["size carried by a data entry"]),
];

/// The mark that a log event counts towards.
const fn mark_of(event: LogEvent) -> &'static str {
    match event {
        LogEvent::GroupQuiesced => "group gone quiet",
        LogEvent::QuiescentGroupsWoken => "quiet group forsaken",
        LogEvent::LeaderLeaseWaived => "leader lease waived",
        LogEvent::LeaderResumed => "shelved leader went on",
        LogEvent::FollowerResumed => "shelved follower went on",
        LogEvent::FollowerRead => "read served by a follower",
        LogEvent::ChildReplicaCreated => "replica born of a split",
        LogEvent::SplitMissed => "split passed over",
        LogEvent::RollbackDetected => "rollback detected by a peer",
        LogEvent::SnapshotSenderChanged => "leader changed during a snapshot",
        LogEvent::SnapshotResumed => "snapshot interrupted and gone on with",
        LogEvent::UnknownReplica => "frame for an absent replica refused",
        LogEvent::ReplicaSuspected => "replica suspected after a failed sync",
        LogEvent::ReplicaRetired => "damaged replica retired",
        LogEvent::WritesLost => "writes lost, and their writers told",
        LogEvent::WritesSavedLate => "writes saved after a takeover",
        LogEvent::DiskFull => "disk full",
        LogEvent::JoinWaiting => "founding or joining waits",
        LogEvent::DiskStalled => "heartbeats without disk",
        LogEvent::BootstrapRefused => "founding conflict resolved",
    }
}

/// What was seen so far. Clones are the same.
#[derive(Clone)]
pub(crate) struct Seen {
    marks: Arc<Mutex<Marks>>,
    alarms: Arc<Mutex<Alarms>>,
}

impl Default for Seen {
    fn default() -> Self {
        Self {
            marks: Arc::new(Mutex::new(Marks::of(MARKS))),
            alarms: Arc::default(),
        }
    }
}

impl Seen {
    pub(crate) fn mark(&self, what: &'static str) {
        self.marks.lock().note(what);
    }

    pub(crate) fn marks(&self) -> Marks {
        self.marks.lock().clone()
    }

    pub(crate) fn alarms(&self) -> Alarms {
        self.alarms.lock().clone()
    }

    fn hear(&self, event: &Event<'_>) {
        let metadata = event.metadata();
        let kind = LogEvent::of(metadata);
        if let Some(kind) = kind {
            self.mark(mark_of(kind));
        }
        if *metadata.level() == Level::ERROR {
            let mut words = Words::default();
            event.record(&mut words);
            let mut line = format!("{}: {}", metadata.target(), words.message);
            // Only its cause tells whether openraft's error is expected.
            if metadata.target().starts_with("openraft") {
                line += &words.error;
            }
            self.alarms.lock().0.insert((kind, line));
        }
    }

    /// Hears what is logged on this thread, where all of a run happens; whoever listened before goes on to.
    pub(crate) fn listen(&self) -> DefaultGuard {
        let ear = Ear {
            seen: self.clone(),
            next: tracing::dispatcher::get_default(Dispatch::clone),
        };
        tracing::subscriber::set_default(ear)
    }
}

struct Ear {
    seen: Seen,
    next: Dispatch,
}

/// What the product says, and the errors of its libraries.
fn is_heard(metadata: &Metadata<'_>) -> bool {
    let least = match metadata.target().starts_with("polyfs_") {
        true => Level::DEBUG,
        false => Level::ERROR,
    };
    metadata.is_event() && *metadata.level() <= least
}

impl Subscriber for Ear {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        match is_heard(metadata) {
            true => Interest::always(),
            false => self.next.register_callsite(metadata),
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_heard(metadata) || self.next.enabled(metadata)
    }

    fn event(&self, event: &Event<'_>) {
        if is_heard(event.metadata()) {
            self.seen.hear(event);
        }
        if self.next.enabled(event.metadata()) {
            self.next.event(event);
        }
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.next.new_span(span)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.next.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.next.record_follows_from(span, follows);
    }

    fn enter(&self, span: &Id) {
        self.next.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.next.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.next.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.next.try_close(span)
    }
}

/// Finds a line's words among its fields.
#[derive(Default)]
struct Words {
    message: String,
    error: String,
}

impl Visit for Words {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        } else if field.name() == "error" {
            self.error = format!(": {value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_log_event_has_its_own_mark_in_the_table() {
        let mut marks = Marks::of(MARKS);
        for event in LogEvent::ALL {
            marks.note(mark_of(*event));
            assert_eq!(marks.times(mark_of(*event)), 1, "{event:?}");
        }
    }

    #[test]
    fn an_event_is_recognised_by_its_type_and_not_by_its_text() {
        let seen = Seen::default();
        let _listening = seen.listen();
        tracing::warn!("disk is full");
        assert_eq!(seen.marks().times("disk full"), 0);
        tracing::error!(name: LogEvent::DiskFull.name(), "any text");
        assert_eq!(seen.marks().times("disk full"), 1);
        assert!(
            seen.alarms()
                .without(LogEvent::WritesLost)
                .judge(&[])
                .is_err()
        );
        assert_eq!(seen.alarms().without(LogEvent::DiskFull).judge(&[]), Ok(()));
    }
}
