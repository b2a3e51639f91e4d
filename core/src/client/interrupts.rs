//! Signals that end a waiting call.
//!
//! A local disk never returns EINTR, so a handled signal ends only a lock wait or a call that is stuck in an outage.
//! `Interrupted` means that the call is safe to repeat. A mutation that may already have taken effect is *abandoned* instead:
//! its caller gets `Io`, as after a timeout, and it runs on in the background. Later calls on the same inode or directory
//! wait for it, and so does the release of locks that may have guarded it.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::Client;
use super::port::{CallId, Output, Signal};
use crate::error::FsError;
use crate::limits::{INTERRUPT_AFTER, INTERRUPT_OUTAGE_HANDLED, INTERRUPT_OUTAGE_TERMINATE};
use crate::place::Ino;
use crate::planted;
use crate::time::{Instant, Now};
use crate::vfs::{Call, LockOwner, Outcome, Reply};

/// What interrupting a call has to take into account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Query,
    /// Changes nothing until it has found its inode.
    TruncatingOpen,
    Mutation,
    Lock {
        wait: bool,
    },
    Unlock,
}

/// Something on which the order of calls matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Inode(Ino),
    Locks(Ino, LockOwner),
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    since: Instant,
    kind: Kind,
    subjects: [Option<Subject>; 2],
}

/// A call whose caller has had its response.
#[derive(Debug, Default)]
struct Abandoned {
    /// Calls on these wait for it.
    subjects: Vec<Subject>,
    /// close(2) does not free these owners' locks before it ends.
    guards: Vec<(Ino, LockOwner)>,
}

/// Work that waits for an abandoned call.
#[derive(Debug)]
enum Deferred {
    Call(CallId, Call),
    FreeLocks(Option<(CallId, Outcome)>, Ino, LockOwner),
}

/// The calls that can be interrupted, and those that were.
#[derive(Debug, Default)]
pub(super) struct Interrupts {
    pending: BTreeMap<CallId, Pending>,
    abandoned: BTreeMap<CallId, Abandoned>,
    deferred: Vec<Deferred>,
    /// Abandoned calls that have ended and still need cleaning up.
    finished: Vec<(Abandoned, Outcome)>,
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
        | Call::Sync { .. }
        | Call::OpenDir { .. }
        | Call::ReadLink { .. }
        | Call::StatFs
        | Call::TestLock { .. } => (Kind::Query, [None; 2]),
        Call::Open { ino, flags } if flags.truncate => (Kind::TruncatingOpen, [inode(ino), None]),
        Call::Lookup { dir: ino, .. }
        | Call::GetAttr { ino }
        | Call::Open { ino, .. }
        | Call::ReadDir { ino, .. }
        | Call::GetXattr { ino, .. }
        | Call::ListXattr { ino } => (Kind::Query, [inode(ino), None]),
        // Programs take EINTR from close(2) for success.
        Call::Write { .. } | Call::Flush { .. } => (Kind::Mutation, [None; 2]),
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
        if busy.any(|subject| subjects.contains(&Some(*subject)))
            && !planted!("abandoned_call_overtaken")
        {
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
    fn withdraw(&mut self, id: CallId) -> bool {
        let before = self.deferred.len();
        self.deferred
            .retain(|work| !matches!(work, Deferred::Call(call, _) if *call == id));
        self.deferred.len() < before
    }
}

impl Client {
    /// The caller has a signal pending. The driver repeats this while the call waits, and follows it with `Input::Tick`.
    pub fn interrupt(&mut self, now: Now, id: CallId, signal: Signal) {
        self.now = now;
        self.stop_lock_wait(id, FsError::Interrupted);
        let pending = self.interrupts.pending.get(&id).copied();
        let Some(call) = pending.filter(|call| self.is_stuck(call, signal)) else {
            return;
        };
        if self.interrupts.withdraw(id) {
            return self.reply(id, Err(FsError::Interrupted));
        }
        if self.cancel_waiting_lock(id) || self.withdraw_content_call(id) {
            return;
        }
        if call.kind == Kind::Mutation {
            // Ends a rename that is still waiting for write-back.
            self.cancel_call(id);
            if !self.interrupts.pending.contains_key(&id) {
                return;
            }
        }
        match call.kind {
            Kind::Query => self.abandon_query(id),
            Kind::TruncatingOpen if self.tasks.serves(id) => self.abandon_query(id),
            Kind::Unlock => self.abandon_lock_call(id, &call, FsError::Interrupted),
            // Undoing a late grant would also drop what the owner held in that range before.
            Kind::Lock { .. } if !self.converts_lock(id) => {
                self.abandon_lock_call(id, &call, FsError::Interrupted);
                self.cancel_call(id);
            }
            // The program carries on after its handler, so it needs the real outcome.
            Kind::Lock { .. } | Kind::TruncatingOpen | Kind::Mutation
                if signal == Signal::Handled => {}
            Kind::Lock { .. } => self.abandon_lock_call(id, &call, FsError::Io),
            Kind::TruncatingOpen | Kind::Mutation => self.abandon_mutation(id, &call),
        }
    }

    fn is_stuck(&self, call: &Pending, signal: Signal) -> bool {
        let now = self.now.mono;
        let waited = now.since(call.since);
        match signal {
            _ if waited < INTERRUPT_AFTER => false,
            Signal::Routine => false,
            Signal::Fatal => true,
            // It may be waiting for a crashed holder's session to expire, which is no outage.
            Signal::Handled | Signal::Unknown | Signal::Terminate
                if call.kind == (Kind::Lock { wait: true }) =>
            {
                waited >= INTERRUPT_OUTAGE_TERMINATE
            }
            Signal::Terminate => self.is_in_outage(INTERRUPT_OUTAGE_TERMINATE),
            Signal::Handled | Signal::Unknown => {
                waited >= INTERRUPT_OUTAGE_HANDLED && self.is_in_outage(INTERRUPT_OUTAGE_HANDLED)
            }
        }
    }

    fn abandon_query(&mut self, id: CallId) {
        self.abandon(id, Abandoned::default(), FsError::Interrupted);
        self.give_up_queries(id);
        self.cancel_call(id);
    }

    fn abandon_lock_call(&mut self, id: CallId, call: &Pending, error: FsError) {
        let mut abandoned = Abandoned::default();
        if let Some(subject @ Subject::Locks(ino, owner)) = call.subjects[0] {
            abandoned.subjects.push(subject);
            abandoned.guards.push((ino, owner));
            // A late grant must end with close(2), even if the owner closed another descriptor while it waited.
            self.locks.entry((ino, owner)).or_default();
        }
        self.locking.remove(&id);
        self.abandon(id, abandoned, error);
    }

    fn abandon_mutation(&mut self, id: CallId, call: &Pending) {
        let mut abandoned = Abandoned::default();
        abandoned
            .subjects
            .extend(call.subjects.into_iter().flatten());
        // Leases already order written data before the next lock holder's reads.
        if !abandoned.subjects.is_empty() {
            abandoned.guards = self.lock_holders();
        }
        self.abandon(id, abandoned, FsError::Io);
        self.stop_awaiting_write_back(id);
    }

    fn abandon(&mut self, id: CallId, abandoned: Abandoned, error: FsError) {
        self.interrupts.pending.remove(&id);
        self.interrupts.abandoned.insert(id, abandoned);
        self.out.push_back(Output::Reply {
            id,
            outcome: Err(error),
        });
    }

    /// Closes what abandoned calls have opened, and resumes the work that waited for them.
    pub(super) fn clean_up_abandoned(&mut self) {
        while let Some((call, outcome)) = self.interrupts.finished.pop() {
            if let Ok(Reply::Opened(handle) | Reply::Created(_, handle)) = outcome {
                self.release_handle(handle);
            }
            for subject in call.subjects {
                if let Subject::Inode(ino) = subject {
                    self.changed_behind_kernel(ino);
                }
            }
            for work in core::mem::take(&mut self.interrupts.deferred) {
                match work {
                    Deferred::Call(id, call) => self.call(id, call),
                    Deferred::FreeLocks(call, ino, owner) => self.unlock_all(call, ino, owner),
                }
            }
            self.dispatch_ready();
            self.drive_barriers();
        }
    }
}
