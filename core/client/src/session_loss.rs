//! The order in which the parts give up an ended session's requests, locks and leases (P8).
//!
//! The writer of an exclusive volume reclaims its locks instead, if its next session shows that it is still the writer (P16).

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, Refusal};

use super::calls::{completion, locking, runner};
use super::content::outage;
use super::deferred::driver;
use super::locks::reclaim::Reclaim;
use super::ops::machine::OpEvent;
use super::parts::Parts;
use super::requests::waits;
use crate::diagnosis::IoCause;
use crate::port::Output;

/// Other mounts may hold the selected files' locks now. Every handle of a locked file is revoked, whichever owner held the lock.
fn lose_locks(parts: &mut Parts, selects: &dyn Fn(Ino) -> bool) {
    if planted!("lost_locks_untold") || parts.env.era.snapshot().is_some() {
        return;
    }
    let lost = parts.locks.mark_lost(selects);
    for id in parts.locks.lock_calls(|ino| lost.contains(&ino)) {
        runner::cancel(parts, id);
    }
    if !lost.is_empty() {
        runner::fail_barriers(parts);
    }
    for &ino in &lost {
        parts.env.out.push_back(Output::LocksLost { ino });
        parts.files.revoke_handles(ino);
        completion::give_up_job(parts, ino);
        outage::after_lock_loss(&mut parts.content_context(), ino);
        parts.env.causes.set_for_file(ino, IoCause::LocksLost);
    }
    if !lost.is_empty() {
        outage::withhold_acknowledgements(&mut parts.content_context());
        runner::run_deferred(parts);
    }
}

/// The session has ended: operations in slots fail, and a new session is opened. Dirty data is kept.
pub(super) fn recover(parts: &mut Parts) {
    let may_reclaim =
        parts.session.is_sole_writer(&parts.env) != Some(false) || parts.locks.reclaim.is_some();
    if !parts.session.reset(&mut parts.env) {
        return;
    }
    let waiting = parts.locks.delegations.lose_all();
    outage::strand_dirty_files(&mut parts.files);
    let (layer, mut cx) = parts.deferred_context();
    let losses = layer.stats().losses;
    driver::on_session_loss(layer, &mut cx);
    // A lock's holder assumes that its files are as it left them: SQLite would roll back from a journal that is now empty.
    let is_intact = layer.stats().losses == losses || planted!("locks_outlive_deferred_changes");
    let reclaims = may_reclaim && is_intact;
    parts.locks.reclaim = reclaims.then(Reclaim::default);
    if reclaims {
        // Their effects end with the session, so their calls can start over.
        for id in parts.requests.lock_changes() {
            completion::finish(parts, id, Answer::Refused(Refusal::Changed), None);
        }
    }
    let deferred = parts.requests.of_deferral();
    for id in parts.requests.end_session().into_iter().chain(deferred) {
        waits::record_failure(&mut parts.request_context(), id, IoCause::SessionExpired);
        completion::finish(parts, id, Answer::Meta(Err(FsError::Io)), None);
    }
    lose_locks(parts, &|_| !reclaims);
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
    let Some(reclaim) = &parts.locks.reclaim else {
        return;
    };
    let Some(is_sole_writer) = parts.session.is_sole_writer(&parts.env) else {
        return;
    };
    let is_refused = parts.session.is_denied() || !is_sole_writer && !reclaim.is_started();
    if !is_refused && !reclaim.is_started() {
        parts.locks.reclaim = Some(Reclaim::start(parts.locks.held()));
        for (ino, _) in parts.locks.lock_holders() {
            locking::reclaim_next(parts, ino);
        }
    }
    if let Some(ended) = parts
        .locks
        .reclaim
        .take_if(|it| is_refused || it.is_finished())
    {
        lose_locks(parts, &|ino| !is_sole_writer || ended.is_lost(ino));
        parts.requests.unpark();
    }
}
