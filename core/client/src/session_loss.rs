//! The order in which the parts give up an ended session's requests, locks and leases (P8).

use polyfs_schema::error::FsError;
use polyfs_schema::planted;
use polyfs_schema::request::Answer;

use super::calls::{completion, runner};
use super::content::outage;
use super::deferred::driver;
use super::ops::machine::OpEvent;
use super::parts::Parts;
use crate::port::Output;

/// Other mounts may hold the session's locks now. Every handle of a locked file is revoked, whichever owner held the lock.
fn lose_locks(parts: &mut Parts) {
    if planted!("lost_locks_untold") || parts.env.era.snapshot().is_some() {
        return;
    }
    let lost = parts.locks.mark_lost();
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
    }
    if !lost.is_empty() {
        outage::withhold_acknowledgements(&mut parts.content_context());
        runner::run_deferred(parts);
    }
}

/// The session has ended: operations in slots fail, and a new session is opened. Dirty data is kept.
pub(super) fn recover(parts: &mut Parts) {
    if !parts.session.reset(&mut parts.env) {
        return;
    }
    let waiting = parts.locks.delegations.lose_all();
    outage::strand_dirty_files(&mut parts.files);
    let (layer, mut cx) = parts.deferred_context();
    driver::on_session_loss(layer, &mut cx);
    let deferred = parts.requests.of_deferral();
    for id in parts.requests.end_session().into_iter().chain(deferred) {
        completion::finish(parts, id, Answer::Meta(Err(FsError::Io)), None);
    }
    lose_locks(parts);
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
