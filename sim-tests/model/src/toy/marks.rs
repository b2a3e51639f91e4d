//! The coverage marks of the toy cluster.
//!
//! They are derived from simulation events alone, so that core needs no instrumentation.

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_region::leader::port::Input;
use polyfs_schema::command::{Applied, Command, CommandBody};
use polyfs_schema::feed::FeedOp;
use polyfs_schema::ids::SessionId;
use polyfs_schema::request::{
    Answer, ContentOp, DataOp, FollowUp, LeaseDone, LeaseKind, MetaOp, MetaQuery, MetaReply,
    RecallKind, Refusal, Renewed, RequestBody, SlotUse,
};
use polyfs_schema::txn::{Decision, Step, TxnId};
use polyfs_schema::vfs::RenameMode;
use polyfs_schema::volume::VolumeAction;

use super::events::Event;
use crate::marks::Table;

/// All marks of the state machine simulation.
pub const MARKS: &Table = &[
    (
        "P4",
        &[
            "directory cut",
            "directory placed with its parent",
            "name found, inode elsewhere",
            "part of a directory shown",
            "set in all fragments",
        ],
    ),
    (
        "P5",
        &[
            "born late",
            "data region split",
            "entry outlived by a split",
            "map mended by a reply",
            "meta region split",
            "redirected",
            "refused: epoch",
            "request of another epoch",
            "several cuts at once",
            "split amid a transaction",
            "split put off by an intent",
        ],
    ),
    (
        "P6",
        &[
            "copy from the past refused",
            "request late",
            "retry answered from its slot",
        ],
    ),
    (
        "P7",
        &[
            "abort after its coordinator died",
            "entry met an intent",
            "exchange",
            "refused: busy",
            "refused: changed",
            "rename lock asked for",
            "failure of a rename confirmed",
            "transaction aborted",
            "transaction committed",
        ],
    ),
    (
        "P8",
        &[
            "answered from a view",
            "change waited for a term",
            "change waited for a view",
            "change waited for assertions",
            "entry of an ended session refused",
            "exclusive lease awaited",
            "flush answered",
            "flush recalled",
            "lease given back",
            "lease recalled",
            "lease recalled to be shared",
            "lease shared",
            "lease taken up after a split",
            "lock call left to the mount",
            "lock in the way",
            "locked without asking",
            "locks delegated",
            "locks recalled",
            "locks returned as contended",
            "locks returned unused",
            "locks returned, none held",
            "locks returned, some held",
            "mount died",
            "mount upgraded",
            "mount paused",
            "notice of a freed lock",
            "notice of a freed lock lost",
            "prefetched leases",
            "prefetched listing",
            "read position refused",
            "read served by a follower",
            "read without a round",
            "recall of a flush lost",
            "recall of a lease lost",
            "recall of a view lost",
            "recall of locks lost",
            "refused: fenced",
            "refused: no lease",
            "session ended",
            "session ended with locks delegated",
            "session fenced with writes in flight",
            "takeover",
            "view forgotten",
            "view granted",
            "view recalled",
            "zombie entry refused by a fence",
        ],
    ),
    (
        "P9",
        &[
            "batch with a create",
            "batch with attributes",
            "chunks committed",
            "chunks freed",
            "chunks named",
            "cut carried out",
            "cut refused",
            "garbage reclaimed",
            "inline to chunks",
            "inline written",
            "emptied with a write-back",
            "large inline file edited",
            "mount died after fsync",
            "orphan asked after",
            "orphan disowned",
            "reserved chunk claimed",
            "time told later",
            "truncated",
        ],
    ),
    (
        "P11",
        &[
            "answered by the kernel",
            "cached name found stale",
            "cached name verified",
            "name resolved by the kernel",
            "listed from views",
            "xattrs answered from a view",
            "the kernel dropped what it was told to keep",
            "the kernel waited for a call to drop its pages",
        ],
    ),
    (
        "P17",
        &[
            "append to an open tail",
            "tail closed",
            "tail opened",
            "tail recovered",
        ],
    ),
];

/// The mark for an event, if any.
pub(super) fn of(event: &Event) -> Option<&'static str> {
    match event {
        Event::Recall { recall, .. } => Some(match recall.want {
            RecallKind::Flush => "flush recalled",
            RecallKind::Share => "lease recalled to be shared",
            RecallKind::Release => "lease recalled",
            RecallKind::View => "view recalled",
            RecallKind::Directory => "directory recalled",
            RecallKind::Locks => "locks recalled",
            RecallKind::News => "news",
            RecallKind::Writers => "question about writers",
            RecallKind::LockFreed => "notice of a freed lock",
        }),
        Event::AskOpen { .. } => Some("orphan asked after"),
        Event::LeasesRenewed { by, .. } => {
            let takes_up = |renewed: &Renewed| renewed.epoch.0 > 1 && !renewed.taken.is_empty();
            by.iter()
                .any(takes_up)
                .then_some("lease taken up after a split")
        }
        Event::Request { request, .. } => of_request(&request.body),
        Event::Proposed { proposal, .. } => of_command(&proposal.command.body),
        Event::Answer { answer, .. } => of_answer(answer),
        _ => None,
    }
}

fn of_request(body: &RequestBody) -> Option<&'static str> {
    match body {
        RequestBody::MetaQuery(MetaQuery::Open {
            lease: LeaseKind::Exclusive,
            patient: true,
            ..
        }) => Some("exclusive lease awaited"),
        RequestBody::MetaQuery(MetaQuery::PrefetchFiles { .. }) => Some("prefetched leases"),
        RequestBody::MetaQuery(
            MetaQuery::PrefetchDir { .. } | MetaQuery::PrefetchEntries { .. },
        ) => Some("prefetched listing"),
        RequestBody::LeaseDone(LeaseDone::Downgraded(..)) => Some("lease shared"),
        RequestBody::LeaseDone(LeaseDone::Released(..)) => Some("lease given back"),
        RequestBody::LeaseDone(LeaseDone::Flushed(..)) => Some("flush answered"),
        RequestBody::LeaseDone(LeaseDone::Forgot(..)) => Some("view forgotten"),
        _ => None,
    }
}

fn of_command(body: &CommandBody) -> Option<&'static str> {
    match body {
        CommandBody::Meta(MetaOp::TrackedContent { change, .. }) => Some(match change {
            ContentOp::Unshare { .. } => "borrowed chunk copied",
            ContentOp::ToChunks => "inline to chunks",
            ContentOp::CutDone { .. } | ContentOp::TailCleared { .. } => "cut carried out",
            ContentOp::Truncate { .. } => "truncated",
            ContentOp::Free { .. } => "chunks freed",
            ContentOp::Allocate { .. } | ContentOp::AllocateRanges { .. } => "chunks named",
            ContentOp::Commit { .. } => "chunks committed",
            ContentOp::EditInline(edit) if edit.empties => "emptied with a write-back",
            ContentOp::EditInline(edit) if edit.size > 4096 => "large inline file edited",
            ContentOp::WriteInline { .. } | ContentOp::EditInline(_) => "inline written",
            ContentOp::Times { .. } => "time told later",
            ContentOp::OpenTail => "tail opened",
            ContentOp::CloseTail { .. } => "tail closed",
        }),
        CommandBody::Data(DataOp::Append { .. }) => Some("append to an open tail"),
        CommandBody::Meta(MetaOp::RecoverTail { .. }) => Some("tail recovered"),
        CommandBody::Meta(MetaOp::Rename {
            mode: RenameMode::Exchange,
            ..
        })
        | CommandBody::Begin {
            op:
                MetaOp::Rename {
                    mode: RenameMode::Exchange,
                    ..
                },
            ..
        } => Some("exchange"),
        CommandBody::Meta(op @ MetaOp::Make { home: None, .. })
            if op.footprint().counts_subdirs =>
        {
            Some("directory placed with its parent")
        }
        CommandBody::Meta(MetaOp::Batch(batch)) => match batch.follow_up {
            Some(FollowUp::Create { .. }) => Some("batch with a create"),
            Some(FollowUp::SetAttr(_)) => Some("batch with attributes"),
            None => batch.claims_chunk.then_some("reserved chunk claimed"),
        },
        CommandBody::Meta(MetaOp::NotOpen { .. } | MetaOp::NotOpenIn { .. }) => {
            Some("orphan disowned")
        }
        CommandBody::Meta(MetaOp::ReturnLocks {
            locks, recalled, ..
        }) => Some(match (locks, recalled) {
            (None, _) => "locks returned unused",
            (Some(_), true) => "locks returned as contended",
            (Some(locks), false) if !locks.is_empty() => "locks returned, some held",
            (Some(_), false) => "locks returned, none held",
        }),
        CommandBody::Meta(MetaOp::Reclaimed { .. }) => Some("garbage reclaimed"),
        CommandBody::Meta(MetaOp::Takeover { .. }) => Some("takeover"),
        CommandBody::Prepare { steps, .. } => {
            let is_lock = |step: &Step| matches!(step, Step::RenameLock { .. });
            let inherits = |step: &Step| matches!(step, Step::Inherit { .. });
            if steps.iter().any(|step| matches!(step, Step::Refuse { .. })) {
                return Some("failure of a rename confirmed");
            }
            let set = steps.iter().any(inherits).then_some("set in all fragments");
            set.or(steps.iter().any(is_lock).then_some("rename lock asked for"))
        }
        CommandBody::Decide { decision, .. } => Some(match decision {
            Decision::Commit(_) => "transaction committed",
            Decision::Abort => "transaction aborted",
        }),
        _ => None,
    }
}

/// The mark for a blocked command that an input to the leader has released.
pub(super) fn of_released(input: &Input, command: &CommandBody) -> Option<&'static str> {
    let changes = match command {
        // A raise polls until the intents are gone. It waits for no mount.
        CommandBody::Meta(MetaOp::Volume(op)) => !matches!(op.action, VolumeAction::RaiseEra(_)),
        // Logs and marks expire on a timer.
        CommandBody::Meta(MetaOp::Feed(FeedOp::Trim(_) | FeedOp::Unmark(_))) => false,
        CommandBody::Meta(op) => !matches!(op, MetaOp::AdmitSession { .. }),
        CommandBody::Begin { .. } | CommandBody::Prepare { .. } => true,
        _ => false,
    };
    let own = matches!(
        command,
        CommandBody::Meta(MetaOp::Takeover { .. } | MetaOp::Reclaimed { .. })
            | CommandBody::Begin { .. }
    );
    match input {
        Input::Request { request, .. }
            if matches!(&request.body, RequestBody::LeaseDone(LeaseDone::Forgot(..))) =>
        {
            changes.then_some("change waited for a view")
        }
        Input::ReadReady { .. } if !own => changes.then_some("change waited for assertions"),
        Input::Tick if !own => changes.then_some("change waited for a term"),
        _ => None,
    }
}

fn of_answer(answer: &Answer) -> Option<&'static str> {
    match answer {
        Answer::Viewed(answer, _) => of_answer(answer).or(Some("view granted")),
        Answer::Meta(Ok(MetaReply::LocksGiven { .. })) => Some("locks delegated"),
        Answer::Meta(Ok(MetaReply::LocksAreYours { .. })) => Some("lock call left to the mount"),
        Answer::Meta(Ok(MetaReply::Elsewhere { .. })) => Some("name found, inode elsewhere"),
        Answer::Meta(Err(polyfs_schema::error::FsError::WouldBlock)) => Some("lock in the way"),
        Answer::Refused(Refusal::Epoch { .. }) => Some("refused: epoch"),
        Answer::Refused(Refusal::Split(_)) => Some("map mended by a reply"),
        Answer::Meta(Ok(MetaReply::Part(_))) => Some("part of a directory shown"),
        Answer::Refused(Refusal::Busy) => Some("refused: busy"),
        Answer::Refused(Refusal::Changed) => Some("refused: changed"),
        Answer::Refused(Refusal::NotLeader { .. }) => Some("redirected"),
        Answer::Refused(Refusal::Fenced) => Some("refused: fenced"),
        Answer::Refused(Refusal::NoLease) => Some("refused: no lease"),
        _ => None,
    }
}

/// Follows a group's log, for marks that no single entry shows.
#[derive(Default)]
pub(super) struct Reader {
    /// The number of entries read.
    pub(super) read: usize,
    /// The marks that have not been collected yet.
    pub(super) found: Vec<&'static str>,
    /// The sequence number of each slot's last response.
    answered: SortedMap<(SessionId, u8), u64>,
    undecided: SortedSet<TxnId>,
    /// The transactions that were undecided when their coordinator's node crashed.
    bereft: SortedSet<TxnId>,
}

impl Reader {
    pub(super) fn leader_crashed(&mut self) {
        self.bereft.append(&mut self.undecided);
    }

    pub(super) fn take(&mut self, command: &Command, applied: &Applied) {
        let marks = [
            self.of_slot(command, applied),
            self.of_transaction(&command.body),
            of_refusal(&command.body, applied),
        ];
        self.found.extend(marks.into_iter().flatten());
    }

    fn of_slot(&mut self, command: &Command, applied: &Applied) -> Option<&'static str> {
        let SlotUse { slot, sequence } = command.slot?;
        let asks = matches!(command.body, CommandBody::Meta(_) | CommandBody::Data(_));
        let is_done = asks && matches!(applied, Applied::Answer(Answer::Meta(_) | Answer::Data(_)));
        let was_done =
            is_done && self.answered.insert((command.session, slot), sequence) == Some(sequence);
        was_done.then_some("retry answered from its slot")
    }

    fn of_transaction(&mut self, body: &CommandBody) -> Option<&'static str> {
        if let CommandBody::Begin { txn, .. } = body {
            self.undecided.insert(*txn);
        }
        let CommandBody::Decide { txn, decision, .. } = body else {
            return None;
        };
        self.undecided.remove(txn);
        (self.bereft.remove(txn) && *decision == Decision::Abort)
            .then_some("abort after its coordinator died")
    }
}

fn of_refusal(body: &CommandBody, applied: &Applied) -> Option<&'static str> {
    let Applied::Answer(Answer::Refused(refusal)) = applied else {
        return matches!(applied, Applied::Blocked(_)).then_some("entry met an intent");
    };
    Some(match (refusal, body) {
        (Refusal::Epoch { .. }, _) => "entry outlived by a split",
        (Refusal::OldSequence, _) => "copy from the past refused",
        (Refusal::SessionEnded, _) => "entry of an ended session refused",
        (
            Refusal::Fenced,
            CommandBody::Data(
                DataOp::Write { .. } | DataOp::Scatter { .. } | DataOp::ScatterChunks { .. },
            ),
        ) => "session fenced with writes in flight",
        (
            Refusal::Fenced | Refusal::NoLease,
            CommandBody::Data(DataOp::Zero { .. } | DataOp::ClearTail { .. })
            | CommandBody::Meta(MetaOp::TrackedContent {
                change:
                    ContentOp::Truncate { .. }
                    | ContentOp::CutDone { .. }
                    | ContentOp::TailCleared { .. },
                ..
            }),
        ) => "cut refused",
        (Refusal::Fenced, _) => "zombie entry refused by a fence",
        _ => return None,
    })
}
