//! Starts lock calls, releases locks at close, reclaims them, and returns delegations.

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::LOCK_NOTICE_FIRST;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, MetaOp, RequestBody};
use polyfs_schema::vfs::{Call, LockKind, LockOwner, Outcome};

use super::runner;
use crate::content::calls::{handles, replies};
use crate::content::leases::lease;
use crate::diagnosis::IoCause;
use crate::ops::locks::LockCall;
use crate::ops::machine::OpEvent;
use crate::ops::single::Single;
use crate::parts::{Parts, Unmount};
use crate::port::CallId;
use crate::requests::pending::Owner;
use crate::requests::send;
use crate::tasks::Continuation;
use crate::timers::Wake;

fn count_lock_call(parts: &mut Parts, ino: Ino) {
    if parts.files.has_open(ino) {
        parts.locks.delegations.count_call(ino);
    }
}

/// A lock request that also asked for a delegation has ended.
pub(super) fn on_delegation_response(parts: &mut Parts, ino: Ino, number: u64, answer: &Answer) {
    if parts.locks.delegations.request_ended(ino, number, answer) {
        wake_lock_calls(parts, ino);
        if !parts.files.has_open(ino) {
            on_last_close(parts, ino);
        }
    }
}

pub(crate) fn on_recall(parts: &mut Parts, ino: Ino, number: u64) {
    if let Some(op) = parts.locks.delegations.recall(ino, number) {
        send_return(parts, ino, number, op);
    }
}

/// The leader reports that a lock may be free. The waiter that will probably get it requests the file's lease with it.
pub(crate) fn on_lock_freed(parts: &mut Parts, ino: Ino, round: u64) {
    let is_waiting = !parts.locks.lock_calls(|of| of == ino).is_empty();
    runner::wake_lock_waiters(parts, ino);
    if is_waiting && round == LOCK_NOTICE_FIRST {
        lease::acquire_ahead(&mut parts.content_context(), ino);
    }
}

/// Returns a delegation that the region has recorded but this mount never received.
pub(super) fn refuse_delegation(parts: &mut Parts, ino: Ino, number: u64) {
    let op = parts.locks.delegations.refuse(ino, number);
    send_return(parts, ino, number, op);
}

fn send_return(parts: &mut Parts, ino: Ino, grant: u64, op: MetaOp) {
    runner::start(
        parts,
        Continuation::Returned(ino, grant, op.clone()),
        Single::op(op),
    );
}

/// A return has ended. A failed one is retried for as long as its session lasts.
pub(super) fn on_returned(parts: &mut Parts, ino: Ino, grant: u64, op: MetaOp, outcome: &Outcome) {
    if !parts.locks.delegations.is_returning(ino, grant) {
        return;
    }
    if outcome.is_ok() {
        parts.locks.delegations.mark_returned(ino, grant);
        wake_lock_calls(parts, ino);
        if !parts.files.has_open(ino) {
            parts.locks.delegations.tidy(ino);
        }
        return;
    }
    for task in parts.locks.delegations.take_waiting(ino) {
        runner::record_cause(parts, task, IoCause::UnlockFailed);
        runner::step_waiting(parts, task, OpEvent::Meta(Err(FsError::Io)));
    }
    if parts.unmount == Unmount::No && !parts.session.is_denied() {
        send_return(parts, ino, grant, op);
    }
}

/// The file's last handle is closed: its delegation is returned in the background.
pub(super) fn on_last_close(parts: &mut Parts, ino: Ino) {
    parts.locks.delegations.reset_count(ino);
    return_delegation(parts, ino);
    parts.locks.delegations.tidy(ino);
}

/// Returns a file's delegation without a recall.
pub(super) fn return_delegation(parts: &mut Parts, ino: Ino) {
    if let Some(grant) = parts.locks.delegations.held_grant(ino)
        && let Some(op) = parts.locks.delegations.take_back(ino, false)
    {
        send_return(parts, ino, grant, op);
    }
}

pub(crate) fn return_all_delegations(parts: &mut Parts) {
    for ino in parts.locks.delegations.inodes() {
        on_last_close(parts, ino);
    }
}

fn wake_lock_calls(parts: &mut Parts, ino: Ino) {
    for task in parts.locks.delegations.take_waiting(ino) {
        runner::step_waiting(parts, task, OpEvent::Woken);
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "`call` has sorted them")]
pub(super) fn start(parts: &mut Parts, id: CallId, call: Call) {
    match call {
        Call::TestLock { ino, owner, .. } | Call::SetLock { ino, owner, .. }
            if parts.locks.has_lost_locks(ino, owner) =>
        {
            replies::send(&mut parts.content_context(), id, Err(FsError::Io));
        }
        Call::TestLock { ino, owner, lock } => {
            count_lock_call(parts, ino);
            runner::start_call(parts, id, LockCall::test(ino, owner, lock));
        }
        Call::SetLock {
            ino,
            owner,
            lock,
            wait,
        } => {
            if parts.locks.queue_behind_release((ino, owner), id, &call) {
                return;
            }
            parts.locks.begin_lock(id, ino, owner, lock);
            parts.files.note_lock_use(ino);
            if lock.kind == LockKind::Shared && parts.locks.converts_lock(id) {
                parts.files.note_unlock(ino);
            }
            count_lock_call(parts, ino);
            runner::start_call(parts, id, LockCall::set(ino, owner, lock, wait));
            lease::acquire_with_lock(&mut parts.content_context(), ino);
            if parts.unmount != Unmount::No {
                parts.env.causes.set(id, IoCause::Unmounting);
                runner::stop_lock_wait(parts, id, FsError::Io);
            }
        }
        Call::Unlock {
            ino,
            owner,
            start,
            end,
        } => {
            parts.locks.begin_unlock(id, (ino, owner), start, end);
            parts.files.note_unlock(ino);
            parts.requests.try_parked();
            count_lock_call(parts, ino);
            if parts.locks.delegations.held_grant(ino).is_none() {
                handles::write_back_for_next_holder(&mut parts.content_context(), ino);
            }
            runner::start_call(parts, id, LockCall::unlock(ino, owner, start, end));
        }
        _ => unreachable!("the caller tells these apart"),
    }
}

/// Releases an owner's locks, then replies with `outcome`: once close(2) returns, another program must be able to lock.
/// An owner that certainly holds none needs no request.
pub(super) fn release_on_close(
    parts: &mut Parts,
    id: CallId,
    ino: Ino,
    owner: Option<LockOwner>,
    outcome: Outcome,
) {
    let held = owner.filter(|owner| parts.locks.remove_owner(ino, *owner));
    if held.is_some() {
        parts.requests.try_parked();
    }
    match held {
        Some(owner) => unlock_all(parts, Some((id, outcome)), ino, owner),
        None => replies::send(&mut parts.content_context(), id, outcome),
    }
}

/// A release has ended. A failed one is retried until the unmount. The owner's new lock calls start only now, because a
/// concurrent release could undo them.
pub(super) fn on_released(parts: &mut Parts, ino: Ino, owner: LockOwner, failed: bool) {
    let waiting = parts.locks.end_release(ino, owner);
    if failed && matches!(parts.unmount, Unmount::No) {
        unlock_all(parts, None, ino, owner);
    }
    for (id, call) in waiting {
        if failed {
            parts.env.causes.set(id, IoCause::UnlockFailed);
            replies::send(&mut parts.content_context(), id, Err(FsError::Io));
        } else {
            start(parts, id, call);
        }
    }
}

pub(crate) fn unlock_all(
    parts: &mut Parts,
    call: Option<(CallId, Outcome)>,
    ino: Ino,
    owner: LockOwner,
) {
    parts.locks.begin_release(ino, owner);
    parts.files.note_unlock(ino);
    if parts.interrupts.needs_locks(ino, owner) {
        return parts.interrupts.free_locks_later(call, ino, owner);
    }
    if let Some((id, _)) = &call {
        // Time spent on write-back does not count against the release.
        parts.env.deadlines.extend(parts.env.now.mono, *id);
    }
    let freed = Continuation::Freed(call, ino, owner);
    runner::start(parts, freed, LockCall::unlock(ino, owner, 0, u64::MAX));
}

/// Cancels a lock call that is queued behind a release or deferred changes. Returns whether it was queued.
pub(crate) fn cancel_waiting_lock(parts: &mut Parts, id: CallId) -> bool {
    let found = parts.locks.remove_queued(id) || parts.deferral.withdraw(id);
    if found {
        replies::send(&mut parts.content_context(), id, Err(FsError::Interrupted));
    }
    found
}

/// Fails every call that waits for a lock's holder.
pub(crate) fn fail_lock_waits(parts: &mut Parts, error: FsError) {
    for id in parts.locks.lock_calls(|_| true) {
        runner::stop_lock_wait(parts, id, error);
    }
}

/// Sends the next request that reclaims a file's locks.
pub(crate) fn reclaim_next(parts: &mut Parts, ino: Ino) {
    if let Some(reclaim) = &mut parts.locks.reclaim
        && let Some(op) = reclaim.next_request(ino, &mut parts.locks.delegations)
    {
        let (owner, body) = (Owner::Reclaim(ino), RequestBody::MetaOp(op));
        send::submit(&mut parts.request_context(), owner, body, Bytes::new());
    }
}

pub(super) fn on_reclaim_response(parts: &mut Parts, ino: Ino, answer: &Answer) {
    if let Some(reclaim) = &mut parts.locks.reclaim
        && let Some(delay) = reclaim.on_response(ino, answer)
    {
        let at = parts.env.now.mono + delay;
        parts.env.timers.set(at, Wake::Reclaim(ino));
    }
}
