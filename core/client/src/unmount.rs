//! Graceful unmount: writes back dirty data, returns leases and delegations, and closes the session.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::error::FsError;
use polyfs_schema::limits::{CALL_DEADLINE, LEASE_TERM};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;

use super::calls::locking;
use super::content::calls::{handles, timeouts};
use super::content::leases::{lease, outage, view_leases};
use super::content::state::deferred_files;
use super::deferred::driver;
use super::diagnosis::IoCause;
use super::notices::LossCause;
use super::parts::{Parts, Unmount};
use super::timers::Wake;

/// How often a draining unmount checks for a timeout.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn start(parts: &mut Parts) {
    if parts.unmount == Unmount::No {
        let since = parts.env.now.mono;
        parts.unmount = Unmount::Draining {
            since,
            check_at: since,
        };
        parts.deferral.set_draining(true);
        handles::sync_everything(&mut parts.content_context());
        for id in parts.locks.lock_calls(|_| true) {
            parts.env.causes.set(id, IoCause::Unmounting);
        }
        locking::fail_lock_waits(parts, FsError::Io);
    }
}

/// Whether draining has gone without progress for the timeout.
fn has_timed_out(parts: &mut Parts, since: Instant) -> bool {
    let now = parts.env.now.mono;
    let check_at = now + CHECK_INTERVAL;
    parts.env.timers.set(check_at, Wake::Session);
    parts.unmount = Unmount::Draining { since, check_at };
    timeouts::refresh_progress(&mut parts.content_context());
    match parts
        .files
        .owed_progress()
        .max(parts.deferral.owed_progress())
        .max(parts.requests.uncommitted.owed_progress())
    {
        Some(progress) => now >= parts.env.deadlines.after(since.max(progress)),
        None => now >= cleanup_deadline(parts, since),
    }
}

/// Only unsaved data is worth a longer wait.
fn cleanup_deadline(parts: &Parts, since: Instant) -> Instant {
    let deadlines = &parts.env.deadlines;
    since + deadlines.timeout().min(CALL_DEADLINE) + deadlines.paused_since(since)
}

fn is_drained(parts: &Parts) -> bool {
    parts.tasks.is_idle()
        && parts.files.is_idle()
        && parts.deferral.is_idle()
        && parts.requests.uncommitted.is_empty()
}

pub(super) fn drive(parts: &mut Parts) {
    if let Unmount::Draining { since, check_at } = parts.unmount
        && (is_drained(parts) || (parts.env.now.mono >= check_at && has_timed_out(parts, since)))
    {
        let (layer, mut cx) = parts.deferred_context();
        driver::discard(layer, &mut cx, LossCause::Unmounted);
        if parts.env.is_rescuer() {
            parts.unmount = Unmount::Closing;
            return parts.session.leave_to_expire(&mut parts.env);
        }
        outage::report_unsaved(&mut parts.content_context());
        for ino in parts.requests.uncommitted.changed() {
            let cx = &mut parts.content_context();
            deferred_files::report_loss(cx, ino, FsError::Io, LossCause::Unmounted);
        }
        let deadline = cleanup_deadline(parts, since).max(parts.files.last_commit() + LEASE_TERM);
        parts.env.timers.set(deadline, Wake::Session);
        parts.unmount = Unmount::Releasing(deadline);
        locking::return_all_delegations(parts);
        view_leases::release_all(&mut parts.content_context());
        let inos: Vec<Ino> = parts.files.used_files();
        for ino in inos {
            lease::release(&mut parts.content_context(), ino);
        }
    }
    if let Unmount::Releasing(deadline) = parts.unmount
        && (parts.requests.is_idle() || parts.env.now.mono >= deadline)
    {
        parts.unmount = Unmount::Closing;
        // Snapshots wait for the recovery of an expired session's tails, but not for a closed session (P17).
        match parts.files.has_open_tails() {
            true => parts.session.leave_to_expire(&mut parts.env),
            false => parts.session.close(&mut parts.env),
        }
    }
}
