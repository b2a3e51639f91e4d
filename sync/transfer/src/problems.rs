//! What a copy could not carry over, when it continues after failures that concern one entry.

use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::SortedSet;
use polyfs_schema::error::FsError;
use polyfs_schema::escape::escaped;
use rustix::io::Errno;

use crate::{EntryPath, Error};

/// Bounds memory when a destination refuses something of every file.
const KEPT_MAX: usize = 10_000;

/// What became of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// It is not in the destination.
    Entry,
    /// Some of its data is lost. The rest is at this path, with zeros in the gaps.
    Data(EntryPath),
    /// Unknown entries below this directory are lost.
    Names,
    /// The destination refused its owner or another attribute.
    Attributes,
    /// It lacks attributes that only root, or no one on Linux, can set. This is a warning.
    Unsettable,
}

/// An entry that was not copied exactly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Its path in the source.
    pub path: EntryPath,
    /// What became of it.
    pub loss: Loss,
    /// The reason.
    pub cause: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "./{} ", escaped(self.path.as_bytes()))?;
        match &self.loss {
            Loss::Entry => f.write_str("was skipped"),
            Loss::Data(rest) => {
                let rest = escaped(rest.as_bytes());
                write!(f, "is damaged, and its readable parts are in ./{rest}")
            }
            Loss::Names => f.write_str("may lack entries"),
            Loss::Attributes | Loss::Unsettable => f.write_str("lacks attributes"),
        }?;
        write!(f, ": {}", escaped(&self.cause))
    }
}

/// The payload of an error for an entry that is complete, except for some attributes.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct RefusedAttributes {
    pub(crate) text: String,
    pub(crate) loss: Loss,
}

impl RefusedAttributes {
    pub(crate) fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

/// Whether a destination's error concerns one entry, unlike a full or failing disk.
pub(crate) fn is_refusal(error: &io::Error) -> bool {
    if error.get_ref().is_some_and(|it| it.is::<FsError>()) {
        return false;
    }
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::ILSEQ | Errno::NOTSUP))
        || matches!(
            error.kind(),
            ErrorKind::PermissionDenied
                | ErrorKind::Unsupported
                | ErrorKind::InvalidFilename
                | ErrorKind::InvalidInput
                | ErrorKind::InvalidData
                | ErrorKind::IsADirectory
                | ErrorKind::FileTooLarge
                | ErrorKind::TooManyLinks
        )
}

#[derive(Default)]
struct State {
    kept: Vec<Problem>,
    count: u64,
    warnings: u64,
    has_damage: bool,
    /// The paths to which no hard link can be made.
    absent: SortedSet<EntryPath>,
}

/// Collects the problems of one copy. Clones share them.
#[derive(Clone)]
pub struct Problems {
    state: Arc<Mutex<State>>,
    notify: fn(&Problem),
}

impl Problems {
    /// `notify` receives each problem when it occurs, and the first warning.
    pub fn new(notify: fn(&Problem)) -> Self {
        let state = Arc::default();
        Self { state, notify }
    }

    /// The number of problems, without warnings.
    pub fn count(&self) -> u64 {
        self.state.lock().count
    }

    /// The number of entries with [`Loss::Unsettable`].
    pub fn warnings(&self) -> u64 {
        self.state.lock().warnings
    }

    /// Whether the source caused any problem.
    pub fn has_damage(&self) -> bool {
        self.state.lock().has_damage
    }

    /// The first 10,000 problems, without warnings.
    pub fn list(&self) -> Vec<Problem> {
        self.state.lock().kept.clone()
    }

    /// Records something that the source has lost.
    pub fn add_damage(&self, path: &EntryPath, loss: Loss, cause: String) {
        self.state.lock().has_damage = true;
        self.add(path.clone(), loss, cause);
    }

    /// Records a destination's error if it concerns one entry, and otherwise returns it.
    pub(crate) fn absorb(&self, error: Error) -> Result<(), Error> {
        let Error::Write(path, cause) = &error else {
            return Err(error);
        };
        let loss = match RefusedAttributes::of(cause) {
            Some(refused) => refused.loss.clone(),
            None if is_refusal(cause) => Loss::Entry,
            None => return Err(error),
        };
        self.add(path.clone(), loss, cause.to_string());
        Ok(())
    }

    pub(crate) fn is_absent(&self, path: &EntryPath) -> bool {
        self.state.lock().absent.contains(path)
    }

    /// Records a hard link as skipped if its target was, and returns whether it did.
    pub(crate) fn skips_link(&self, path: &EntryPath, target: &EntryPath) -> bool {
        let is_absent = self.is_absent(target);
        if is_absent {
            let cause = format!("it is a hard link to {target}");
            self.add(path.clone(), Loss::Entry, cause);
        }
        is_absent
    }

    fn add(&self, path: EntryPath, loss: Loss, cause: String) {
        let (problem, mut state) = (Problem { path, loss, cause }, self.state.lock());
        if problem.loss == Loss::Unsettable {
            state.warnings += 1;
            if state.warnings == 1 {
                (self.notify)(&problem);
            }
            return;
        }
        (self.notify)(&problem);
        state.count += 1;
        if matches!(problem.loss, Loss::Entry | Loss::Data(_)) {
            state.absent.insert(problem.path.clone());
        }
        if state.kept.len() < KEPT_MAX {
            state.kept.push(problem);
        }
    }
}
