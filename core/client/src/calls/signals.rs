//! Interrupts or abandons a call whose caller has a signal pending, by the rules in [`crate::interrupts`].

use polyfs_schema::error::FsError;
use polyfs_schema::limits::{INTERRUPT_AFTER, INTERRUPT_OUTAGE_EXIT, INTERRUPT_OUTAGE_TERMINATE};
use polyfs_schema::vfs::Reply;

use super::{completion, dispatch, locking, runner};
use crate::content::calls::{handles, replies, withdraw};
use crate::diagnosis::IoCause;
use crate::interrupts::{Abandoned, Deferred, Kind, Pending, Subject};
use crate::parts::Parts;
use crate::port::{CallId, Output, Signal};

/// The caller has a signal pending. The driver repeats this while the call waits, and follows it with `Input::Tick`.
pub(crate) fn interrupt(parts: &mut Parts, id: CallId, signal: Signal) {
    runner::stop_lock_wait(parts, id, FsError::Interrupted);
    let pending = parts.interrupts.pending(id);
    let Some(call) = pending.filter(|call| is_stuck(parts, call, signal)) else {
        return;
    };
    if parts.interrupts.withdraw(id) || parts.deferral.withdraw(id) {
        return replies::send(&mut parts.content_context(), id, Err(FsError::Interrupted));
    }
    if locking::cancel_waiting_lock(parts, id)
        || withdraw::interrupt(&mut parts.content_context(), id)
    {
        return;
    }
    if matches!(call.kind, Kind::Mutation | Kind::Close) {
        // Ends a rename that is still waiting for write-back.
        runner::cancel(parts, id);
        if parts.interrupts.pending(id).is_none() {
            return;
        }
    }
    match call.kind {
        Kind::Query | Kind::Sync => abandon_query(parts, id),
        Kind::TruncatingOpen if parts.tasks.serves(id) => abandon_query(parts, id),
        Kind::Unlock => abandon_lock_call(parts, id, &call, FsError::Interrupted),
        // Undoing a late grant would also drop what the owner held in that range before.
        Kind::Lock { .. } if !parts.locks.converts_lock(id) => {
            abandon_lock_call(parts, id, &call, FsError::Interrupted);
            runner::cancel(parts, id);
        }
        // The program carries on after its handler, so it needs the real outcome.
        Kind::Lock { .. } if !matches!(signal, Signal::Fatal | Signal::Impatient) => {}
        Kind::Lock { .. } => abandon_lock_call(parts, id, &call, FsError::Io),
        Kind::TruncatingOpen | Kind::Mutation | Kind::Close => abandon_mutation(parts, id, &call),
    }
}

fn is_stuck(parts: &Parts, call: &Pending, signal: Signal) -> bool {
    let now = parts.env.now.mono;
    let waited = now.since(call.since);
    let is_in_outage =
        |span| (parts.requests).is_in_outage(&parts.regions, &parts.session, &parts.env, span);
    match signal {
        // An exit closes its files one by one, and each wait would add to it.
        Signal::Fatal if call.kind == Kind::Close && is_in_outage(INTERRUPT_AFTER) => true,
        Signal::Impatient if call.kind == Kind::Close => is_in_outage(INTERRUPT_OUTAGE_EXIT),
        _ if waited < INTERRUPT_AFTER => false,
        Signal::Routine => false,
        Signal::Fatal => true,
        Signal::Impatient => is_in_outage(INTERRUPT_OUTAGE_EXIT),
        // It may be waiting for a crashed holder's session to expire, which is no outage.
        Signal::Handled | Signal::Unknown | Signal::Terminate
            if call.kind == (Kind::Lock { wait: true }) =>
        {
            waited >= INTERRUPT_OUTAGE_TERMINATE
        }
        Signal::Terminate if call.kind == Kind::Query => is_in_outage(INTERRUPT_OUTAGE_TERMINATE),
        // Programs take EINTR from fsync for a failed disk, and an abandoned change may still take effect.
        Signal::Handled | Signal::Unknown | Signal::Terminate => false,
    }
}

fn abandon_query(parts: &mut Parts, id: CallId) {
    abandon(parts, id, Abandoned::default(), FsError::Interrupted);
    // Its requests would otherwise pile up during a long outage.
    for query in parts.requests.queries_of(id) {
        completion::give_up(parts, query);
    }
    runner::cancel(parts, id);
}

fn abandon_lock_call(parts: &mut Parts, id: CallId, call: &Pending, error: FsError) {
    let mut abandoned = Abandoned::default();
    if let Some(subject @ Subject::Locks(ino, owner)) = call.subjects[0] {
        abandoned.subjects.push(subject);
        abandoned.guards.push((ino, owner));
        // A late grant must end with close(2), even if the owner closed another descriptor while it waited.
        parts.locks.mark_uncertain(ino, owner);
    }
    parts.locks.abandon_lock(id);
    abandon(parts, id, abandoned, error);
}

fn abandon_mutation(parts: &mut Parts, id: CallId, call: &Pending) {
    let mut abandoned = Abandoned::default();
    abandoned
        .subjects
        .extend(call.subjects.into_iter().flatten());
    // Leases already order written data before the next lock holder's reads.
    if !abandoned.subjects.is_empty() {
        abandoned.guards = parts.locks.lock_holders();
    }
    abandon(parts, id, abandoned, FsError::Io);
    withdraw::stop_awaiting_write_back(&mut parts.content_context(), id);
}

fn abandon(parts: &mut Parts, id: CallId, abandoned: Abandoned, error: FsError) {
    parts.interrupts.abandon(id, abandoned);
    parts.env.causes.set(id, IoCause::Interrupted);
    parts.env.out.push_back(Output::Reply {
        id,
        outcome: Err(error),
    });
}

/// Closes what abandoned calls have opened, and resumes the work that waited for them.
pub(crate) fn clean_up_abandoned(parts: &mut Parts) {
    while let Some((call, outcome)) = parts.interrupts.next_finished() {
        if let Ok(Reply::Opened(handle) | Reply::Created(_, handle)) = outcome {
            handles::release(&mut parts.content_context(), handle);
        }
        for subject in call.subjects {
            if let Subject::Inode(ino) = subject {
                withdraw::changed_behind_kernel(&mut parts.content_context(), ino);
            }
        }
        for work in parts.interrupts.take_deferred() {
            match work {
                Deferred::Call(id, call) => dispatch::start(parts, id, call),
                Deferred::FreeLocks(call, ino, owner) => {
                    locking::unlock_all(parts, call, ino, owner)
                }
            }
        }
        dispatch::drive_deferral(parts);
        completion::send_ready(parts);
        runner::drive_barriers(parts);
    }
}
