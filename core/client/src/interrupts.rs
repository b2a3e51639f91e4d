//! Signals that end a waiting call.
//!
//! A local disk never returns EINTR, so a handled signal ends only a lock wait. The exception is a request to stop, which
//! also ends a query that is stuck in an outage. Only a caller that is dying or impatient gives up a sync or a change.
//!
//! `Interrupted` means that the call is safe to repeat. A mutation that may already have taken effect is *abandoned* instead:
//! its caller gets `Io`, as after a timeout, and it runs on in the background. Later calls on the same inode or directory
//! wait for it, and so does the release of locks that may have guarded it.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, LockOwner, Outcome};

use crate::port::CallId;

/// What interrupting a call has to take into account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Query,
    Sync,
    /// Changes nothing until it has found its inode.
    TruncatingOpen,
    Mutation,
    Close,
    Lock {
        wait: bool,
    },
    Unlock,
}

/// Something on which the order of calls matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Inode(Ino),
    Locks(Ino, LockOwner),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Pending {
    pub(super) since: Instant,
    pub(super) kind: Kind,
    pub(super) subjects: [Option<Subject>; 2],
}

/// A call whose caller has had its response.
#[derive(Debug, Default)]
pub(super) struct Abandoned {
    /// Calls on these wait for it.
    pub(super) subjects: Vec<Subject>,
    /// close(2) does not free these owners' locks before it ends.
    pub(super) guards: Vec<(Ino, LockOwner)>,
}

/// Work that waits for an abandoned call.
#[derive(Debug)]
pub(super) enum Deferred {
    Call(CallId, Call),
    FreeLocks(Option<(CallId, Outcome)>, Ino, LockOwner),
}

/// The calls that can be interrupted, and those that were.
#[derive(Debug, Default)]
pub(super) struct Interrupts {
    pending: SortedMap<CallId, Pending>,
    abandoned: SortedMap<CallId, Abandoned>,
    deferred: Vec<Deferred>,
    /// Abandoned calls that have ended and still need cleaning up.
    finished: Vec<(Abandoned, Outcome)>,
}

impl Interrupts {
    /// Registers a call. Returns it unless it must wait for an abandoned one.
    pub(super) fn admit(&mut self, since: Instant, id: CallId, call: Call) -> Option<Call> {
        let Some((kind, subjects)) = classify(&call) else {
            return Some(call);
        };
        self.pending.entry(id).or_insert(Pending {
            since,
            kind,
            subjects,
        });
        let mut busy = self.abandoned.values().flat_map(|call| &call.subjects);
        if busy.any(|subject| subjects.contains(&Some(*subject))) {
            self.deferred.push(Deferred::Call(id, call));
            return None;
        }
        Some(call)
    }

    /// A call has ended. Returns its outcome unless it was abandoned.
    pub(super) fn finish(&mut self, id: CallId, outcome: Outcome) -> Option<Outcome> {
        self.pending.remove(&id);
        let Some(abandoned) = self.abandoned.remove(&id) else {
            return Some(outcome);
        };
        self.finished.push((abandoned, outcome));
        None
    }

    pub(super) fn is_abandoned(&self, id: CallId) -> bool {
        self.abandoned.contains_key(&id)
    }

    /// Whether an owner's locks must outlast an abandoned call.
    pub(super) fn needs_locks(&self, ino: Ino, owner: LockOwner) -> bool {
        self.abandoned
            .values()
            .any(|call| call.guards.contains(&(ino, owner)))
    }

    pub(super) fn free_locks_later(
        &mut self,
        call: Option<(CallId, Outcome)>,
        ino: Ino,
        owner: LockOwner,
    ) {
        self.deferred.push(Deferred::FreeLocks(call, ino, owner));
    }

    /// Removes a call that has not started; false if it has.
    pub(super) fn withdraw(&mut self, id: CallId) -> bool {
        let before = self.deferred.len();
        self.deferred
            .retain(|work| !matches!(work, Deferred::Call(call, _) if *call == id));
        self.deferred.len() < before
    }

    pub(super) fn pending(&self, id: CallId) -> Option<Pending> {
        self.pending.get(&id).copied()
    }

    pub(super) fn abandon(&mut self, id: CallId, abandoned: Abandoned) {
        self.pending.remove(&id);
        self.abandoned.insert(id, abandoned);
    }

    pub(super) fn next_finished(&mut self) -> Option<(Abandoned, Outcome)> {
        self.finished.pop()
    }

    pub(super) fn take_deferred(&mut self) -> Vec<Deferred> {
        core::mem::take(&mut self.deferred)
    }

    /// Whether no abandoned call is running or needs cleaning up.
    pub(super) fn is_idle(&self) -> bool {
        self.abandoned.is_empty() && self.finished.is_empty()
    }
}

/// `None` for a call that is never interrupted. Reads and writes need no subject: their file's queue orders them.
fn classify(call: &Call) -> Option<(Kind, [Option<Subject>; 2])> {
    let inode = |ino: &Ino| Some(Subject::Inode(*ino));
    let locks = |ino: &Ino, owner: &LockOwner| [Some(Subject::Locks(*ino, *owner)), None];
    Some(match call {
        // The kernel would not repeat these.
        Call::Release { .. } | Call::ReleaseDir { .. } | Call::Write { mapped: true, .. } => {
            return None;
        }
        Call::Read { .. }
        | Call::Revalidate { .. }
        | Call::Seek { .. }
        | Call::OpenDir { .. }
        | Call::ReadLink { .. }
        | Call::StatFs
        | Call::TestLock { .. } => (Kind::Query, [None; 2]),
        Call::Sync { .. } => (Kind::Sync, [None; 2]),
        Call::Open { ino, flags } if flags.truncate => (Kind::TruncatingOpen, [inode(ino), None]),
        Call::Lookup { dir: ino, .. }
        | Call::GetAttr { ino }
        | Call::Open { ino, .. }
        | Call::ReadDir { ino, .. }
        | Call::GetXattr { ino, .. }
        | Call::ListXattr { ino } => (Kind::Query, [inode(ino), None]),
        Call::Write { .. } => (Kind::Mutation, [None; 2]),
        // Programs take EINTR from close(2) for success.
        Call::Flush { .. } => (Kind::Close, [None; 2]),
        Call::SetAttr { ino, .. }
        | Call::Allocate { ino, .. }
        | Call::SetXattr { ino, .. }
        | Call::RemoveXattr { ino, .. }
        | Call::Make { dir: ino, .. }
        | Call::Create { dir: ino, .. }
        | Call::Unlink { dir: ino, .. }
        | Call::RemoveDir { dir: ino, .. } => (Kind::Mutation, [inode(ino), None]),
        Call::Rename {
            dir: ino, to_dir, ..
        }
        | Call::Link { ino, to_dir, .. } => (Kind::Mutation, [inode(ino), inode(to_dir)]),
        Call::SetLock {
            ino, owner, wait, ..
        } => (Kind::Lock { wait: *wait }, locks(ino, owner)),
        Call::Unlock { ino, owner, .. } => (Kind::Unlock, locks(ino, owner)),
    })
}
