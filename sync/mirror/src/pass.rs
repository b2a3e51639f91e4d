//! The context of one scan, plan and apply, shared by its threads.

use std::{
    io::{self, ErrorKind},
    time::{Duration, SystemTime},
};

use parking_lot::{Mutex, MutexGuard};
use polyfs_collections::{SortedMap, SortedSet};

use crate::{
    Base, Error, Event, Observer, Operation, Options, Problem, Report, Side, TreePath,
    base::Content, identity, printable, trash::Displaced, tree::Tree,
};

/// The error for a path that changed after it was examined.
pub(crate) fn changed() -> io::Error {
    io::Error::new(
        ErrorKind::StaleNetworkFileHandle,
        "it changed during the transfer",
    )
}

/// Whether an error ends the round.
pub(crate) fn is_fatal(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotConnected | ErrorKind::TimedOut)
}

/// The error for a path that a mount point hides. The retry finds the mount point.
pub(crate) fn covered() -> io::Error {
    io::Error::new(
        ErrorKind::ResourceBusy,
        "another filesystem is mounted there",
    )
}

pub(crate) fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Fails unless the tree is the one that the base describes.
pub(crate) fn verify_identity(tree: &Tree, side: Side, base: &Base) -> Result<(), Error> {
    match base.identity(side) {
        Some(id) if identity::read(&*tree.remote).map_err(Error::Unavailable)? != Some(id) => {
            Err(Error::Identity(side))
        }
        _ => Ok(()),
    }
}

/// A file on the left that was replaced while it had other names.
pub(crate) struct Unlinked {
    pub path: TreePath,
    /// The inode number of the old file, which is in the trash.
    pub inode: u64,
    pub old: Content,
    pub new: Content,
}

/// What the passes of a round have found so far.
#[derive(Default)]
pub(crate) struct Outcome {
    pub report: Report,
    /// Subtrees for the next pass.
    pub again: SortedSet<TreePath>,
    /// Subtrees for the next pass if this one frees a name.
    pub after_removals: Vec<TreePath>,
    /// Files to hash again once their versions have settled.
    pub unsettled: Vec<TreePath>,
    pub displaced: Vec<Displaced>,
    /// Mount points and special files that the scan has met.
    pub covered: Vec<(Side, TreePath)>,
    /// Paths whose errors looked like an outage, with the reasons. The rest of the round leaves them out.
    pub quarantined: SortedMap<TreePath, String>,
    /// Files that were replaced while they had other names.
    pub unlinked: Vec<Unlinked>,
    /// Whether a one-way mirror has recorded a change that its target's counter does not cover yet.
    pub has_outdated_target: bool,
    fatal: Option<io::Error>,
}

impl Outcome {
    /// Whether no path has failed or awaits another pass.
    pub(crate) fn is_complete(&self) -> bool {
        self.report.failed.is_empty() && self.quarantined.is_empty() && self.again.is_empty()
    }
}

pub(crate) struct Pass<'a> {
    pub trees: &'a [Tree; 2],
    pub options: &'a Options,
    pub observer: &'a dyn Observer,
    /// The start since the Unix epoch, which names the pass's trash directories.
    pub started: Duration,
    outcome: &'a Mutex<Outcome>,
}

impl<'a> Pass<'a> {
    pub(crate) fn new(
        trees: &'a [Tree; 2],
        options: &'a Options,
        observer: &'a dyn Observer,
        outcome: &'a Mutex<Outcome>,
    ) -> Self {
        Self {
            trees,
            options,
            observer,
            started: unix_time(),
            outcome,
        }
    }

    pub(crate) fn outcome(&self) -> MutexGuard<'_, Outcome> {
        self.outcome.lock()
    }

    /// The bytes that the round's transfers have read or resumed, also those that failed.
    pub(crate) fn transferred(&self) -> u64 {
        let report = &self.outcome().report;
        report.bytes.saturating_add(report.resumed_bytes)
    }

    pub(crate) fn threads(&self) -> usize {
        self.trees
            .iter()
            .map(|tree| tree.capabilities.concurrency)
            .fold(1, usize::max)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.observer.cancelled() || self.outcome().fatal.is_some()
    }

    /// Fails if the round must end.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.observer.cancelled() {
            return Err(Error::Cancelled);
        }
        self.outcome()
            .fatal
            .take()
            .map_or(Ok(()), |error| Err(Error::Unavailable(error)))
    }

    pub(crate) fn revisit(&self, path: &TreePath) {
        self.outcome().again.insert(path.clone());
    }

    pub(crate) fn skip(&self, path: &TreePath, reason: &str) {
        self.outcome().report.skipped.push(Problem {
            path: path.clone(),
            reason: printable(reason.as_bytes()),
        });
    }

    /// Runs work on one path unless the round is ending, and records a failure.
    pub(crate) fn attempt<T>(
        &self,
        path: &TreePath,
        work: impl FnOnce() -> io::Result<T>,
    ) -> Option<T> {
        if self.is_stopping() || self.outcome().quarantined.contains_key(path) {
            return None;
        }
        work().map_err(|error| self.fail(path, error)).ok()
    }

    fn fail(&self, path: &TreePath, error: io::Error) {
        use ErrorKind as E;
        let mut outcome = self.outcome();
        if is_fatal(&error) || path.is_root() {
            if outcome.fatal.is_none() && path.is_root() {
                outcome.fatal = Some(error);
            } else if outcome.fatal.is_none() {
                outcome
                    .quarantined
                    .insert(path.clone(), printable(error.to_string().as_bytes()));
                outcome.fatal = Some(io::Error::new(error.kind(), format!("{path}: {error}")));
            }
            return;
        }
        let problem = Problem {
            path: path.clone(),
            reason: printable(error.to_string().as_bytes()),
        };
        match error.kind() {
            E::InvalidFilename | E::Unsupported | E::FileTooLarge => {
                outcome.report.skipped.push(problem)
            }
            _ => outcome.report.failed.push(problem),
        }
        match error.kind() {
            E::InvalidFilename => outcome.after_removals.push(path.clone()),
            E::StaleNetworkFileHandle
            | E::NotFound
            | E::AlreadyExists
            | E::NotADirectory
            | E::IsADirectory
            | E::DirectoryNotEmpty => {
                outcome.again.insert(path.clone());
            }
            _ => {}
        }
    }

    /// Records a failure that does not keep the pass from the path.
    pub(crate) fn report_failure(&self, path: &TreePath, reason: &str) {
        let (path, reason) = (path.clone(), printable(reason.as_bytes()));
        self.outcome().report.failed.push(Problem { path, reason });
    }

    /// Counts and announces a change.
    pub(crate) fn applied(&self, side: Side, operation: Operation, path: &TreePath) {
        self.observer.event(Event::Applied {
            side,
            operation,
            path,
        });
        let report = &mut self.outcome().report;
        match operation {
            Operation::Copy => report.copied[side] += 1,
            Operation::Remove => report.removed[side] += 1,
            Operation::CreateDir | Operation::SetAttributes => report.updated[side] += 1,
            Operation::Conflict => report.conflicts.push(path.clone()),
        }
    }
}
