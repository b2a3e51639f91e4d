//! The order in which the parts give up an ended session's requests, locks and leases (P8).
//!
//! The mount then reclaims its locks under its next session, and loses those that another mount has taken (P21).

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, Refusal};

use super::calls::{completion, locking, runner};
use super::content::leases::outage;
use super::content::state::cache::DEFERRED_QUEUE;
use super::content::state::deferred_files;
use super::deferred::driver;
use super::locks::reclaim::Reclaim;
use super::ops::machine::OpEvent;
use super::parts::Parts;
use super::requests::{confirmations, waits};
use super::takeover::{LockLosers, check};
use crate::diagnosis::IoCause;
use crate::notices::LossCause;
use crate::port::Output;

/// Other mounts may hold the selected files' locks now. Every handle of a locked file is revoked, whichever owner held the lock.
/// `is_any_lost` also counts the locks that their owners have released since the session ended.
fn lose_locks(parts: &mut Parts, selects: &dyn Fn(Ino) -> bool, is_any_lost: bool) -> LockLosers {
    if parts.env.era.snapshot().is_some() {
        return LockLosers::default();
    }
    let losers = LockLosers::take(parts, selects);
    let lost = parts.locks.mark_lost(selects);
    let is_any_lost = is_any_lost || !lost.is_empty();
    for id in parts.locks.lock_calls(|ino| lost.contains(&ino)) {
        runner::cancel(parts, id);
    }
    if is_any_lost {
        runner::fail_barriers(parts, &|parts, call| losers.includes_call(parts, call));
    }
    for &ino in &lost {
        parts.env.out.push_back(Output::LocksLost { ino });
        revoke(parts, ino, LossCause::Locks);
        parts.env.causes.set_for_file(ino, IoCause::LocksLost);
    }
    if is_any_lost {
        let guarded = losers.files(parts);
        outage::withhold_acknowledgements(&mut parts.content_context(), &guarded);
        runner::run_deferred(parts);
    }
    losers
}

/// Makes every descriptor of a file fail.
fn revoke(parts: &mut Parts, ino: Ino, cause: LossCause) {
    parts.files.revoke_handles(ino);
    completion::give_up_job(parts, ino);
    outage::after_revocation(&mut parts.content_context(), ino, cause);
}

/// Reports the changes that had early replies and could not be resent (P24). Anything that the mount has cached or locked
/// may rest on them, so it leaves its session to expire and reclaims no lock.
pub(super) fn report_lost_changes(parts: &mut Parts) {
    let lost = parts.requests.uncommitted.take_lost();
    if lost.is_empty() {
        return;
    }
    recover(parts);
    if parts.locks.reclaim.take().is_some() {
        lose_locks(parts, &|_| true, false).verify_later(parts);
    }
    let (cause, used) = (LossCause::NotCommitted, parts.files.used_files());
    for ino in lost {
        if used.contains(&ino) {
            revoke(parts, ino, cause);
        }
        deferred_files::report_loss(&mut parts.content_context(), ino, FsError::Io, cause);
    }
    deferred_files::set_queue_error(&mut parts.files, FsError::Io);
    (parts.env.causes).set_for_file(DEFERRED_QUEUE, IoCause::WritesLost(cause));
    parts.requests.unpark();
}

/// How the mount can regain the locks of its session, which has ended.
fn plan_reclaim(parts: &mut Parts) -> Option<Reclaim> {
    let earlier = parts.locks.reclaim.take();
    // The regions never see a snapshot mount's locks.
    let ended = parts
        .session
        .latest()
        .filter(|_| parts.env.era.snapshot().is_none())?;
    Some(Reclaim::after(ended, parts.locks.held(), earlier))
}

/// The session has ended: operations in slots fail, and a new session is opened. Dirty data is kept.
pub(super) fn recover(parts: &mut Parts) {
    if parts.session.live().is_none() {
        return;
    }
    let reclaim = plan_reclaim(parts);
    // While the jobs still show which changes were in flight.
    check::on_session_loss(parts);
    parts.session.reset(&mut parts.env);
    confirmations::on_session_loss(&mut parts.request_context());
    let waiting = parts.locks.delegations.lose_all();
    outage::strand_dirty_files(&mut parts.files);
    let (layer, mut cx) = parts.deferred_context();
    let losses = layer.stats().losses;
    driver::on_session_loss(layer, &mut cx);
    // A lock's holder assumes that its files are as it left them: SQLite would roll back from a journal that is now empty.
    let is_intact = layer.stats().losses == losses;
    parts.locks.reclaim = reclaim.filter(|_| is_intact);
    let reclaims = parts.locks.reclaim.is_some();
    let mut restarted = parts.requests.of_reclaim();
    if reclaims {
        // Their effects end with the session, so their calls can start over.
        restarted.extend(parts.requests.lock_changes());
    }
    for id in restarted {
        completion::finish(parts, id, Answer::Refused(Refusal::Changed), None);
    }
    let deferred = parts.requests.of_deferral();
    for id in parts.requests.end_session().into_iter().chain(deferred) {
        waits::record_failure(&mut parts.request_context(), id, IoCause::SessionExpired);
        completion::finish(parts, id, Answer::Meta(Err(FsError::Io)), None);
    }
    lose_locks(parts, &|_| !reclaims, false).verify_later(parts);
    parts
        .metadata
        .views
        .forget_session(parts.env.last_message());
    parts.files.forget_leaders();
    for ino in parts.files.used_files() {
        if parts.files.lose_lease(ino) {
            completion::give_up_job(parts, ino);
        }
        outage::after_session_loss(&mut parts.content_context(), ino);
    }
    runner::run_deferred(parts);
    for task in waiting {
        runner::step_waiting(parts, task, OpEvent::Woken);
    }
    parts.session.drive(&mut parts.env);
}

/// Starts a reclaim once the new session is confirmed, and resumes the other requests when it has ended.
pub(super) fn drive_reclaim(parts: &mut Parts) {
    let Some(mut reclaim) = parts.locks.reclaim.take() else {
        return;
    };
    // It waits for the first renewal, which decides the fate of dirty data whose lock was released.
    let is_entitled =
        (parts.session.is_sole_writer(&parts.env)).map(|it| it || !parts.session.is_denied());
    let starts = is_entitled == Some(true) && !reclaim.is_started();
    let files = starts.then(|| reclaim.start());
    let is_refused = is_entitled == Some(false);
    if is_refused || reclaim.is_finished() {
        let is_lost = |ino| is_entitled != Some(true) || reclaim.is_lost(ino);
        lose_locks(parts, &is_lost, reclaim.is_any_lost())
            .fence(parts, &|ino| reclaim.is_taken(ino));
        return parts.requests.unpark();
    }
    parts.locks.reclaim = Some(reclaim);
    for ino in files.into_iter().flatten() {
        locking::reclaim_next(parts, ino);
    }
}
