//! A coordinator's state for one transaction, and the decisions that depend only on it (P7).
//!
//! That includes the extra rounds that confirm a rename's ENOTEMPTY. `coordinator` orders all other phases.

use alloc::vec::Vec;

use polyfs_schema::attr::FileKind;
use polyfs_schema::command::TxnFailure;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::INTENT_LIFE;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::request::{Header, MetaOp};
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::txn::{Decision, Step, TxnId};

use super::port::Asker;

/// A transaction this leader coordinates.
#[derive(Debug)]
pub(super) struct Txn {
    /// The request that waits for the outcome. `None` after the response, or after a change of leader.
    pub(super) asker: Option<Asker>,
    pub(super) header: Header,
    /// `None` if it was adopted from an earlier leader. It can then only be aborted or finished.
    pub(super) op: Option<MetaOp>,
    /// Steps that other regions take part in.
    pub(super) remote: Vec<Step>,
    /// Each directory that is being moved, with the next ancestor of its destination to check.
    pub(super) walks: Vec<(Ino, Ino)>,
    /// The number of participants that have not responded yet.
    pub(super) pending: usize,
    /// A participant did not acknowledge the decision.
    pub(super) is_unacknowledged: bool,
    pub(super) failure: Option<TxnFailure>,
    /// Once set, it is sent to the participants until all have acknowledged it.
    pub(super) decision: Option<Decision>,
    pub(super) attempts: u32,
    /// The era of all its steps; `None` for the first.
    pub(super) era: Option<polyfs_schema::snapshot::VolumeEra>,
    /// When to continue after a delay.
    pub(super) resume_at: Option<Instant>,
}

/// What a transaction's outstanding token is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Begin,
    Lock,
    Walk,
    Prepare,
    /// A rename found its target directory not empty: an intent is put on the target's name ...
    HoldTarget,
    /// ... and the directory is checked again while both names are held.
    RecheckTarget,
    Decide,
    Finish,
    Forget,
}

impl Txn {
    pub(super) fn new(asker: Option<Asker>, header: Header, op: Option<MetaOp>) -> Self {
        Self {
            asker,
            header,
            op,
            remote: Vec::new(),
            walks: Vec::new(),
            pending: 0,
            is_unacknowledged: false,
            failure: None,
            decision: None,
            attempts: 0,
            era: None,
            resume_at: None,
        }
    }

    /// The next round, if any, that must confirm a rename's ENOTEMPTY after `stage` is over. The directory may have had
    /// entries only while it was not the target, so the error counts only if it is found while the target's name is held.
    /// A name in the coordinator's `own` places has been held from the start. An attempt that gets here never commits.
    pub(super) fn confirm_not_empty(&mut self, stage: Stage, own: Places) -> Option<(Stage, Step)> {
        let (hold, check) = target_steps(self.op.as_ref()?)?;
        let (next, step) = match (stage, &self.failure) {
            (Stage::Prepare, Some(TxnFailure::Error(FsError::NotEmpty)))
                if !own.covers(hold.places()) =>
            {
                (Stage::HoldTarget, hold)
            }
            (Stage::HoldTarget, None) => (Stage::RecheckTarget, check),
            (Stage::RecheckTarget, None) => {
                // It is empty now. The recorded steps may be those of a refusal, so a new attempt plans again.
                self.failure = Some(TxnFailure::Conflict);
                return None;
            }
            _ => return None,
        };
        self.failure = None;
        if !own.covers(step.places()) {
            self.remote.push(step.clone());
        }
        Some((next, step))
    }
}

/// The failure to report out of two. One participant's error counts only if no other reports that the transaction's
/// premises have changed, or may have.
pub(super) fn prevailing(one: Option<TxnFailure>, other: Option<TxnFailure>) -> Option<TxnFailure> {
    let rank = |failure: &Option<TxnFailure>| match failure {
        None => 0,
        Some(TxnFailure::Error(_)) => 1,
        Some(TxnFailure::Conflict) => 2,
        Some(TxnFailure::Changed) => 3,
    };
    if rank(&other) > rank(&one) {
        other
    } else {
        one
    }
}

/// For a rename that replaces a directory: the step that holds the target's name, and the one that checks it is empty.
fn target_steps(op: &MetaOp) -> Option<(Step, Step)> {
    let MetaOp::Rename {
        source,
        to_dir,
        to_salt,
        to_name,
        target: Some(target),
        ..
    } = op
    else {
        return None;
    };
    let hold = Step::Replace {
        dir: *to_dir,
        salt: *to_salt,
        name: to_name.clone(),
        old: target.ino,
        child: source.ino,
        kind: source.kind,
    };
    Some((hold, Step::Kill { dir: target.ino }))
}

pub(super) fn is_lock(step: &Step) -> bool {
    matches!(step, Step::RenameLock { .. })
}

/// Whether to ask for a transaction's outcome. One from the future has an unknown age, and must not hold its keys until then.
pub(super) fn is_old(now: Now, txn: &TxnId) -> bool {
    now.wall > txn.began + INTENT_LIFE || txn.began.is_far_after(now.wall)
}

/// Whether the coordinator may abort a transaction that it still runs. Each step takes a request and a commit, and moving
/// a directory takes a step for each ancestor.
pub(super) fn is_overdue(now: Now, txn: &TxnId, round_trip: core::time::Duration) -> bool {
    now.wall > txn.began + (INTENT_LIFE + round_trip * 32) || txn.began.is_far_after(now.wall)
}

/// The directories that an operation moves, each with its destination. A directory must not move below itself.
pub(super) fn walks(op: &MetaOp) -> Vec<(Ino, Ino)> {
    let MetaOp::Rename {
        dir,
        to_dir,
        source,
        target,
        mode,
        ..
    } = op
    else {
        return Vec::new();
    };
    if dir == to_dir {
        return Vec::new();
    }
    let mut walks = Vec::new();
    if source.kind == FileKind::Directory {
        walks.push((source.ino, *to_dir));
    }
    if let (polyfs_schema::vfs::RenameMode::Exchange, Some(target)) = (mode, target)
        && target.kind == FileKind::Directory
    {
        walks.push((target.ino, *dir));
    }
    walks
}
