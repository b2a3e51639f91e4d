//! Which program is behind each running call, writable handle and lock, and the progress of a check.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::Attr;
use polyfs_schema::place::{Cookie, Ino, Place};
use polyfs_schema::request::Answer;
use polyfs_schema::time::{Instant, Timestamp};
use polyfs_schema::vfs::{Handle, LockKind, LockOwner};

use super::facts::{Fact, Machine};
use super::own_files::OwnFiles;
use super::{Program, ProgramId};
use crate::port::CallId;
use crate::routing::Route;

/// What a call does, as far as the records are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Write(Ino),
    /// A truncation or allocation, which the region dates.
    Resize(Ino),
    SetAttr(Ino),
    /// An open for writing, and whether it truncates.
    Open(Ino, bool),
    /// A new inode in this directory, and whether it is opened for writing.
    Create(Ino, bool),
    Lock(Ino, LockOwner),
    /// It releases locks, which a fenced program may do.
    Unlock(Ino, LockOwner),
    /// Any other change, or a sync.
    Other,
}

impl Effect {
    /// The existing file whose mtime it changes.
    pub(crate) const fn file(self) -> Option<Ino> {
        match self {
            Self::Write(ino) | Self::Resize(ino) | Self::SetAttr(ino) | Self::Open(ino, true) => {
                Some(ino)
            }
            Self::Open(_, false)
            | Self::Create(..)
            | Self::Lock(..)
            | Self::Unlock(..)
            | Self::Other => None,
        }
    }
}

#[derive(Debug)]
pub(crate) struct RunningCall {
    pub(crate) program: Option<Arc<Program>>,
    pub(crate) effect: Effect,
    pub(crate) since: Timestamp,
    /// Its program was fenced while it ran, so it may send no more requests.
    pub(crate) is_fenced: bool,
}

#[derive(Debug)]
pub(crate) struct Locker {
    pub(crate) program: Arc<Program>,
    /// The strongest lock that it holds.
    pub(crate) kind: LockKind,
}

/// A question that a check puts to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Probe {
    /// Has another mount written the file? The response also shows that its region has not ended the session.
    File(Ino),
    /// Does another mount hold an exclusive lock on the file?
    Lock(Ino),
    /// Does the inode's region respond? Unlike the others, it waits for no lease holder.
    Region(Ino),
    /// Has another mount added entries to the directory? They are listed from this position.
    Directory(Ino, Cookie, Place),
}

/// The check after an absence.
#[derive(Debug, Default)]
pub(crate) struct Check {
    /// Responses to earlier requests are out of date.
    pub(crate) since: Instant,
    /// Other mounts' changes up to this time preceded the absence.
    pub(crate) absent_from: Timestamp,
    pub(crate) waiting: SortedSet<Probe>,
    pub(crate) in_flight: SortedSet<Probe>,
    /// When the regions of slow requests have shown that they respond, by inode.
    pub(crate) reached: SortedMap<Ino, Instant>,
    /// The responses that are yet to be handled.
    pub(crate) responses: Vec<(Probe, Answer, Option<Route>)>,
    /// The attributes of the files that another mount has written.
    pub(crate) written: SortedMap<Ino, Attr>,
    /// The number of pages requested of each directory.
    pub(crate) listed: SortedMap<Ino, u32>,
}

/// By how much the regions' clock differs from the mount's.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Skew {
    pub(crate) ahead: Duration,
    pub(crate) behind: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Programs {
    /// Nothing is recorded until the driver names a program.
    pub(crate) is_enabled: bool,
    pub(crate) machine: Machine,
    pub(crate) files: OwnFiles,
    /// The program of the call that is about to start.
    pub(crate) next: Option<(CallId, Arc<Program>)>,
    pub(crate) calls: SortedMap<CallId, RunningCall>,
    /// The calls that run on although their callers have had a reply.
    pub(crate) abandoned: SortedSet<CallId>,
    pub(crate) handles: SortedMap<Handle, Arc<Program>>,
    pub(crate) lockers: SortedMap<(Ino, LockOwner), Locker>,
    /// Exclusive locks that were lost without a reclaim, which would have shown whether another mount has taken them.
    pub(crate) unverified_locks: Vec<(Ino, Arc<Program>)>,
    /// The programs that may have changes in the deferred queue.
    pub(crate) deferring: SortedMap<ProgramId, Arc<Program>>,
    pub(crate) fenced: SortedSet<ProgramId>,
    pub(crate) fenced_after_pruning: usize,
    /// No other mount can take this one for dead before then.
    pub(crate) present_until: Instant,
    /// That time has passed, and nothing has responded since.
    pub(crate) is_absent: bool,
    /// The value of `present_until` that is stored.
    pub(crate) saved_presence: Instant,
    pub(crate) check: Option<Check>,
    pub(crate) skew: Skew,
}

impl Programs {
    pub(crate) fn is_fenced(&self, program: Option<&Program>) -> bool {
        let own = program.into_iter();
        let mut ids = own.flat_map(|it| it.ancestors.iter().chain([&it.id]));
        !self.fenced.is_empty()
            && (self.is_mount_fenced() || ids.any(|id| self.fenced.contains(id)))
    }

    pub(crate) fn is_mount_fenced(&self) -> bool {
        self.fenced.contains(&ProgramId::INVISIBLE)
    }

    pub(crate) fn is_call_fenced(&self, id: Option<CallId>) -> bool {
        id.and_then(|id| self.calls.get(&id))
            .is_some_and(|it| it.is_fenced)
    }

    /// Records the strongest lock that an owner holds now. A new holder needs its `program`.
    pub(crate) fn set_lock(
        &mut self,
        (ino, owner): (Ino, LockOwner),
        kind: Option<LockKind>,
        program: Option<Arc<Program>>,
    ) {
        let fact = |kind| match kind {
            LockKind::Shared => Fact::SharedLock(ino, owner),
            LockKind::Exclusive => Fact::ExclusiveLock(ino, owner),
        };
        let old = self.lockers.remove(&(ino, owner));
        let before = old.as_ref().map(|it| (it.kind, it.program.id));
        let new = kind.zip(program.or(old.map(|it| it.program)));
        if let Some((kind, program)) = new {
            if before != Some((kind, program.id)) {
                self.machine.save(fact(kind), program.id.0);
            }
            self.lockers.insert((ino, owner), Locker { program, kind });
        }
        if let Some((old, _)) = before.filter(|(old, _)| Some(*old) != kind) {
            self.machine.forget(fact(old));
        }
    }

    /// Every program that the records name, possibly repeated.
    pub(crate) fn known(&self) -> impl Iterator<Item = &Arc<Program>> {
        let writers = self.files.iter().flat_map(|(_, it)| it.writers.values());
        (writers.map(|it| &it.program))
            .chain(self.calls.values().filter_map(|it| it.program.as_ref()))
            .chain(self.handles.values())
            .chain(self.lockers.values().map(|it| &it.program))
    }
}
